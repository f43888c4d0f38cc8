//! Encodings of what Raft stores and sends: entries, votes, log ids, memberships.
//!
//! openraft's serde derives do not guarantee a stable format. An entry also passes through four stages: the
//! leader's log, the network, the follower's log and apply. An [`Entry`] therefore caches its encoding: the
//! leader encodes it once, in `append`, and the same bytes go to its disk, to each follower, and to their
//! disks.
//!
//! ```text
//! entry      = term u64 | leader u64 | index u64 | kind u8 | body         (little-endian)
//! kind, body = 0 blank, nothing | 1 command, an encoded pontoon.command.Command | 2 membership, as below
//! vote       = term u64 | member u64 | committed u8
//! log id     = term u64 | leader u64 | index u64
//! membership = protobuf Membership: the voter sets (two while joint), then every member with its name, URLs and role
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::{fmt, io};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use openraft::entry::RaftEntry;
use openraft::{EntryPayload, Membership};
use pontoon_proto::pb::pontoon::peer;
use pontoon_store::storage::wal::EntryPrefix;
use prost::Message;

/// A term and its leader.
pub type LeaderId = openraft::impls::leader_id_adv::LeaderId<u64, u64>;
/// Identifies an entry: the leader that appended it, and its index.
pub type LogId = openraft::LogId<LeaderId>;
/// A vote for a leader or candidate. After voting, a member rejects all messages from earlier leaders and
/// candidates.
pub type Vote = openraft::impls::Vote<LeaderId>;
/// A membership with the log id of its entry.
pub type StoredMembership = openraft::StoredMembership<LeaderId, Membership<u64, Node>>;

/// An encoded `pontoon.command.Command`.
#[derive(Clone, PartialEq, Eq)]
pub struct CommandBytes(pub Bytes);

impl fmt::Debug for CommandBytes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self}")
    }
}

impl fmt::Display for CommandBytes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "command of {} bytes", self.0.len())
    }
}

/// A member as its membership entry describes it. Later changes, such as new addresses, are in the replicated
/// state. Cheap to clone, because openraft clones the leader's node several times for each message.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Node {
    /// `--name`; empty if it was added before it started.
    pub name: Arc<str>,
    /// Host names are resolved on every connection attempt.
    pub peer_urls: Arc<[String]>,
    /// Why it was added, which decides whether it becomes a voter.
    pub role: Role,
}

/// Why a member was added (see [`crate::raft::membership`]).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Role {
    /// A voter since the cluster was bootstrapped.
    #[default]
    Initial,
    /// Added as a voter: a learner until it has caught up.
    Added,
    /// Added itself (`--join`): a learner until it has caught up.
    Joining,
    /// Replaces the given voter, which lost its disk, once it has caught up.
    Replacing(u64),
    /// Stays a learner until it is promoted manually.
    Learner,
    /// A learner that serves the whole API, and is never promoted (`--read-replica`).
    ReadReplica,
}

impl fmt::Display for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} at {}", self.name, self.peer_urls.join(","))
    }
}

/// Blank, a command or a membership.
pub type Payload = EntryPayload<CommandBytes, Membership<u64, Node>>;

/// One entry of the Raft log, with its encoding once it has one.
#[derive(Clone, Debug)]
pub struct Entry {
    /// Term, leader and index.
    pub log_id: LogId,
    /// Blank, a command or a membership.
    pub payload: Payload,
    encoding: Encoding,
}

#[derive(Clone, Debug)]
enum Encoding {
    Pending,
    /// Set by the first [`Entry::encoded`], or by [`Entry::decode`].
    Cached(Bytes),
    /// See [`Entry::deferred`].
    Deferred {
        range_end: u64,
    },
}

impl PartialEq for Entry {
    fn eq(&self, other: &Self) -> bool {
        self.log_id == other.log_id && self.payload == other.payload
    }
}

impl fmt::Display for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.log_id, self.payload)
    }
}

