//! The rules for creating, settling and delivering a cluster key. They have no I/O and no clock.

use std::cmp::Ordering;
use std::time::Duration;

use pontoon_proto::pb::pontoon::peer::{ClusterKey, KeyRequest, KeyStatus, Node};

use crate::raft::network::cluster_keys::KeyVersion;

/// How long a member waits for the leader to create a key, and for a minority to fetch it.
pub const GRACE: Duration = Duration::from_secs(1);

/// The facts about this member.
#[derive(Debug, Clone, Copy, Default)]
pub struct Own {
    pub keys: KeyStatus,
    /// Whether its clients need credentials.
    pub needs_key: bool,
    /// Whether all members support keys.
    pub has_level: bool,
    /// The number of removed members in its state.
    pub removals: u64,
    /// Whether its state lists it as a member. That is not so before it has any data, or after its removal.
    pub is_listed: bool,
    pub is_leader: bool,
    pub has_leader: bool,
}

/// What this member has found out about the others.
#[derive(Debug, Clone, Copy, Default)]
pub struct Others {
    /// A quorum, which may include this member, works with its newest key.
    pub has_quorum: bool,
    /// So does every member that responds.
    pub is_complete: bool,
    /// A member accepts nothing but that key.
    pub is_enforced: bool,
}

impl Own {
    /// Whether the cluster needs a newer key than this member has.
    pub fn is_key_due(&self) -> bool {
        self.is_listed
            && match KeyVersion::reported(&self.keys) {
                Some(key) => key.removals < self.removals,
                None => self.keys.is_closed || self.needs_key && self.has_level,
            }
    }

    /// Whether to create that key, after it has been due for `waited`. There may be no leader without it.
    pub fn creates_key(&self, waited: Duration) -> bool {
        self.is_key_due() && (self.is_leader || waited >= GRACE)
    }

    /// Whether this member should refuse peers without a key. A member without data or a leader cannot detect
    /// whether authentication is enabled, so it follows the cluster that gave it the key.
    pub fn should_close(&self, others: &Others) -> bool {
        self.needs_key || !self.is_listed || !self.has_leader && others.is_enforced
    }

    /// Whether this member has a key, and still accepts peers that it should refuse.
    pub fn is_unsettled(&self, others: &Others) -> bool {
        self.keys.has_earlier_keys || self.keys.id != 0 && !self.keys.is_closed && self.should_close(others)
    }

    /// Whether to refuse those peers now, after this member has been unsettled for `waited`. It never cuts
    /// itself off from a quorum, unless another member has already seen one with the key.
    pub fn settles(&self, others: &Others, waited: Duration) -> bool {
        let is_overdue = waited >= GRACE;
        let leads = others.has_quorum && (others.is_complete || is_overdue);
        let follows = others.is_enforced && (!self.has_leader || is_overdue);
        self.is_unsettled(others) && (leads || follows)
    }

    /// Whether to accept peers without a key again, provided that this member's state is current.
    pub fn reopens(&self) -> bool {
        self.keys.is_closed && !self.needs_key && self.is_listed && self.has_leader
    }
}

/// The members whose URLs count as stored, given the `records` and `removals` of this member's state. A state that
/// is older than the key still lists the member whose removal caused the key, so the key's own list applies.
pub fn stored_members(mut records: Vec<Node>, removals: u64, key: Option<&ClusterKey>) -> Vec<Node> {
    let Some(key) = key else {
        return records;
    };
    match removals.cmp(&key.removals) {
        Ordering::Less => return key.members.clone(),
        Ordering::Equal => {
            let is_missing = |member: &&Node| records.iter().all(|record| record.id != member.id);
            let missing = Vec::from_iter(key.members.iter().filter(is_missing).cloned());
            records.extend(missing);
        }
        Ordering::Greater => {}
    }
    records
}

