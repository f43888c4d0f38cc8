//! Loads the committed entries for which the log returned [placeholders](crate::raft::log::deferred).

use std::{io, vec};

use crate::raft::Entry;
use crate::raft::log::deferred::missing;
use crate::raft::log::log_store::LogStore;

/// Replaces consecutive placeholders with their entries.
pub struct EntryLoader<'a> {
    log: &'a LogStore,
    /// The rest of the last read.
    loaded: vec::IntoIter<Entry>,
}

impl<'a> EntryLoader<'a> {
    pub fn new(log: &'a LogStore) -> Self {
        EntryLoader {
            log,
            loaded: vec::IntoIter::default(),
        }
    }

    /// Loads `entry` if it is a placeholder.
    pub async fn load(&mut self, entry: &mut Entry) -> io::Result<()> {
        let Some(range_end) = entry.deferred_range_end() else {
            return Ok(());
        };
        let expected = entry.log_id;
        // Placeholders arrive in index order, so one read also serves those that follow.
        if self.loaded.as_slice().is_empty() {
            self.loaded = self.log.read(expected.index, range_end).await?.into_iter();
        }
        *entry = self.loaded.next().ok_or_else(|| missing(expected.index))?;
        assert_eq!(entry.log_id, expected, "a committed entry was replaced");
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use futures::{FutureExt, StreamExt, TryStreamExt};
    use openraft::EntryPayload;
    use openraft::entry::RaftEntry;
    use openraft::storage::{IOFlushed, RaftLogStorage};

    use super::*;
    use crate::raft::CommandBytes;
    use crate::raft::entry::new_log_id;
    use crate::raft::log::deferred::{YIELD_INTERVAL, placeholders};
    use crate::raft::tests::empty_log;

    #[test]
    async fn long_range_of_several_terms_yields_and_loads_in_pieces() {
        let end = YIELD_INTERVAL + 10;
        let command = EntryPayload::Normal(CommandBytes(vec![7; 100].into()));
        let entry = |index| Entry::new(new_log_id(index / 5000, 1, index), command.clone());
        let mut log = empty_log();
        log.append((0..end).map(entry), IOFlushed::noop()).await.unwrap();
        let all = || placeholders(|index| log.log_id_at(index), 0, end);
        assert!(all().count().now_or_never().is_none());

        let deferred: Vec<Entry> = all().try_collect().await.unwrap();
        assert_eq!(deferred.len() as u64, end);
        let mut loader = EntryLoader::new(&log);
        for (index, mut next) in (0..).zip(deferred) {
            assert_eq!(next.size(), 0);
            loader.load(&mut next).await.unwrap();
            assert_eq!(next, entry(index));
            assert!(loader.loaded.len() * next.size() < 1 << 20);
        }
        assert!(
            loader
                .load(&mut Entry::deferred(entry(end).log_id, end + 1))
                .await
                .is_err()
        );
    }
}