impl RaftEntry for Entry {
    type CommittedLeaderId = LeaderId;
    type Payload = Payload;

    fn new(log_id: LogId, payload: Payload) -> Self {
        Entry {
            log_id,
            payload,
            encoding: Encoding::Pending,
        }
    }

    fn log_id_parts(&self) -> (&LeaderId, u64) {
        (&self.log_id.leader_id, self.log_id.index)
    }

    fn get_membership(&self) -> Option<Membership<u64, Node>> {
        match &self.payload {
            EntryPayload::Membership(membership) => Some(membership.clone()),
            _ => None,
        }
    }
}

const BLANK: u8 = 0;
const COMMAND: u8 = 1;
const MEMBERSHIP: u8 = 2;
const HEADER_LEN: usize = 25;

impl Entry {
    /// The encoding used in the log and on the network. It is computed on the first call and shared
    /// afterwards.
    pub fn encoded(&mut self) -> Bytes {
        match &self.encoding {
            Encoding::Cached(bytes) => bytes.clone(),
            Encoding::Pending => {
                let bytes = encode(&self.log_id, &self.payload);
                self.encoding = Encoding::Cached(bytes.clone());
                bytes
            }
            Encoding::Deferred { .. } => panic!("deferred entry {} must not be stored or sent", self.log_id),
        }
    }

    /// A [placeholder](super::log::deferred) for a committed entry, in a range that ends before `range_end`.
    pub fn deferred(log_id: LogId, range_end: u64) -> Entry {
        Entry {
            log_id,
            payload: EntryPayload::Blank,
            encoding: Encoding::Deferred { range_end },
        }
    }

    /// If this is a placeholder, the end of its range.
    pub fn deferred_range_end(&self) -> Option<u64> {
        match self.encoding {
            Encoding::Deferred { range_end } => Some(range_end),
            _ => None,
        }
    }

    /// The size of its command in bytes.
    pub fn size(&self) -> usize {
        match &self.payload {
            EntryPayload::Normal(command) => command.0.len(),
            _ => 0,
        }
    }

    pub fn decode_all(encoded: impl ExactSizeIterator<Item = Bytes>) -> io::Result<Vec<Entry>> {
        // Collecting results would grow the vector step by step.
        let mut entries = Vec::with_capacity(encoded.len());
        for bytes in encoded {
            entries.push(Entry::decode(bytes)?);
        }
        Ok(entries)
    }

    /// Decodes an entry. A command shares the given buffer.
    pub fn decode(bytes: Bytes) -> io::Result<Entry> {
        if bytes.len() < HEADER_LEN {
            return Err(invalid("entry shorter than its header"));
        }
        let mut header = &bytes[..HEADER_LEN];
        let log_id = get_log_id(&mut header);
        let kind = header.get_u8();
        let body = bytes.slice(HEADER_LEN..);
        let payload = match kind {
            BLANK => EntryPayload::Blank,
            COMMAND => EntryPayload::Normal(CommandBytes(body)),
            MEMBERSHIP => EntryPayload::Membership(decode_membership(body)?),
            other => return Err(invalid(&format!("entry of unknown kind {other}"))),
        };
        Ok(Entry {
            log_id,
            payload,
            encoding: Encoding::Cached(bytes),
        })
    }
}

fn encode(log_id: &LogId, payload: &Payload) -> Bytes {
    let (kind, body) = match payload {
        EntryPayload::Blank => (BLANK, Bytes::new()),
        EntryPayload::Normal(command) => (COMMAND, command.0.clone()),
        EntryPayload::Membership(membership) => (MEMBERSHIP, encode_membership(membership)),
    };
    let mut out = BytesMut::with_capacity(HEADER_LEN + body.len());
    put_log_id(&mut out, log_id);
    out.put_u8(kind);
    debug_assert_eq!(
        out.len(),
        HEADER_LEN,
        "`decode` expects the body after the header"
    );
    out.put(body);
    out.freeze()
}

