//! The switch for a bug that a test plants on purpose, to prove that a checker notices it.

/// All debug builds have the switch, so that the binary, the tests and the simulator share their crates.
const STATES: usize = cfg!(any(debug_assertions, feature = "planted")) as usize;

/// A switch without a state is always off, so the compiler removes the code of the bug.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Fault([bool; STATES]);

impl Fault {
    pub const ON: Fault = Fault([true; STATES]);
    pub const OFF: Fault = Fault([false; STATES]);

    #[inline]
    pub fn is_on(self) -> bool {
        matches!(self.0[..], [true])
    }
}