/// The stored URLs at which the sender of `request` may receive the key.
pub fn delivery_urls(members: &[Node], request: &KeyRequest) -> Vec<String> {
    let is_sender = |member: &&Node| match request.member_id {
        0 => {
            let has_name = !request.name.is_empty() && member.name == request.name;
            has_name || member.peer_urls.iter().any(|url| request.peer_urls.contains(url))
        }
        id => member.id == id,
    };
    let senders = members.iter().filter(is_sender);
    senders.flat_map(|member| member.peer_urls.clone()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn all_cases() -> impl Iterator<Item = (Own, Others, Duration)> {
        (0..1_u32 << 14).filter_map(|bits| {
            let bit = |number: u32| bits & 1 << number != 0;
            let keys = KeyStatus {
                id: bit(0).into(),
                removals: bit(1).into(),
                has_earlier_keys: bit(2),
                is_closed: bit(3),
                term: 0,
            };
            let own = Own {
                keys,
                needs_key: bit(4),
                has_level: bit(5),
                removals: bit(6).into(),
                is_listed: bit(7),
                is_leader: bit(8),
                has_leader: bit(9),
            };
            let others = Others {
                has_quorum: bit(10),
                is_complete: bit(11),
                is_enforced: bit(12),
            };
            let waited = GRACE * u32::from(bit(13));
            (keys.id != 0 || !keys.has_earlier_keys).then_some((own, others, waited))
        })
    }

    #[test]
    fn no_step_costs_the_quorum_or_opens_a_protected_port() {
        for (own, others, waited) in all_cases() {
            let case = format!("{own:?} {others:?} {waited:?}");
            if own.settles(&others, waited) {
                assert!(
                    own.keys.id != 0 && (others.has_quorum || others.is_enforced),
                    "{case}"
                );
            }
            assert!(!(own.reopens() && own.should_close(&others)), "{case}");
            // A removed member must not choose the key that excludes it.
            assert!(own.is_listed || !own.creates_key(waited), "{case}");
            let is_untouched = own.keys.id == 0 && !own.keys.is_closed;
            if is_untouched && !(own.needs_key && own.has_level) {
                assert!(!own.creates_key(waited), "{case}");
            }
        }
    }

    #[test]
    fn member_that_needs_protection_takes_a_step_after_the_grace() {
        for (own, others, _) in all_cases() {
            let keys = own.keys;
            let is_done =
                keys.id != 0 && keys.is_closed && !keys.has_earlier_keys && keys.removals >= own.removals;
            if own.needs_key && own.has_level && own.is_listed && others.has_quorum {
                let steps = own.creates_key(GRACE) || own.settles(&others, GRACE);
                assert_eq!(steps, !is_done, "{own:?} {others:?}");
            }
        }
    }

    fn node(id: u64, url: &str) -> Node {
        Node {
            id,
            name: format!("n{id}"),
            peer_urls: vec![url.to_string()],
            ..Node::default()
        }
    }

    #[test]
    fn stale_state_does_not_list_a_removed_member() {
        let key = ClusterKey {
            removals: 1,
            members: vec![node(1, "a"), node(2, "b")],
            ..ClusterKey::default()
        };
        let stored = |records: &[Node], removals| stored_members(records.to_vec(), removals, Some(&key));
        assert_eq!(stored(&[node(1, "a"), node(3, "removed")], 0), key.members);
        assert_eq!(stored(&[node(1, "moved")], 1), [node(1, "moved"), node(2, "b")]);
        assert_eq!(stored(&[node(1, "a")], 2), [node(1, "a")]);
    }

    #[test]
    fn sender_cannot_choose_the_url() {
        let members = [node(1, "a"), node(2, "b")];
        let urls = |member_id, name: &str, own: &[&str]| {
            let request = KeyRequest {
                member_id,
                name: name.to_string(),
                peer_urls: own.iter().map(ToString::to_string).collect(),
                ..KeyRequest::default()
            };
            delivery_urls(&members, &request).join(",")
        };
        assert_eq!(urls(1, "", &["x"]), "a");
        assert_eq!(urls(0, "n2", &["x"]), "b");
        assert_eq!(urls(0, "new", &["x", "b"]), "b");
        assert_eq!(urls(0, "new", &["x"]), "");
        assert_eq!(urls(3, "n1", &["a"]), "");
    }
}
