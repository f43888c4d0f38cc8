//! The description of a setting, and the names by which it is found.

mod flags;
mod table;

pub use self::flags::arguments;
pub use self::table::SETTINGS;
use self::table::{FORMERLY_EXPERIMENTAL, PONTOONS_OWN};
use super::kind::Kind;

/// How this version supports a setting.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Support {
    /// The setting works as documented.
    Served,
    /// Accepted because compose files set it, but has no effect.
    Ignored,
    /// Rejected if enabled, because ignoring it would be harmful. Holds the reason and the alternative.
    Refused(&'static str),
}

/// One setting.
pub struct Setting {
    /// The flag name, without the leading dashes.
    pub name: &'static str,
    pub(super) kind: Kind,
    /// The default value, as text.
    pub default: &'static str,
    /// Whether the zero value of its type (empty, `0` or `0s`) selects the default.
    pub zero_is_default: bool,
    /// The description for `--help`.
    pub help: &'static str,
    /// Whether the setting is supported, ignored or rejected.
    pub effect: Support,
}

pub(super) fn is_pontoons_own(name: &str) -> bool {
    PONTOONS_OWN.contains(&name) || name.starts_with("restore-")
}

/// The names of a setting, starting with the canonical one.
pub fn spellings(name: &str) -> impl Iterator<Item = String> {
    let once = FORMERLY_EXPERIMENTAL
        .contains(&name)
        .then(|| format!("experimental-{name}"));
    std::iter::once(name.to_string()).chain(once)
}

/// Finds a setting by any of its names.
pub fn find(name: &str) -> Option<&'static Setting> {
    let is_match = |setting: &&Setting| spellings(setting.name).any(|spelling| spelling == name);
    SETTINGS.iter().find(is_match)
}

/// The prefixes of environment variables.
pub const PREFIXES: [&str; 2] = ["PONTOON_", "ETCD_"];

/// The flag name that corresponds to an environment variable.
pub fn name_of_variable(variable: &str) -> Option<String> {
    let rest = PREFIXES.iter().find_map(|prefix| variable.strip_prefix(prefix))?;
    Some(rest.to_lowercase().replace('_', "-"))
}

/// A "did you mean" suffix with the closest setting, or an empty string if none is close.
pub fn suggestion(key: &str) -> String {
    let common = |name: &str| name.chars().zip(key.chars()).take_while(|(a, b)| a == b).count();
    let closest = SETTINGS
        .iter()
        .max_by_key(|setting| common(setting.name))
        .filter(|setting| common(setting.name) >= 3);
    closest
        .map(|setting| format!(": did you mean {:?}?", setting.name))
        .unwrap_or_default()
}
