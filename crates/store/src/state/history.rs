//! History: stamps a command's versions when it is applied, and answers queries about them.
//!
//! The leader's clock travels in the command, so every member records the same stamp. The time is only data:
//! no command's outcome depends on it.

use pontoon_proto::pb::pontoon::client::revision_at_response::Outcome;
use pontoon_proto::pb::pontoon::client::stamp::Cause;
use pontoon_proto::pb::pontoon::client::{
    Change, ListHistoryRequest, ListHistoryResponse, RevisionAtResponse, Stamp,
};
use pontoon_proto::pb::pontoon::command::Command;
use pontoon_proto::pb::pontoon::command::command::Op;

use super::feature_level::ADDRESS_LEVEL;
use super::outcome::header;
use super::{LABEL_LEVEL, ReadError, Reader, clock};
use crate::mvcc::{EncodedStamp, KeyRange, Revision, Version, Versions};
use crate::storage;

/// The maximum number of changes in a response.
const MAX_CHANGES: usize = 1000;
/// A response ends with the change that makes it larger than this.
const ENOUGH_BYTES: usize = 1 << 20;

/// Encodes stamps. The commands of a batch have the same time and often the same client, so they share one.
#[derive(Default)]
pub(super) struct Stamper {
    last: Stamp,
    encoded: Option<EncodedStamp>,
}

impl Stamper {
    /// Returns the stamp for the versions that a command writes, or `None` if it cannot write any.
    pub fn stamp(&mut self, command: &Command, feature_level: u32) -> Option<EncodedStamp> {
        let new_cause = i32::from(match command.op.as_ref()? {
            Op::Put(_) | Op::DeleteRange(_) | Op::Txn(_) => Cause::Request,
            Op::LeaseRevoke(_) => Cause::LeaseRevoked,
            Op::LeaseExpire(_) => Cause::LeaseExpired,
            _ => return None,
        });
        let header = command.header.as_ref()?;
        let new_label = if feature_level >= LABEL_LEVEL {
            header.label.as_str()
        } else {
            ""
        };
        let new_address = if feature_level >= ADDRESS_LEVEL {
            header.address.as_str()
        } else {
            ""
        };
        let Stamp {
            time_ms,
            user,
            client,
            cause,
            label,
            address,
        } = &mut self.last;
        if (*time_ms, *cause) != (header.time_ms, new_cause)
            || *user != header.user
            || *client != header.client
            || label != new_label
            || address != new_address
        {
            (*time_ms, *cause) = (header.time_ms, new_cause);
            user.clone_from(&header.user);
            client.clone_from(&header.client);
            new_label.clone_into(label);
            new_address.clone_into(address);
            self.encoded = None;
        }
        Some(
            self.encoded
                .get_or_insert_with(|| EncodedStamp::new(&self.last))
                .clone(),
        )
    }
}

impl Version {
    /// Converts the version to its representation in the API.
    pub fn into_change(self) -> storage::Result<Change> {
        Ok(Change {
            stamp: self.stamp.map(|stamp| stamp.decode()).transpose()?,
            kv: Some(self.kv),
            deleted: self.tombstone,
            sub_revision: self.revision.sub,
            author_hidden: false,
        })
    }
}

impl Reader {
    /// Returns one page of the history of a range. The response's header has only the revision.
    pub fn history(&self, request: &ListHistoryRequest) -> Result<ListHistoryResponse, ReadError> {
        self.check_readable()?;
        let view = self.view();
        let limit = match usize::try_from(request.limit) {
            Ok(limit @ 1..=MAX_CHANGES) => limit,
            _ => MAX_CHANGES,
        };
        let start = Revision {
            main: request.min_revision,
            sub: 0,
        };
        let end = match request.before_revision {
            ..=0 => Revision::end_of(i64::MAX),
            main => Revision {
                main,
                sub: request.before_sub_revision,
            },
        };
        let range = KeyRange::new(&request.key, &request.range_end);
        // One more than the limit shows whether there is another page.
        let revisions = view.newest_revisions(&range, start..end, limit + 1);
        let mut changes = Vec::new();
        let mut bytes = 0;
        for revision in revisions.iter().take(limit) {
            let mut version = view.load_version(*revision)?;
            bytes += version.size();
            if request.keys_only {
                version.kv.value.clear();
            }
            changes.push(version.into_change()?);
            if bytes >= ENOUGH_BYTES {
                break;
            }
        }
        Ok(ListHistoryResponse {
            header: header(view.revision()),
            more: changes.len() < revisions.len(),
            changes,
            compact_revision: view.compacted().max(0),
            caller: None,
            records_labels: self.feature_level() >= LABEL_LEVEL,
        })
    }

    /// Returns the revision that was current at a time. The response's header has only the revision.
    pub fn revision_at(&self, time_ms: i64) -> Result<RevisionAtResponse, ReadError> {
        self.check_readable()?;
        let view = self.view();
        let found = view.revision_at(time_ms, &clock::set_backs(&self.current.load()))?;
        let outcome = match found.time_ms {
            Some(recorded) if recorded > time_ms => Outcome::Compacted,
            // Revision 1 is the empty store, which is current until the first write.
            None if found.revision > 1 => Outcome::NotRecorded,
            _ => Outcome::Found,
        };
        Ok(RevisionAtResponse {
            header: header(view.revision()),
            outcome: outcome.into(),
            revision: found.revision,
            time_ms: found.time_ms.unwrap_or(0),
            next_time_ms: found.next_time_ms.unwrap_or(0),
            clock_set_back_revision: found.clock_set_back.unwrap_or(0),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stamp_does_not_depend_on_the_previous_command() {
        let command = |bits: u8| Command {
            header: Some(pontoon_proto::pb::pontoon::command::Header {
                time_ms: i64::from(bits & 1),
                user: "u".repeat(usize::from(bits & 2)),
                client: "c".repeat(usize::from(bits & 4)),
                label: "l".repeat(usize::from(bits & 16)),
                ..Default::default()
            }),
            op: Some(match bits & 8 {
                0 => Op::Put(Default::default()),
                _ => Op::LeaseRevoke(Default::default()),
            }),
        };
        let mut stamper = Stamper::default();
        for (one, other) in (0..32).flat_map(|one| (0..32).map(move |other| (one, other))) {
            let stamps = [one, other].map(|bits| stamper.stamp(&command(bits), LABEL_LEVEL));
            assert_eq!(stamps[0] == stamps[1], one == other);
            assert_eq!(stamps[1], Stamper::default().stamp(&command(other), LABEL_LEVEL));
        }
        // The previous release ignores labels, and must compute the same stamp.
        assert_eq!(
            stamper.stamp(&command(16), LABEL_LEVEL - 1),
            stamper.stamp(&command(0), LABEL_LEVEL)
        );
    }
}