fn put_log_id(out: &mut BytesMut, log_id: &LogId) {
    out.put_u64_le(log_id.leader_id.term);
    out.put_u64_le(log_id.leader_id.node_id);
    out.put_u64_le(log_id.index);
}

fn get_log_id(buf: &mut &[u8]) -> LogId {
    let term = buf.get_u64_le();
    let leader = buf.get_u64_le();
    let index = buf.get_u64_le();
    new_log_id(term, leader, index)
}

/// The id of the entry at `index`, whose encoding begins with `prefix`.
pub fn log_id_from_prefix(index: u64, prefix: EntryPrefix) -> LogId {
    let mut buf = &prefix[..];
    let term = buf.get_u64_le();
    new_log_id(term, buf.get_u64_le(), index)
}

/// The id of the entry at `index` that `leader` appended in `term`.
pub fn new_log_id(term: u64, leader: u64, index: u64) -> LogId {
    LogId::new(leader_id(term, leader), index)
}

/// The id of `leader` as the leader of `term`.
pub fn leader_id(term: u64, leader: u64) -> LeaderId {
    LeaderId {
        term,
        node_id: leader,
    }
}

/// Encodes a log id for the log and for snapshot files.
pub fn encode_log_id(log_id: &LogId) -> Bytes {
    let mut out = BytesMut::with_capacity(24);
    put_log_id(&mut out, log_id);
    out.freeze()
}

/// The inverse of [`encode_log_id`].
pub fn decode_log_id(bytes: &[u8]) -> io::Result<LogId> {
    let mut buf = bytes;
    if buf.len() != 24 {
        return Err(invalid("log id of the wrong length"));
    }
    Ok(get_log_id(&mut buf))
}

/// Encodes a vote for the log.
pub fn encode_vote(vote: &Vote) -> Bytes {
    let mut out = BytesMut::with_capacity(17);
    out.put_u64_le(vote.leader_id.term);
    out.put_u64_le(vote.leader_id.node_id);
    out.put_u8(u8::from(vote.committed));
    out.freeze()
}

/// Compares two results of [`encode_vote`].
pub fn is_later_vote(vote: &[u8], other: &[u8]) -> bool {
    let order = |bytes| {
        decode_vote(bytes)
            .ok()
            .map(|vote| (vote.leader_id, vote.committed))
    };
    order(vote) > order(other)
}

/// The inverse of [`encode_vote`].
pub fn decode_vote(bytes: &[u8]) -> io::Result<Vote> {
    let mut buf = bytes;
    if buf.len() != 17 {
        return Err(invalid("vote of the wrong length"));
    }
    let term = buf.get_u64_le();
    let member = buf.get_u64_le();
    let committed = buf.get_u8() != 0;
    let leader_id = leader_id(term, member);
    Ok(Vote { leader_id, committed })
}

/// Encodes a membership for snapshot files and the applied state.
pub fn encode_stored_membership(membership: &StoredMembership) -> Bytes {
    peer::StoredMembership {
        log_id: membership.log_id().as_ref().map(to_wire_log_id),
        membership: encode_membership(membership.membership()),
    }
    .encode_to_vec()
    .into()
}

/// The inverse of [`encode_stored_membership`].
pub fn decode_stored_membership(bytes: Bytes) -> io::Result<StoredMembership> {
    let stored = peer::StoredMembership::decode(bytes).map_err(io::Error::other)?;
    let membership = decode_membership(stored.membership)?;
    Ok(StoredMembership::new(
        stored.log_id.map(from_wire_log_id),
        membership,
    ))
}

fn encode_membership(membership: &Membership<u64, Node>) -> Bytes {
    let voters = membership.get_joint_config().iter();
    peer::Membership {
        configs: voters
            .map(|ids| peer::Voters {
                ids: ids.iter().copied().collect(),
            })
            .collect(),
        nodes: membership
            .nodes()
            .map(|(id, node)| to_wire_node(*id, node))
            .collect(),
    }
    .encode_to_vec()
    .into()
}

