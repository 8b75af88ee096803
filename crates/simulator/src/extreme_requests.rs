//! `simulator --extreme-requests` sends a node the most expensive requests of every API at two sizes, so that callgrind can count
//! their instructions. `cargo xtask request-work` runs it and judges the counts.

use testing::LimitedNode;

const ELEMENTS: [usize; 2] = [400, 4_000];
/// These repeat a large description. More copies take callgrind minutes, and reach the limit of a response, which hides how the work grows.
const COPIES: [usize; 2] = [4, 40];

/// Prints one line for each request: its elements and its description. `only` selects those whose description contains it.
pub fn run(only: &str) {
    for has_rights in [true, false] {
        let mut node = LimitedNode::start(has_rights);
        // Long names cost the same at both sizes, and take callgrind long.
        let all = LimitedNode::requests(has_rights).into_iter().map(|extreme| (extreme.to_string(), extreme));
        for (name, extreme) in all.filter(|(name, _)| name.contains(only) && !name.ends_with("LongNames")) {
            let repeats = |api: &str, list: &str| name.contains(api) && name.ends_with(&format!(" {list} Repeated"));
            let is_large = repeats("GroupDescribe ", "groupIds") || repeats("DescribeConfigs ", "resources");
            for elements in if is_large { COPIES } else { ELEMENTS } {
                let frame = node.frame(&extreme, elements);
                counted(&mut node, frame);
                println!("{elements} {extreme}{}", if has_rights { "" } else { " without rights" });
            }
        }
    }
}

/// Callgrind writes its counters after this function, and resets them.
#[inline(never)]
fn counted(node: &mut LimitedNode, frame: Vec<u8>) {
    std::hint::black_box(node.send(frame));
}
