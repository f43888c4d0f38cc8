//! Tests of the whole state machine on an in-memory engine. This file has the shared test member and command
//! helpers.

mod budget;
mod commands;
mod determinism;
mod effect;
mod follow;
mod reads;
mod scripts;
mod usage;

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use pontoon_proto::error::Error;
use pontoon_proto::pb::etcdserverpb::alarm_request::AlarmAction;
use pontoon_proto::pb::etcdserverpb::range_request::SortOrder;
use pontoon_proto::pb::etcdserverpb::request_op::Request;
use pontoon_proto::pb::etcdserverpb::{
    AlarmRequest, CompactionRequest, DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest, PutRequest,
    RangeRequest, RangeResponse, RequestOp, TxnRequest,
};
use pontoon_proto::pb::mvccpb::Event;
use pontoon_proto::pb::pontoon::command::command::Op;
use pontoon_proto::pb::pontoon::command::reply::Response;
use pontoon_proto::pb::pontoon::command::{
    Command, LeaseCheckpoint, LeaseExpire, LeaseRemaining, Reply, SetFeatureLevel,
};
use prost::Message;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::{
    ApplyOutcome, EntryPosition, FIRST_LEVEL, Lease, Options, Persister, ReadError, ReadSize, Reader,
    Revision, State, WriteBudget,
};
use crate::storage::{Engine, MemoryEngine};

/// The term for a log index. The leader changes every 100 entries.
fn term(index: u64) -> u64 {
    1 + index / 100
}

struct Member {
    engine: Arc<dyn Engine>,
    /// The target of a defragmentation.
    copy: Arc<dyn Engine>,
    state: State,
    persister: Persister,
}

impl Member {
    fn new(engine: Arc<dyn Engine>, state: State) -> Member {
        Member {
            engine,
            copy: Arc::new(MemoryEngine::default()),
            persister: state.persister(),
            state,
        }
    }

    fn blank() -> Member {
        let engine: Arc<dyn Engine> = Arc::new(MemoryEngine::default());
        let (state, _) = State::open(engine.clone(), options()).unwrap();
        Member::new(engine, state)
    }

    fn apply(&mut self, index: u64, command: &Command) -> Vec<u8> {
        let position = EntryPosition {
            term: term(index),
            index,
        };
        let outcome = self.state.apply(position, command).unwrap();
        self.publish(index, outcome)
    }

    /// Publishes an applied command. Returns its response, its events and its lease changes, encoded.
    fn publish(&mut self, index: u64, outcome: ApplyOutcome) -> Vec<u8> {
        self.state.publish(Bytes::from(index.to_string()));
        let response = outcome
            .response
            .unwrap_or_else(|error| Response::Error(error.to_string()));
        let mut response = Reply {
            response: Some(response),
        }
        .encode_to_vec();
        let events = self.events(outcome.revision, outcome.change_count);
        response.extend(events.iter().flat_map(Message::encode_to_vec));
        response.extend(format!("{:?}", outcome.leases).into_bytes());
        response
    }

    /// Returns the events of a published revision, and checks that there are `change_count` of them.
    fn events(&self, revision: i64, change_count: usize) -> Vec<Event> {
        if change_count == 0 {
            return Vec::new();
        }
        let changes = self.state.reader().view().changes(revision, 0);
        let events = changes.unwrap().events;
        assert_eq!(events.len(), change_count);
        events
    }

    /// Kills and restarts the member, and replays the log entries that the engine lacks.
    fn restart(self, log: &[Command]) -> Member {
        let engine = self.engine;
        let (state, raft_meta) = State::open(engine.clone(), options()).unwrap();
        let mut member = Member::new(engine, state);
        let saved = raft_meta.map_or(0, |raft_meta| {
            std::str::from_utf8(&raft_meta).unwrap().parse().unwrap()
        });
        for (at, command) in log.iter().enumerate().skip(saved) {
            member.apply(at as u64 + 1, command);
        }
        member
    }

    /// Runs one step of a defragmentation, or starts one if none is in progress.
    fn defragment(&mut self) {
        if !self.persister.is_defragmenting() {
            self.copy = Arc::new(MemoryEngine::default());
            self.persister.defragment(self.copy.clone()).unwrap();
        } else if self.persister.defragment_step().unwrap().is_some() {
            self.engine = self.copy.clone();
        }
    }

    /// Simulates losing the disk and installing a snapshot of the same state.
    fn reinstall(mut self) -> Member {
        let records: Vec<_> = self.state.snapshot().records().map(|r| Ok(r.unwrap())).collect();
        let engine: Arc<dyn Engine> = Arc::new(MemoryEngine::default());
        let (state, _) = State::restore(engine.clone(), options(), records.into_iter()).unwrap();
        let persister = state.persister();
        self.state.replace(state);
        Member {
            engine,
            copy: Arc::new(MemoryEngine::default()),
            persister,
            state: self.state,
        }
    }
}

/// Small caches, so that most reads go to the engine.
fn options() -> Options {
    Options {
        recent_bytes: 1000,
        cache_bytes: 2000,
        encoded_range_bytes: 20_000,
        ..Options::small()
    }
}

/// Applies commands one by one, each in its own entry, all in term 1.
fn applied(member: &mut Member, ops: Vec<Op>) -> Vec<Result<Response, pontoon_proto::error::Error>> {
    let apply = |(at, op): (usize, Op)| {
        let outcome = member
            .state
            .apply(in_first_term(at as u64 + 1), &command(op))
            .unwrap();
        member.state.publish(Bytes::new());
        outcome.response
    };
    ops.into_iter().enumerate().map(apply).collect()
}

fn in_first_term(index: u64) -> EntryPosition {
    EntryPosition { term: 1, index }
}

fn command(op: Op) -> Command {
    Command {
        header: None,
        op: Some(op),
    }
}

fn put_op(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Op {
    Op::Put(PutRequest {
        key: key.into(),
        value: value.into(),
        ..PutRequest::default()
    })
}

fn attach(key: impl Into<Bytes>, lease: i64) -> Op {
    Op::Put(PutRequest {
        key: key.into(),
        lease,
        ..PutRequest::default()
    })
}

fn compact(revision: i64) -> Op {
    Op::Compact(CompactionRequest {
        revision,
        physical: false,
    })
}

fn range_of(key: &'static str, range_end: &'static str) -> RangeRequest {
    RangeRequest {
        key: key.into(),
        range_end: range_end.into(),
        ..RangeRequest::default()
    }
}

/// A transaction that has no compares, and so runs all of `requests`.
fn txn_of(requests: impl IntoIterator<Item = Request>) -> TxnRequest {
    let ops = requests.into_iter().map(|request| RequestOp {
        request: Some(request),
    });
    TxnRequest {
        success: ops.collect(),
        ..TxnRequest::default()
    }
}

fn grant(id: i64) -> Op {
    Op::LeaseGrant(LeaseGrantRequest { ttl: 10, id })
}