fn decode_membership(bytes: Bytes) -> io::Result<Membership<u64, Node>> {
    let wire = peer::Membership::decode(bytes).map_err(io::Error::other)?;
    let configs: Vec<BTreeSet<u64>> = wire
        .configs
        .into_iter()
        .map(|c| c.ids.into_iter().collect())
        .collect();
    let nodes: BTreeMap<u64, Node> = wire
        .nodes
        .into_iter()
        .map(|node| (node.id, from_wire_node(node)))
        .collect();
    // This is the membership of a state to which no entry has been applied.
    if configs.is_empty() && nodes.is_empty() {
        return Ok(Membership::default());
    }
    new_membership(configs, nodes)
}

/// Fails if a voter has no node, or if a voter set is empty, which openraft would accept.
pub fn new_membership(
    voters: Vec<BTreeSet<u64>>,
    nodes: BTreeMap<u64, Node>,
) -> io::Result<Membership<u64, Node>> {
    if voters.iter().any(BTreeSet::is_empty) {
        return Err(invalid("membership without voters"));
    }
    Membership::new(voters, nodes).map_err(io::Error::other)
}

fn to_wire_node(id: u64, node: &Node) -> peer::Node {
    let (role, replaces) = match node.role {
        Role::Initial => (peer::Role::Founder, 0),
        Role::Added => (peer::Role::Added, 0),
        Role::Joining => (peer::Role::Joining, 0),
        Role::Replacing(old) => (peer::Role::Replacing, old),
        Role::Learner | Role::ReadReplica => (peer::Role::Learner, 0),
    };
    peer::Node {
        id,
        name: node.name.to_string(),
        peer_urls: node.peer_urls.to_vec(),
        role: role.into(),
        replaces,
        is_read_replica: node.role == Role::ReadReplica,
    }
}

fn from_wire_node(node: peer::Node) -> Node {
    Node {
        role: match node.role() {
            peer::Role::Founder => Role::Initial,
            peer::Role::Added => Role::Added,
            peer::Role::Joining => Role::Joining,
            peer::Role::Replacing => Role::Replacing(node.replaces),
            peer::Role::Learner if node.is_read_replica => Role::ReadReplica,
            peer::Role::Learner => Role::Learner,
        },
        name: node.name.into(),
        peer_urls: node.peer_urls.into(),
    }
}

pub fn to_wire_log_id(log_id: &LogId) -> peer::LogId {
    peer::LogId {
        term: log_id.leader_id.term,
        leader: log_id.leader_id.node_id,
        index: log_id.index,
    }
}

pub fn from_wire_log_id(wire: peer::LogId) -> LogId {
    new_log_id(wire.term, wire.leader, wire.index)
}

pub fn to_wire_vote(vote: &Vote) -> peer::Vote {
    peer::Vote {
        term: vote.leader_id.term,
        member: vote.leader_id.node_id,
        committed: vote.committed,
    }
}

pub fn from_wire_vote(wire: peer::Vote) -> Vote {
    Vote {
        leader_id: leader_id(wire.term, wire.member),
        committed: wire.committed,
    }
}

