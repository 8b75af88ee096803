//! Runs a load in windows until the JVM has stopped getting faster.

use std::fmt;

use super::figures::Figure;

/// Two windows agree if the larger cost exceeds the smaller one by at most this share.
const TOLERANCE: f64 = 0.05;

/// The bounds of a warm-up, in seconds of load.
#[derive(Clone, Copy)]
pub struct Limits {
    /// The cost is flat while the JIT compiler has a backlog, so an earlier agreement does not count.
    pub min_seconds: u64,
    pub max_seconds: u64,
}

pub struct WarmUp {
    seconds: u64,
    /// The CPU seconds per GB of each window.
    costs: Vec<f64>,
}

impl Limits {
    pub const FULL: Limits = Limits { min_seconds: 60, max_seconds: 120 };
    pub const QUICK: Limits = Limits { min_seconds: 6, max_seconds: 15 };
}

impl WarmUp {
    /// `window` runs the load for `seconds` and returns its CPU seconds per GB.
    pub fn run(
        limits: Limits,
        seconds: u64,
        mut window: impl FnMut() -> Result<f64, String>,
    ) -> Result<WarmUp, String> {
        let mut warm_up = WarmUp { seconds: 0, costs: Vec::new() };
        while warm_up.seconds < limits.max_seconds && (warm_up.seconds < limits.min_seconds || !warm_up.is_stable()) {
            warm_up.costs.push(window()?);
            warm_up.seconds += seconds;
        }
        Ok(warm_up)
    }

    /// Returns the duration, for a row of the page.
    pub fn figure(&self) -> Figure {
        let name =
            if self.is_stable() { "warm-up until two windows agreed" } else { "warm-up that ended at its limit" };
        Figure::less(name, "s", self.seconds as f64)
    }

    fn is_stable(&self) -> bool {
        matches!(self.costs[..], [.., a, b] if a.max(b) <= a.min(b) * (1.0 + TOLERANCE))
    }
}

impl fmt::Display for WarmUp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let state = if self.is_stable() { "stable after" } else { "not stable at the limit of" };
        let costs: Vec<String> = self.costs.iter().map(|cost| format!("{cost:.1}")).collect();
        write!(f, "{state} {} s ({} s/GB)", self.seconds, costs.join(", "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(costs: &[f64]) -> String {
        let mut costs = costs.iter();
        let limits = Limits { min_seconds: 30, max_seconds: 50 };
        WarmUp::run(limits, 10, || Ok(*costs.next().unwrap())).unwrap().to_string()
    }

    #[test]
    fn an_early_plateau_does_not_end_the_warm_up() {
        assert_eq!(report(&[72.0, 72.0, 31.0, 30.0, 30.0]), "stable after 40 s (72.0, 72.0, 31.0, 30.0 s/GB)");
    }

    #[test]
    fn a_warm_up_that_reaches_the_limit_says_so() {
        assert!(report(&[90.0, 80.0, 70.0, 60.0, 50.0]).starts_with("not stable at the limit of 50 s"));
    }
}
