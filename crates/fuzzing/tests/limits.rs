//! Every array of every API, in its most expensive shapes: at one size, at ten times that size, and beyond the limit. The test counts
//! allocations and caps memory; `cargo xtask request-work` counts instructions. `LIMITS_ONLY=TEXT` selects the requests whose
//! description contains the text, and prints their costs.

use extremes::{Extreme, Shape};
use fuzzing::Usage;
use testing::LimitedNode;

const ELEMENTS: usize = 2_000;
/// No API allows this many.
const TOO_MANY_ELEMENTS: usize = 21 * LimitedNode::ELEMENTS_MAX;
/// The node's memory for each element, besides the response.
const ELEMENT_BYTES: usize = 1_200;
/// A response exists twice while it is assembled, and again in the test's client.
const RESPONSE_COPIES: usize = 3;
/// The node may copy the long names of a request a few times for each element.
const LONG_NAMES_BYTES: usize = 32 << 20;
/// This much is the same for every size: buffers, and the results that a handler makes before it gives up.
const FIXED_BYTES: usize = 8 << 20;
const REFUSAL_BYTES: usize = 1 << 20;
/// The turns of an idle node allocate too, and so do its checks of its invariants.
const IDLE_ALLOCATIONS: usize = 20_000;

/// Returns what the node has allocated, and the length of its response.
fn cost(node: &mut LimitedNode, extreme: &Extreme, elements: usize) -> (Usage, usize) {
    let frame = node.frame(extreme, elements);
    let (response, usage) = fuzzing::measure(|| node.send(frame));
    (usage, response.map_or(0, |response| response.len()))
}

fn costs_stay_within_the_limits(has_rights: bool) {
    let only = std::env::var("LIMITS_ONLY").ok();
    let mut all = LimitedNode::requests(has_rights);
    assert!(all.len() > 400, "only {} requests were generated", all.len());
    all.retain(|extreme| only.as_ref().is_none_or(|only| extreme.to_string().contains(only)));
    let (mut node, mut faults) = (LimitedNode::start(has_rights), Vec::new());
    for extreme in &all {
        let [(small, _), (large, response)] = [ELEMENTS / 10, ELEMENTS].map(|size| cost(&mut node, extreme, size));
        let refused = (extreme.shape == Shape::Repeated).then(|| cost(&mut node, extreme, TOO_MANY_ELEMENTS).0);
        let costs = format!("{extreme}: {small:?}, then {large:?} with a response of {response}, then {refused:?}");
        if only.is_some() {
            println!("{costs}");
        }
        let names = if extreme.shape == Shape::LongNames { LONG_NAMES_BYTES } else { 0 };
        // A response that exceeds its limit is refused once it has reached that size.
        let response = if response < 64 << 10 && 10 * small.peak_bytes > 32 << 20 { 16 << 20 } else { response };
        let is_bounded =
            large.peak_bytes <= FIXED_BYTES + ELEMENTS * ELEMENT_BYTES + RESPONSE_COPIES * response + names;
        let is_linear = large.allocations <= 15 * small.allocations + IDLE_ALLOCATIONS;
        let is_cheap =
            |it: Usage| it.peak_bytes <= REFUSAL_BYTES && it.allocations <= small.allocations + IDLE_ALLOCATIONS;
        faults.extend((!(is_bounded && is_linear && refused.is_none_or(is_cheap))).then_some(costs));
    }
    assert!(faults.is_empty(), "{} requests cost too much:\n{}", faults.len(), faults.join("\n"));
}

#[test]
fn a_client_with_all_rights_is_limited() {
    costs_stay_within_the_limits(true);
}

#[test]
fn a_client_without_rights_is_limited() {
    costs_stay_within_the_limits(false);
}
