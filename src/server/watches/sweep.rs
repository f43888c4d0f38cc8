//! Chooses the revision at which the next slice of history is read.
//!
//! A read serves every watcher whose position lies in its slice. Reads from the oldest position therefore
//! form one sweep, which collects the other watchers as it passes them. The sweep alone would delay a watcher
//! that is nearly synced, and would start over for each new watcher of old revisions. So it gets only every
//! second turn, and as many watchers as one read can serve cost at most two scans of the history.

/// An unsynced watcher that can receive events.
#[derive(Debug, Clone, Copy)]
pub struct Position {
    /// The first revision that it needs.
    pub next: i64,
    /// The turn in which it became unsynced or was last served.
    pub waiting_since: u64,
}

/// The first revision to read in this turn, if there are any watchers.
pub fn start(turn: u64, watchers: impl Iterator<Item = Position>) -> Option<i64> {
    // The odd turns serve the watcher that is closest to being synced, and the one that has waited longest,
    // so that no watcher starves.
    let chosen = match turn % 4 {
        1 => watchers.max_by_key(|watcher| watcher.next),
        3 => watchers.min_by_key(|watcher| watcher.waiting_since),
        _ => watchers.min_by_key(|watcher| watcher.next),
    };
    chosen.map(|watcher| watcher.next)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_watchers_at_both_ends_do_not_starve_one_in_between() {
        let watchers =
            [(1, 8), (50, 7), (99, 8)].map(|(next, waiting_since)| Position { next, waiting_since });
        let starts = [8, 9, 10, 11].map(|turn| start(turn, watchers.into_iter()));
        assert_eq!(starts, [1, 99, 1, 50].map(Some));
    }
}
