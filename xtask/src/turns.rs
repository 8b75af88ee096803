//! Selects the slow stages of `cargo xtask test --due`. One is due if its inputs have changed since it last passed. Of the others, the
//! one that passed longest ago is due too, so each gets its turn on a slow machine. The rest follow in that order while time is left.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Mutex, PoisonError};
use std::time::{Instant, SystemTime};

use acceptance::process::{output, target_dir};
use acceptance::stages::Stage;

use crate::lanes::Queues;
use crate::report::Report;

/// Each line names slow stages and their inputs.
const INPUTS: &str = include_str!("../slow-stages.txt");
/// A stage takes its turn only if it is expected to end by then, so that `.ci/run` stays within 30 minutes.
const DEADLINE_SECONDS: u64 = 27 * 60;
/// A new checkout builds everything and has no results. Its slow stages start until then, and the next run takes the rest.
const FIRST_RUN_SECONDS: u64 = 70 * 60;

/// The last run of a stage that passed: the hash of its inputs, its end in seconds since 1970, and its seconds.
type Pass = (u64, u64, u64);

pub struct Turns {
    file: PathBuf,
    start: Instant,
    /// The current hash of each slow stage's inputs.
    inputs: BTreeMap<&'static str, u64>,
    passes: Mutex<BTreeMap<String, Pass>>,
    /// The stages that may be left out, and the second of the run at which each starts at the latest.
    latest_starts: BTreeMap<&'static str, u64>,
}

impl Turns {
    /// No stage is left out until [`Turns::defer`] allows it.
    pub fn load(root: &Path, stages: &[&'static str]) -> Result<Turns, String> {
        let file = target_dir(root).join("passed-stages.json");
        let passes = std::fs::read(&file).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok());
        let mut inputs = BTreeMap::new();
        for (names, paths) in slow_stages().filter(|(names, _)| names.iter().any(|name| stages.contains(name))) {
            let hash = hash_of(root, &paths)?;
            inputs.extend(names.into_iter().map(|name| (name, hash)));
        }
        let passes = Mutex::new(passes.unwrap_or_default());
        Ok(Turns { file, start: Instant::now(), inputs, passes, latest_starts: BTreeMap::new() })
    }

    /// Removes the stages that are not due from the queues, and returns them as queues of their own.
    pub fn defer(&mut self, queues: &mut Queues) -> Queues {
        let passes = self.passes.get_mut().unwrap_or_else(PoisonError::into_inner);
        let unchanged = |stage: &Stage| {
            let (hash, end, seconds) = passes.get(stage.name)?;
            (self.inputs.get(stage.name) == Some(hash)).then_some((*end, stage.name, *seconds))
        };
        let by_age = BTreeSet::from_iter(queues.iter().flatten().filter_map(unchanged));
        let turns =
            by_age.into_iter().skip(1).map(|(_, name, seconds)| (name, DEADLINE_SECONDS.saturating_sub(seconds)));
        let turns = BTreeMap::from_iter(turns);
        let new = self.inputs.keys().filter(|_| passes.is_empty()).map(|name| (*name, FIRST_RUN_SECONDS));
        self.latest_starts = new.chain(turns.clone()).collect();
        queues.each_mut().map(|queue| {
            let mut deferred = Vec::from_iter(queue.extract_if(.., |stage| turns.contains_key(stage.name)));
            deferred.sort_by_key(unchanged);
            deferred
        })
    }

    /// Runs a stage or leaves it out, and stores the result of a slow one.
    pub fn take(&self, name: &str, run: impl FnOnce() -> Report) -> Report {
        if self.latest_starts.get(name).is_some_and(|latest| self.start.elapsed().as_secs() >= *latest) {
            return Report::left_out(name);
        }
        let start = Instant::now();
        let report = run();
        if let Some(hash) = self.inputs.get(name) {
            let mut passes = self.passes.lock().unwrap_or_else(PoisonError::into_inner);
            passes.remove(name);
            if report.has_passed() {
                let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
                passes.insert(name.to_owned(), (*hash, now.as_secs(), start.elapsed().as_secs()));
            }
            if let Err(error) = std::fs::write(&self.file, serde_json::json!(*passes).to_string()) {
                println!("{}: {error}", self.file.display());
            }
        }
        report
    }
}

