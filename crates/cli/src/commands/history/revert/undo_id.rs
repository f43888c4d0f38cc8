//! The label of an undo's writes.

use std::fmt;
use std::str::FromStr;

use pontoon_client::Label;

/// Written as `undo-AFTER-PLANNED-NONCE`. Histories store this text, and the web page parses it too.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UndoId {
    /// Every state that the undo restores was current at this revision or later. 0 for the states of a backup.
    pub after: i64,
    /// The revision at which its first run was planned.
    pub planned_at: i64,
    nonce: u32,
}

impl UndoId {
    pub fn new(after: i64, planned_at: i64) -> UndoId {
        UndoId {
            after,
            planned_at,
            nonce: rand::random(),
        }
    }

    pub fn label(self) -> Label {
        self.to_string()
            .parse()
            .expect("the longest ID has 53 characters")
    }

    pub fn parse(text: &str) -> Option<UndoId> {
        let mut parts = text.strip_prefix("undo-")?.split('-');
        let id = UndoId {
            after: parts.next()?.parse().ok()?,
            planned_at: parts.next()?.parse().ok()?,
            nonce: u32::from_str_radix(parts.next()?, 16).ok()?,
        };
        (id.to_string() == text).then_some(id)
    }
}

impl FromStr for UndoId {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<UndoId, Self::Err> {
        UndoId::parse(text).ok_or("expected the label that the interrupted revert printed")
    }
}

impl fmt::Display for UndoId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "undo-{}-{}-{:08x}", self.after, self.planned_at, self.nonce)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_exact_form_is_an_undo() {
        let id = UndoId::new(i64::MAX, i64::MAX);
        assert_eq!(UndoId::parse(id.label().as_str()), Some(id));
        assert_eq!(UndoId::parse("undo-4-9-0000beef").map(|id| id.after), Some(4));
        for other in [
            "undo-",
            "undo-4-9",
            "undo-4-9-beef",
            "undo-04-9-0000beef",
            "undo-4-9-0000beef-1",
        ] {
            assert_eq!(UndoId::parse(other), None, "{other}");
        }
    }
}
