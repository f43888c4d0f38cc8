//! Where the value of a setting can come from, and the rules for reading it.

use std::fmt;

/// The environment, as a function from a name to its value.
pub type Environment<'a> = &'a dyn Fn(&str) -> Option<String>;

/// The rules for reading settings, which depend on the name that the binary was invoked under.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Dialect {
    Pontoon,
    /// A file in etcd's format disables etcd's flags and variables. Unknown keys in it, and TLS settings that
    /// restrict nothing, are only warnings.
    Etcd,
}

/// Where a value came from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Origin {
    Flag,
    Env(String),
    File(String),
    Default,
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Origin::Flag => f.write_str("flag"),
            Origin::Env(name) => write!(f, "env {name}"),
            Origin::File(location) => f.write_str(location),
            Origin::Default => f.write_str("default"),
        }
    }
}
