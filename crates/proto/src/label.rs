//! Labels: a short text that a client attaches to its writes, and that the history of keys records.

use std::fmt;
use std::str::FromStr;

/// The name of the gRPC metadata and of the HTTP header.
pub const HEADER: &str = "pontoon-label";
/// Each version stores its label, and so does each tombstone of a large delete.
const MAX_BYTES: usize = 64;

/// A valid label: 1 to 64 printable ASCII characters.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Label(String);

/// The error for a text that is not a valid [`Label`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct InvalidLabel;

impl Label {
    /// The text of the label.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

/// Ignores surrounding whitespace, which HTTP would remove.
impl FromStr for Label {
    type Err = InvalidLabel;

    fn from_str(text: &str) -> Result<Label, InvalidLabel> {
        let text = text.trim_ascii();
        let is_printable = text.bytes().all(|byte| (b' '..=b'~').contains(&byte));
        if is_printable && (1..=MAX_BYTES).contains(&text.len()) {
            Ok(Label(text.to_string()))
        } else {
            Err(InvalidLabel)
        }
    }
}

impl fmt::Display for Label {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Display for InvalidLabel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a label must have 1 to {MAX_BYTES} printable ASCII characters")
    }
}

impl std::error::Error for InvalidLabel {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_are_short_printable_text() {
        for valid in ["a", "deploy 42", "<b>'\"", &"x".repeat(64)] {
            assert_eq!(format!(" {valid}\n").parse::<Label>().unwrap().as_str(), valid);
        }
        for invalid in ["", " ", "a\tb", "a\nb", "\x1b[2J", "é", &"x".repeat(65)] {
            assert_eq!(invalid.parse::<Label>(), Err(InvalidLabel), "{invalid:?}");
        }
    }
}
