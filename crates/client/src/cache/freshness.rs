//! Decides when a cache was last current. This module has no I/O and no clock.
//!
//! A silent watch proves nothing: its member may be partitioned or gone. The evidence is a *checkpoint*, a
//! linearizable read. Once the cache has reached the checkpoint's revision, it has every write that was
//! acknowledged before that read was sent.

use crate::clock::BootInstant;
use crate::pb::etcdserverpb::ResponseHeader;

#[derive(Debug, Clone, Copy)]
pub(crate) struct Checkpoint {
    pub sent: BootInstant,
    pub header: ResponseHeader,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Freshness {
    pub current_at: BootInstant,
    cluster_id: u64,
    /// The cache has every change up to this revision.
    revision: i64,
    advanced_at: BootInstant,
    /// The oldest checkpoint that is ahead of the cache. A cache that always lags would never reach the newest.
    pending: Option<Checkpoint>,
}

impl Freshness {
    /// For contents that were just read.
    pub fn of(read: Checkpoint) -> Freshness {
        Freshness {
            current_at: read.sent,
            cluster_id: read.header.cluster_id,
            revision: read.header.revision,
            advanced_at: read.sent,
            pending: None,
        }
    }

    pub fn advance(&mut self, revision: i64, now: BootInstant) {
        if revision > self.revision {
            self.revision = revision;
            self.advanced_at = now;
            if let Some(pending) = self.pending.take() {
                self.record(pending);
            }
        }
    }

    pub fn record(&mut self, checkpoint: Checkpoint) {
        if self.has_reached(checkpoint) {
            self.current_at = self.current_at.max(checkpoint.sent);
        } else if checkpoint.header.cluster_id == self.cluster_id
            && checkpoint.header.revision > self.revision
        {
            self.pending.get_or_insert(checkpoint);
        }
    }

    pub fn has_reached(&self, Checkpoint { sent, header }: Checkpoint) -> bool {
        // If the cache was already ahead when the read was sent, the cluster has been restored.
        let has_overtaken = self.revision > header.revision && self.advanced_at >= sent;
        header.cluster_id == self.cluster_id && (self.revision == header.revision || has_overtaken)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn only_a_reached_checkpoint_of_the_same_history_counts() {
        let start = BootInstant::now();
        let at = |second| start + Duration::from_secs(second);
        let checkpoint = |second, cluster_id, revision| Checkpoint {
            sent: at(second),
            header: ResponseHeader {
                cluster_id,
                revision,
                ..ResponseHeader::default()
            },
        };
        let mut cache = Freshness::of(checkpoint(0, 1, 10));
        cache.record(checkpoint(1, 1, 10));
        cache.record(checkpoint(2, 1, 20));
        cache.record(checkpoint(3, 1, 30));
        cache.advance(15, at(4));
        assert_eq!(cache.current_at, at(1));
        cache.advance(25, at(5));
        assert_eq!(cache.current_at, at(2));
        for restored in [checkpoint(6, 1, 24), checkpoint(6, 2, 25)] {
            cache.record(restored);
            assert_eq!(cache.current_at, at(2));
        }
    }
}