fn invalid(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn round_trip(payload: Payload) {
        let mut entry = Entry::new(new_log_id(3, 7, 42), payload);
        let bytes = entry.encoded();
        let mut back = Entry::decode(bytes.clone()).unwrap();
        assert_eq!(back, entry);
        assert_eq!(back.encoded(), bytes, "a decoded entry keeps its bytes");
    }

    #[test]
    fn entries_and_memberships_round_trip() {
        round_trip(EntryPayload::Blank);
        round_trip(EntryPayload::Normal(CommandBytes(Bytes::from_static(b"command"))));
        let roles = [
            Role::Initial,
            Role::Added,
            Role::Joining,
            Role::Replacing(9),
            Role::Learner,
            Role::ReadReplica,
        ];
        let nodes = roles.into_iter().zip(1..).map(|(role, id)| {
            let name = format!("n{id}");
            let peer_urls = vec![format!("http://n{id}")];
            (
                id,
                Node {
                    name: name.into(),
                    peer_urls: peer_urls.into(),
                    role,
                },
            )
        });
        let nodes: BTreeMap<u64, Node> = nodes.collect();
        let joint = vec![BTreeSet::from([1, 2]), BTreeSet::from([1, 3])];
        let membership = Membership::new(joint, nodes).unwrap();
        round_trip(EntryPayload::Membership(membership.clone()));
        let stored = StoredMembership::new(Some(new_log_id(1, 1, 1)), membership);
        assert_eq!(
            decode_stored_membership(encode_stored_membership(&stored)).unwrap(),
            stored
        );
        let none = StoredMembership::default();
        assert_eq!(
            decode_stored_membership(encode_stored_membership(&none)).unwrap(),
            none
        );
    }

    #[test]
    fn deferred_entry_cannot_be_encoded() {
        let encode = || Entry::deferred(new_log_id(3, 7, 42), 43).encoded();
        assert!(std::panic::catch_unwind(encode).is_err());
    }

    #[test]
    fn stored_read_replica_keeps_its_role() {
        // Member 7, named "r", as it is stored from feature level 4 on.
        let stored = b"\x08\x07\x12\x01r\x20\x04\x30\x01";
        let node = from_wire_node(peer::Node::decode(&stored[..]).unwrap());
        assert_eq!(node.role, Role::ReadReplica);
        assert_eq!(to_wire_node(7, &node).encode_to_vec(), stored);
    }

    #[test]
    fn votes_and_log_ids_round_trip() {
        for vote in [Vote::new(4, 9), Vote::new_committed(4, 9)] {
            assert_eq!(decode_vote(&encode_vote(&vote)).unwrap(), vote);
            assert_eq!(from_wire_vote(to_wire_vote(&vote)), vote);
        }
        let log_id = new_log_id(1, 2, 3);
        assert_eq!(decode_log_id(&encode_log_id(&log_id)).unwrap(), log_id);
    }

    #[test]
    fn malformed_bytes_are_refused() {
        for bytes in [&b""[..], &[0u8; 24], &[9u8; 25]] {
            assert!(Entry::decode(Bytes::copy_from_slice(bytes)).is_err());
        }
        assert!(decode_vote(&[0; 16]).is_err());
        assert!(decode_log_id(&[0; 25]).is_err());
    }

    #[test]
    fn damaged_entries_are_refused() {
        let node = Node {
            name: "n1".into(),
            peer_urls: vec!["http://n1".to_string()].into(),
            role: Role::Replacing(9),
        };
        let membership = Membership::new(vec![BTreeSet::from([1])], BTreeMap::from([(1, node)]));
        let membership = membership.unwrap();
        let stored = StoredMembership::new(Some(new_log_id(1, 1, 1)), membership.clone());
        let entry = |payload| Entry::new(new_log_id(3, 7, 42), payload).encoded();
        let samples = [
            entry(EntryPayload::Membership(membership)),
            entry(EntryPayload::Normal(CommandBytes(Bytes::from_static(b"command")))),
            encode_stored_membership(&stored),
            encode_vote(&Vote::new(4, 9)),
        ];
        pontoon_test::fuzz::fuzz(&samples, |bytes| {
            let _ = (decode_vote(bytes), decode_log_id(bytes));
            let bytes = Bytes::copy_from_slice(bytes);
            let _ = decode_stored_membership(bytes.clone());
            if let Ok(mut entry) = Entry::decode(bytes.clone()) {
                assert_eq!(entry.encoded(), bytes);
            }
        });
    }
}
