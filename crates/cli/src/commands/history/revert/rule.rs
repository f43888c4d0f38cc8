//! Decides how far the undo of a selection takes a key back. This module has no I/O.
//!
//! An undo never discards a write outside its selection. It restores a key only if the key's latest change is
//! selected, and goes back only as far as the last change that is not. With `a` selected:
//!
//! | changes to a key | the undo restores |
//! |---|---|
//! | `a1 a2` | the state before the interval |
//! | `a1 b2 a3` | `b2` |
//! | `a1 b2` | nothing, and lists the key as skipped |
//! | `a1`, and the expiry of its lease | the state before the interval |
//! | `a1 b2`, and an undo of `b2` | the state before the interval |
//!
//! In the last row, the undo's label shows that it has no content of its own, so it counts as the change whose state
//! it restored. If several changes had that state, they must all lead to the same result.
//!
//! The web page has the same rule, in `undo-rule.js`.

/// One change of a key.
#[derive(Debug, Clone, Copy)]
pub struct Entry {
    pub revision: i64,
    pub role: Role,
    /// A hash of the state after the change, or `None` if the key is absent. Only [`Role::Undo`] depends on it.
    pub state: Option<u64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    Selected,
    Expiry,
    /// An undo outside the selection, which restored a state that was current at `after` or later.
    Undo {
        after: i64,
    },
    Other,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Outcome {
    /// The revision of the state to restore.
    pub base: i64,
    /// The last revision at which that state was current.
    pub base_until: i64,
    /// Whether restoring it would discard a write outside the selection.
    pub is_overwritten: bool,
}

/// `entries` are oldest first, and the first one is not selected. Returns `None` if none is.
pub fn resolve(entries: &[Entry]) -> Option<Outcome> {
    // For each entry, the one that the key would return to if that entry were the latest.
    let mut bases: Vec<usize> = vec![0];
    for at in 1..entries.len() {
        let undone = |source: usize| Some(bases[source]).filter(|base| *base != source);
        let base = match entries[at].role {
            Role::Selected => Some(bases[at - 1]),
            Role::Expiry => undone(at - 1).or_else(|| {
                // A key that an undo had created again is back where it was.
                let was_restored = matches!(entries[at - 1].role, Role::Undo { .. });
                let before = at
                    .checked_sub(2)
                    .filter(|before| entries[*before].state.is_none());
                before.filter(|_| was_restored).and_then(undone)
            }),
            Role::Undo { after } => {
                let since = (0..at)
                    .rev()
                    .take_while(|source| entries[source + 1].revision > after);
                let mut results = since
                    .filter(|source| entries[*source].state == entries[at].state)
                    .map(undone);
                let first = results.next().flatten();
                first.filter(|_| results.all(|other| other == first))
            }
            Role::Other => None,
        };
        bases.push(base.unwrap_or(at));
    }
    let latest = entries.len() - 1;
    let last_selected = entries.iter().rposition(|entry| entry.role == Role::Selected)?;
    let is_overwritten = bases[latest] == latest;
    let base = bases[if is_overwritten { last_selected } else { latest }];
    Some(Outcome {
        base: entries[base].revision,
        base_until: entries[base + 1].revision - 1,
        is_overwritten,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each word is a role and a state, where `-` is absent. A digit is an undo after that revision.
    fn restored(changes: &str) -> Option<i64> {
        let entry = |(revision, word): (i64, &str)| Entry {
            revision,
            role: match word.as_bytes()[0] {
                b'a' => Role::Selected,
                b'e' => Role::Expiry,
                digit @ b'0'..=b'9' => Role::Undo {
                    after: (digit - b'0').into(),
                },
                _ => Role::Other,
            },
            state: Some(word.as_bytes()[1].into()).filter(|state| *state != u64::from(b'-')),
        };
        let outcome = resolve(&Vec::from_iter((1..).zip(changes.split(' ')).map(entry)))?;
        (!outcome.is_overwritten).then_some(outcome.base)
    }

    #[test]
    fn undo_stops_at_the_last_change_outside_the_selection() {
        for (changes, base) in [
            ("bx ay az", Some(1)),
            ("bx ay bz aw", Some(3)),
            ("bx ay bz", None),
            ("bx ay bz by", None),
            ("bx ay e-", Some(1)),
            ("bx ay e- az", Some(1)),
            ("bx e- az", Some(2)),
            ("bx ay bz e-", None),
            // Stacked undos.
            ("bx ay bz 2y", Some(1)),
            ("bx ay bz 2y aw", Some(1)),
            ("bx ay 1x", None),
            ("bx ay 1x 2y", Some(1)),
            ("b- bx a- by 3-", Some(2)),
            ("bx a- 1x e-", Some(1)),
            // The undo may have restored a write of `b`.
            ("bx ay by bz 2y", None),
            ("bx ay by bz 3y", None),
            // The label claims an undo, but the state is new.
            ("bx ay 1z", None),
        ] {
            assert_eq!(restored(changes), base, "{changes}");
        }
    }

    /// A true history of stacks is the reference. Each step writes one of two values as one of three writers, or
    /// undoes the top changes of some writers. The rule sees only the states and the labels.
    #[test]
    fn no_short_history_leads_to_a_wrong_base() {
        /// The writer and the value of each change, and the changes that are not undone after it.
        type History = Vec<(Option<u8>, u64, Vec<usize>)>;
        fn pop(history: &History, writers: u8) -> Vec<usize> {
            let mut stack = history.last().unwrap().2.clone();
            while history[*stack.last().unwrap()]
                .0
                .is_some_and(|writer| writers & writer != 0)
            {
                stack.pop();
            }
            stack
        }
        fn check(history: &History, steps: u32, restored: &mut u32) {
            let entry = |(revision, (writer, value, _)): (i64, &(Option<u8>, u64, Vec<usize>))| Entry {
                revision,
                role: match writer {
                    Some(1) => Role::Selected,
                    Some(_) => Role::Other,
                    None => Role::Undo { after: 0 },
                },
                state: Some(*value),
            };
            let outcome = resolve(&Vec::from_iter((0..).zip(history).map(entry)));
            if let Some(outcome) = outcome.filter(|outcome| !outcome.is_overwritten) {
                // An uncertain undo below a selected change is kept, so the base may be higher on the stack.
                let base = history[outcome.base as usize].2.last().unwrap();
                let stack = &history.last().unwrap().2;
                assert!(stack[pop(history, 1).len() - 1..].contains(base), "{history:?}");
                *restored += 1;
            }
            let Some(steps) = steps.checked_sub(1) else { return };
            let (_, current, stack) = history.last().unwrap();
            let pushed = [stack.clone(), vec![history.len()]].concat();
            let writes = [1, 2, 4]
                .into_iter()
                .flat_map(|writer| [(writer, 0), (writer, 1)]);
            let writes = writes.map(|(writer, value)| (Some(writer), value, pushed.clone()));
            let undos = [1, 2, 3, 6].map(|writers| pop(history, writers));
            let undos = undos.map(|stack| (None, history[*stack.last().unwrap()].1, stack));
            for step in writes.chain(undos.into_iter().filter(|undo| undo.1 != *current)) {
                check(&[history.clone(), vec![step]].concat(), steps, restored);
            }
        }
        let mut restored = 0;
        check(&vec![(Some(0), 0, vec![0])], 6, &mut restored);
        assert!(restored > 10_000, "{restored}");
    }
}
