//! State that is carried over into each new segment, so that older segments can be removed.

use bytes::Bytes;

use super::record::Record;

/// The latest durable vote, purge and committed log id. They are written again at every segment rotation.
#[derive(Default)]
pub(super) struct CarriedState {
    pub vote: Option<Bytes>,
    pub purged: Option<(u64, Bytes)>,
    pub committed: Option<Bytes>,
}

impl CarriedState {
    pub(super) fn update(&mut self, record: &Record) {
        match record {
            Record::Vote(vote) => self.vote = Some(vote.clone()),
            // The purge point never moves backwards, as in `Index::purge`.
            Record::Purge(upto, _) if self.purged.as_ref().is_some_and(|(before, _)| before >= upto) => {}
            Record::Purge(upto, log_id) => self.purged = Some((*upto, log_id.clone())),
            Record::Committed(log_id) => self.committed = Some(log_id.clone()),
            Record::Sync(_) | Record::Entry(..) | Record::Truncate(_) => {}
        }
    }

    pub(super) fn records(&self) -> Vec<(Record, u64)> {
        let purged = self
            .purged
            .clone()
            .map(|(upto, log_id)| Record::Purge(upto, log_id));
        let vote = self.vote.clone().map(Record::Vote);
        let committed = self.committed.clone().map(Record::Committed);
        [purged, vote, committed]
            .into_iter()
            .flatten()
            .map(|record| (record, 0))
            .collect()
    }
}
