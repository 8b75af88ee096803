//! Values that logs, errors and debug output must not show.

use std::fmt;

use subtle::ConstantTimeEq;

#[derive(Clone, Default)]
pub struct Secret<T = String>(T);

impl<T> Secret<T> {
    pub fn new(value: T) -> Secret<T> {
        Secret(value)
    }

    pub fn reveal(&self) -> &T {
        &self.0
    }
}

impl Secret {
    /// Compares in a time that reveals nothing about the secret, not even its length.
    pub fn is(&self, text: &str) -> bool {
        hashing::sha256(self.0.as_bytes()).ct_eq(&hashing::sha256(text.as_bytes())).into()
    }
}

impl PartialEq for Secret {
    fn eq(&self, other: &Secret) -> bool {
        self.is(&other.0)
    }
}

impl Eq for Secret {}

impl From<&str> for Secret {
    fn from(text: &str) -> Secret {
        Secret(text.to_owned())
    }
}

impl<T> fmt::Debug for Secret<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("[hidden]")
    }
}
