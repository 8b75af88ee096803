use super::Case;
use super::judge::Finding;
pub fn check(_case: &Case, findings: Vec<Finding>) -> Result<(), String> {
    let all: Vec<String> = findings.iter().map(|f| format!("[{:?}] node {}{} {}", f.check, f.node, if f.is_victim {"v"} else {""}, f.what)).collect();
    if all.is_empty() { Ok(()) } else { Err(all.join(" | ")) }
}
