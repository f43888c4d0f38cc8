//! The cluster of the model test: the real state machine, without Raft, and every state that it has held.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use pontoon_archive::backup::Backup;
use pontoon_proto::pb::etcdserverpb::RangeRequest;
use pontoon_proto::pb::mvccpb::KeyValue;
use pontoon_proto::pb::pontoon::client::{FollowRequest, Parent, RestoreDetails};
use pontoon_proto::pb::pontoon::command::command::Op;
use pontoon_proto::pb::pontoon::command::{Command, Header};
use pontoon_store::state::{EntryPosition, FEATURE_LEVEL, Options, State, feature_level, snapshot_records};
use pontoon_store::storage::{MemoryEngine, keys};
use prost::Message;
use tokio::time::Instant;

/// The true time at the start of a run.
const START_MS: i64 = 1_800_000_000_000;

/// A state, from a time on the cluster's clock until the next one.
#[derive(Clone, Debug)]
pub struct Held {
    pub time_ms: i64,
    pub revision: i64,
    pub pairs: Vec<KeyValue>,
    pub roles: BTreeSet<String>,
}

pub struct Store {
    pub id: u64,
    pub state: State,
    /// Increases when all members restart, which ends their streams and leases.
    pub incarnation: u64,
    pub clock_offset_ms: i64,
    /// The lock's holder, and when it expires.
    pub lock: Option<(u64, Instant)>,
    /// The archiver's last report.
    pub report: Option<FollowRequest>,
    /// The ID of the archive that an archiver has refused, or 0.
    pub refused_id: i64,
    pub serving_since_ms: i64,
    pub history: Vec<Held>,
    /// The histories that a rollback or a restore has ended.
    pub ended: Vec<Vec<Held>>,
    /// The state that the cluster was restored from.
    initial: Option<Vec<Bytes>>,
    /// The commands since then, each with the length of the history before it.
    log: Vec<(Command, usize)>,
    started: Instant,
}

impl Store {
    pub fn new() -> Store {
        let mut store = Store {
            id: 1,
            state: open(None),
            incarnation: 0,
            clock_offset_ms: 0,
            lock: None,
            report: None,
            refused_id: 0,
            serving_since_ms: START_MS,
            history: Vec::new(),
            ended: Vec::new(),
            initial: None,
            log: Vec::new(),
            started: Instant::now(),
        };
        store.record();
        store
    }

    pub fn true_ms(&self) -> i64 {
        START_MS + self.started.elapsed().as_millis() as i64
    }

    pub fn now_ms(&self) -> i64 {
        self.true_ms() + self.clock_offset_ms
    }

    pub fn revision(&self) -> i64 {
        self.state.reader().revision()
    }

    pub fn commands(&self) -> usize {
        self.log.len()
    }

    /// Adds the current state and time to the history.
    pub fn record(&mut self) {
        let all = RangeRequest {
            key: "\0".into(),
            range_end: "\0".into(),
            ..RangeRequest::default()
        };
        let reader = self.state.reader();
        self.history.push(Held {
            time_ms: self.now_ms(),
            revision: reader.revision(),
            pairs: reader.range(&all).unwrap().kvs,
            roles: reader.auth().roles().cloned().collect(),
        });
    }

    pub fn apply(&mut self, op: Op) {
        let command = Command {
            header: Some(Header {
                time_ms: self.now_ms(),
                ..Header::default()
            }),
            op: Some(op),
        };
        apply(&mut self.state, &command);
        self.log.push((command, self.history.len()));
        self.record();
    }

    /// Goes back to a copy of the disks that has only the first commands.
    pub fn roll_back(&mut self, commands: usize) {
        self.restart();
        if let Some((_, length)) = self.log.get(commands) {
            self.history.truncate(*length);
        }
        self.log.truncate(commands);
        self.state = open(self.initial.as_deref());
        self.log
            .iter()
            .for_each(|(command, _)| apply(&mut self.state, command));
        self.record();
    }

    /// Starts another cluster with the same ID from a copy of the disks that has only the first commands.
    pub fn clone_disks(&self, commands: usize) -> Store {
        let mut clone = Store {
            id: self.id,
            initial: self.initial.clone(),
            log: self.log.clone(),
            started: self.started,
            ..Store::new()
        };
        clone.roll_back(commands);
        clone
    }

    /// Becomes a new cluster, as `snapshot restore` creates it.
    pub fn restore(&mut self, backup: &Backup, bump: i64) {
        self.restart();
        let revision = backup.totals().unwrap().revision;
        let parent = Parent {
            first_revision: revision + bump,
            details: Some(RestoreDetails {
                restored_ms: self.now_ms(),
                restored_cluster_id: self.id + 1,
                ..RestoreDetails::default()
            }),
            ..backup.source(revision).unwrap().unwrap()
        };
        let mut records = backup.unversioned_records().unwrap();
        records.push((keys::parent(), parent.encode_to_vec().into()));
        let records = snapshot_records(
            revision + bump,
            revision + bump,
            records,
            backup.versions().unwrap(),
        );
        self.initial = Some(records.map(Result::unwrap).collect());
        self.state = open(self.initial.as_deref());
        self.id += 1;
        self.log.clear();
        self.history.clear();
        self.record();
    }

    fn restart(&mut self) {
        self.record();
        self.ended.push(self.history.clone());
        self.incarnation += 1;
        self.lock = None;
        self.report = None;
        self.serving_since_ms = self.now_ms();
    }
}

fn open(records: Option<&[Bytes]>) -> State {
    let engine = Arc::new(MemoryEngine::default());
    let mut state = match records {
        Some(records) => {
            State::restore(engine, Options::small(), records.iter().cloned().map(Ok))
                .unwrap()
                .0
        }
        None => State::open(engine, Options::small()).unwrap().0,
    };
    let raise = Command {
        header: None,
        op: Some(feature_level::raise_command(FEATURE_LEVEL)),
    };
    apply(&mut state, &raise);
    state
}

fn apply(state: &mut State, command: &Command) {
    state.apply(EntryPosition { term: 1, index: 1 }, command).unwrap();
    state.publish(Bytes::from_static(b"applied"));
}