/// Returns each line's stages and Git pathspecs.
pub fn slow_stages() -> impl Iterator<Item = (Vec<&'static str>, Vec<&'static str>)> {
    INPUTS.lines().filter(|line| !line.is_empty() && !line.starts_with('#')).map(|line| {
        let (names, paths) = line.split_once(": ").unwrap_or((line, ""));
        (names.split(", ").collect(), paths.split_whitespace().collect())
    })
}

/// Hashes the working tree's files. A pathspec without a file is an error, because a rename would otherwise hide an input.
fn hash_of(root: &Path, paths: &[&str]) -> Result<u64, String> {
    let mut git = Command::new("git");
    git.current_dir(root).args([
        "ls-files",
        "-z",
        "--cached",
        "--others",
        "--exclude-standard",
        "--error-unmatch",
        "--",
    ]);
    git.args(paths);
    let listed = output(git).map_err(|error| format!("xtask/slow-stages.txt: {error}"))?;
    let mut files: Vec<&str> = listed.split_terminator('\0').filter(|file| !file.ends_with(".md")).collect();
    files.sort_unstable();
    let mut hasher = DefaultHasher::new();
    files.iter().for_each(|file| (file, std::fs::read(root.join(file)).ok()).hash(&mut hasher));
    Ok(hasher.finish())
}

#[cfg(test)]
mod tests {
    use acceptance::stages::Outcome;

    use super::*;

    const STAGES: [&str; 6] = ["recent", "short", "oldest", "changed", "new", "always"];

    /// Takes every turn, and returns the stages that ran.
    fn run(turns: &mut Turns, failing: &str) -> Vec<&'static str> {
        let mut due = [STAGES.map(|name| Stage::new(name, |_| Ok(()))).into(), Vec::new()];
        let deferred = turns.defer(&mut due);
        let mut ran = Vec::new();
        for name in due.iter().chain(&deferred).flatten().map(|stage| stage.name) {
            turns.take(name, || {
                ran.push(name);
                Report::new(name, String::new(), if name == failing { Err(String::new()) } else { Ok(Outcome::Passed) })
            });
        }
        ran
    }

    #[test]
    fn a_stage_with_unchanged_inputs_is_left_out_and_gets_the_next_turn() {
        let long = 2 * DEADLINE_SECONDS;
        let passes =
            [("recent", (1, 30, long)), ("short", (1, 20, 1)), ("oldest", (1, 10, long)), ("changed", (2, 40, long))];
        let mut turns = Turns {
            file: std::env::temp_dir().join(format!("zwirn-turns-{}", std::process::id())),
            start: Instant::now(),
            inputs: STAGES[..5].iter().map(|name| (*name, 1)).collect(),
            passes: Mutex::new(passes.map(|(name, pass)| (name.to_owned(), pass)).into()),
            latest_starts: BTreeMap::new(),
        };
        assert_eq!(run(&mut turns, "short"), ["oldest", "changed", "new", "always", "short"]);
        turns.passes = Mutex::new(serde_json::from_slice(&std::fs::read(&turns.file).unwrap()).unwrap());
        assert_eq!(run(&mut turns, "")[..3], ["recent", "short", "always"]);
        std::fs::remove_file(&turns.file).unwrap();
    }

    #[test]
    fn a_pathspec_without_a_file_is_refused() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR"));
        assert_ne!(hash_of(root, &["src"]).unwrap(), hash_of(root, &["src", "Cargo.toml"]).unwrap());
        assert!(hash_of(root, &["src", "renamed"]).is_err());
    }
}
