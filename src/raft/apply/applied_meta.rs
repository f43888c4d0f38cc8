//! Raft's metadata about the applied state: the last applied entry and the membership. It is stored in the
//! same engine transaction as the state, so the two can't diverge after a crash.

use std::io;

use bytes::Bytes;

use crate::raft::entry::{decode_log_id, decode_stored_membership, encode_log_id, encode_stored_membership};
use crate::raft::{LogId, StoredMembership};

/// The last applied entry, and the membership at that entry.
#[derive(Debug, Clone, PartialEq)]
pub struct AppliedMeta {
    /// The last applied entry.
    pub applied: Option<LogId>,
    /// The last membership at or before that entry.
    pub membership: StoredMembership,
    /// The encoded membership, cached because every transaction stores it and it rarely changes.
    encoded: Bytes,
}

impl Default for AppliedMeta {
    fn default() -> Self {
        AppliedMeta::new(None, StoredMembership::default())
    }
}

impl AppliedMeta {
    /// `membership` is the last one at or before `applied`.
    pub fn new(applied: Option<LogId>, membership: StoredMembership) -> Self {
        AppliedMeta {
            applied,
            encoded: encode_stored_membership(&membership),
            membership,
        }
    }

    /// The bytes that the state stores.
    pub fn encode(&self) -> Bytes {
        let applied = self.applied.as_ref().map(encode_log_id).unwrap_or_default();
        [&[u8::from(self.applied.is_some())], &*applied, &*self.encoded]
            .concat()
            .into()
    }

    /// The reverse of [`AppliedMeta::encode`].
    pub fn decode(bytes: &Bytes) -> io::Result<AppliedMeta> {
        let truncated = || io::Error::new(io::ErrorKind::InvalidData, "the applied log id is truncated");
        let (applied, rest) = match bytes.first().ok_or_else(truncated)? {
            0 => (None, 1),
            _ => (Some(decode_log_id(bytes.get(1..25).ok_or_else(truncated)?)?), 25),
        };
        Ok(AppliedMeta::new(
            applied,
            decode_stored_membership(bytes.slice(rest..))?,
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::entry::new_log_id;

    #[test]
    fn applied_meta_round_trips() {
        for applied in [None, Some(new_log_id(2, 3, 4))] {
            let meta = AppliedMeta::new(applied, StoredMembership::default());
            assert_eq!(AppliedMeta::decode(&meta.encode()).unwrap(), meta);
        }
        assert!(AppliedMeta::decode(&Bytes::new()).is_err());
        assert!(AppliedMeta::decode(&Bytes::from_static(&[1, 2, 3])).is_err());
    }
}
