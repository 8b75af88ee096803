//! The stages of `cargo xtask test`. A stage passes, fails, or skips some or all of its checks.

use std::path::Path;

use crate::missing::Missing;

/// The result of a stage that did not fail.
pub enum Outcome {
    Passed,
    /// The stage passed, and the table shows this summary.
    Note(String),
    /// The stage checked nothing.
    Skipped(Missing),
    /// The checks that ran have passed. `note` describes only those.
    PartlySkipped {
        note: String,
        skips: Vec<Skip>,
    },
}

/// A part of a stage that did not run.
#[derive(Clone)]
pub struct Skip {
    pub part: String,
    pub missing: Missing,
}

impl Skip {
    pub fn new(part: &str, missing: Missing) -> Skip {
        Skip { part: part.to_owned(), missing }
    }
}

impl Outcome {
    /// `note` describes the parts that passed, and is empty if no part ran.
    pub fn of_parts(note: String, skips: Vec<Skip>) -> Outcome {
        if skips.is_empty() { Outcome::Note(note) } else { Outcome::PartlySkipped { note, skips } }
    }
}

impl From<()> for Outcome {
    fn from((): ()) -> Outcome {
        Outcome::Passed
    }
}

pub struct Stage {
    pub name: &'static str,
    /// A long stage runs only with `--long` or when it is named.
    pub is_long: bool,
    run: Box<dyn Fn(&Path) -> Result<Outcome, String> + Send + Sync>,
}

impl Stage {
    pub fn new<T: Into<Outcome>>(
        name: &'static str,
        run: impl Fn(&Path) -> Result<T, String> + Send + Sync + 'static,
    ) -> Stage {
        Stage { name, is_long: false, run: Box::new(move |root| run(root).map(T::into)) }
    }

    pub fn long(self) -> Stage {
        Stage { is_long: true, ..self }
    }

    pub fn run(&self, root: &Path) -> Result<Outcome, String> {
        (self.run)(root)
    }
}
