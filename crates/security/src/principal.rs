//! The identity of a connection.

use std::fmt;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Principal {
    /// This is `User`, unless a custom principal builder made the principal.
    pub kind: String,
    pub name: String,
    /// The client logged in with a delegation token.
    pub by_token: bool,
}

impl Principal {
    pub fn user(name: &str) -> Principal {
        Principal { kind: "User".to_owned(), name: name.to_owned(), by_token: false }
    }

    /// Returns the principal of an unauthenticated connection.
    pub fn anonymous() -> Principal {
        Principal::user("ANONYMOUS")
    }

    /// Parses `User:alice`. The name may contain colons.
    pub fn parse(text: &str) -> Option<Principal> {
        let (kind, name) = text.split_once(':')?;
        let is_named = !kind.is_empty() && !name.is_empty();
        is_named.then(|| Principal { kind: kind.to_owned(), ..Principal::user(name) })
    }
}

impl fmt::Display for Principal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.kind, self.name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn principals_are_read_as_they_are_shown() {
        for text in ["User:alice", "User:CN=a,O=b:c", "Group:x"] {
            assert_eq!(Principal::parse(text).map(|principal| principal.to_string()).as_deref(), Some(text));
        }
        for text in ["", "alice", ":alice", "User:"] {
            assert_eq!(Principal::parse(text), None, "{text}");
        }
    }
}
