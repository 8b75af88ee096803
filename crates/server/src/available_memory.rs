//! The memory that the node may plan with, unless its configuration names an amount, and the memory that it has.

use std::path::Path;

use broker::MemoryBudget;
use metadata::config::NodeConfig;

use crate::platform;

pub fn apply(config: &mut NodeConfig) {
    config.available_memory = find().unwrap_or(config.available_memory);
    tracing::info!("the memory budget is {} MiB (zwirn.memory.max.bytes)", MemoryBudget::of(config).total() >> 20);
}

/// The resident memory of this process, without the pages of files. Only Linux reports it.
pub fn resident() -> Option<usize> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let kib = status.lines().find_map(|line| line.strip_prefix("RssAnon:"))?.split_whitespace().next()?;
    kib.parse::<usize>().ok().map(|kib| kib << 10)
}

/// Whether the process has 7/8 of what the cgroup or the machine allows, whatever its budget is.
pub fn is_near_limit(resident: usize, config: &NodeConfig) -> bool {
    resident as u64 / 7 > config.available_memory / 4
}

/// Half of the cgroup's limit or of the machine's memory.
fn find() -> Option<u64> {
    let own = std::fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let of_cgroup = cgroup_limit(&own, |path| std::fs::read_to_string(path).ok());
    Some([of_cgroup, platform::machine_memory()].into_iter().flatten().min()? / 2)
}

/// The lowest limit of the process's cgroup and of those above it, in version 1 or 2. `own` is `/proc/self/cgroup`. A container
/// may see its cgroup at the root of the mount, whatever path that file names. In version 1, `memory.stat` has the limit of the
/// cgroups that it cannot see.
fn cgroup_limit(own: &str, read: impl Fn(&Path) -> Option<String>) -> Option<u64> {
    let limit_in = |line: &str| line.trim_start_matches("hierarchical_memory_limit").trim().parse().ok();
    let limit_of = |line: &str| {
        let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
        let (mount, files) = match controllers {
            "" => ("/sys/fs/cgroup", &["memory.max", "memory.high"][..]),
            _ if controllers.split(',').any(|name| name == "memory") => {
                ("/sys/fs/cgroup/memory", &["memory.limit_in_bytes", "memory.stat"][..])
            }
            _ => return None,
        };
        let dirs = Path::new(path.trim_start_matches('/')).ancestors().map(|dir| Path::new(mount).join(dir));
        let paths = dirs.flat_map(|dir| files.iter().map(move |file| dir.join(file)));
        paths.filter_map(|path| read(&path)?.lines().find_map(limit_in)).min()
    };
    own.lines().filter_map(limit_of).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_limit_above_the_process_counts() {
        let limit = |own: &str, files: &[(&str, &str)]| {
            let read = |path: &Path| files.iter().find(|(name, _)| Path::new("/sys/fs/cgroup").join(name) == path);
            cgroup_limit(own, |path| read(path).map(|(_, text)| text.to_string()))
        };
        let files = [("pod/zwirn/memory.max", "max\n"), ("pod/memory.max", "700\n"), ("other/memory.max", "5\n")];
        assert_eq!(limit("0::/pod/zwirn\n", &files), Some(700));
        assert_eq!(limit("0::/\n", &files), None);
        assert_eq!(limit("5:cpu:/a\n4:memory:/docker/a\n", &[("memory/memory.limit_in_bytes", "900\n")]), Some(900));
        let files = [
            ("memory/memory.limit_in_bytes", "900\n"),
            ("memory/memory.stat", "rss 1\nhierarchical_memory_limit 800\n"),
        ];
        assert_eq!(limit("4:memory:/ecs/task/container\n", &files), Some(800));
    }
}
