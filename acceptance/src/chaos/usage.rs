//! Samples what the nodes of a soak use, and decides whether that levels off.
//!
//! The first third of the samples is the warm-up. Faults cause bursts and a cut-off node has few connections, so the other two thirds
//! are compared by their lower quartiles, which rise only if something is not given back.

use std::fs;

use crate::env::expect;
use crate::process::status_number;
use crate::testbed::{NODES, Testbed};

/// Each measure has the rise that still counts as level.
const MEASURES: [(&str, u64); 4] = [("threads", 4), ("anonymous KiB", 4_096), ("descriptors", 16), ("stray logs", 2)];
/// Each third needs a quartile.
const SAMPLES_MIN: usize = 12;

/// The values are in the order of [`MEASURES`].
pub type Sample = [u64; MEASURES.len()];

/// The figures of the process are those of a node that never restarts. Stray logs come from restarts, so all nodes count.
pub fn sample(testbed: &Testbed<'_>, node: i32) -> Option<Sample> {
    let pid = testbed.pid(node)?;
    let descriptors = fs::read_dir(format!("/proc/{pid}/fd")).ok()?.count();
    let disks = NODES.into_iter().flat_map(|id| testbed.disks(id));
    let entries = disks.flat_map(|disk| fs::read_dir(&disk.backing)).flatten().flatten();
    let strays = entries.filter(|entry| entry.file_name().to_string_lossy().ends_with("-stray")).count();
    Some([status_number(pid, "Threads")?, status_number(pid, "RssAnon")?, descriptors as u64, strays as u64])
}

pub fn to_text(sample: &Sample) -> String {
    Vec::from_iter(sample.iter().zip(MEASURES).map(|(value, (name, _))| format!("{value} {name}"))).join(", ")
}

/// Prints the level of each third, and fails if the last one is higher than the second.
pub fn check_level(samples: &[Sample]) -> Result<(), String> {
    expect(samples.len() >= SAMPLES_MIN, || format!("{} samples cannot show a level", samples.len()))?;
    let third = |number: usize| &samples[number * samples.len() / 3..(number + 1) * samples.len() / 3];
    let mut rises = Vec::new();
    println!("{:<14}{:>14}{:>14}{:>14}{:>14}", "", "first third", "second third", "last third", "peak");
    for (at, (name, rise_max)) in MEASURES.into_iter().enumerate() {
        let [first, second, last] = [0, 1, 2].map(|number| {
            let mut values = Vec::from_iter(third(number).iter().map(|sample| sample[at]));
            values.sort_unstable();
            values[values.len() / 4]
        });
        let peak = samples.iter().map(|sample| sample[at]).max().unwrap_or(0);
        println!("{name:<14}{first:>14}{second:>14}{last:>14}{peak:>14}");
        rises.extend((last > second + rise_max).then(|| format!("{name} from {second} to {last}")));
    }
    expect(rises.is_empty(), || format!("these still rise in the last third: {}", rises.join(", ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_steady_rise_fails_and_a_warm_up_or_a_burst_does_not() {
        for (at, (name, rise_max)) in MEASURES.into_iter().enumerate() {
            let check = |value: &dyn Fn(u64) -> u64| {
                let sample = |time| std::array::from_fn(|of| if of == at { value(time) * rise_max } else { 7 });
                check_level(&Vec::from_iter((0..60).map(sample)))
            };
            assert!(check(&|time| time / 10).is_err_and(|error| error.contains(name)), "{name}");
            assert_eq!(check(&|time| time.min(20)), Ok(()));
            assert_eq!(check(&|time| if time >= 50 { 100 } else { 1 }), Ok(()));
        }
        assert!(check_level(&[[0; 4]; SAMPLES_MIN - 1]).is_err());
    }
}
