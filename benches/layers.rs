//! Microbenchmarks of the inner layers: the log entry codec, WAL appends, apply and range reads.
//!
//! `cargo bench` runs all of them, and `cargo bench apply` runs those whose name matches. Values are 256
//! bytes.

use std::cell::RefCell;
use std::hint::black_box;
use std::sync::Arc;
use std::sync::mpsc::channel;

use bytes::{Bytes, BytesMut};
use divan::Bencher;
use divan::counter::ItemsCount;
use openraft::EntryPayload;
use openraft::entry::RaftEntry;
use pontoon::internals::{
    CommandBytes, Entry, EntryPosition, MemoryEngine, Options, Persister, RealFs, State, Wal, WalOptions,
    new_log_id,
};
use pontoon::pb::etcdserverpb::{CompactionRequest, DeleteRangeRequest, PutRequest, RangeRequest};
use pontoon::pb::pontoon::command::Command;
use pontoon::pb::pontoon::command::command::Op;
use prost::Message;

/// Number of keys in the store.
const KEYS: u64 = 100_000;
/// Number of commands that are published together.
const BATCH: u64 = 100;

fn key(number: u64) -> Bytes {
    format!("/bench/{number:025}").into()
}

/// Builds a put. Consecutive numbers map to keys in pseudo-random order.
fn put(number: u64) -> Command {
    let put = PutRequest {
        key: key(number.wrapping_mul(2_654_435_761) % KEYS),
        value: vec![number as u8; 256].into(),
        ..PutRequest::default()
    };
    Command {
        op: Some(Op::Put(put)),
        ..Command::default()
    }
}

fn entry(index: u64) -> Entry {
    let command = CommandBytes(put(index).encode_to_vec().into());
    Entry::new(new_log_id(1, 1, index), EntryPayload::Normal(command))
}

/// A state machine, and the log index of the last applied command.
struct Store {
    state: State,
    index: u64,
}

impl Store {
    fn open() -> Store {
        let engine = Arc::new(MemoryEngine::default());
        let (state, _) = State::open(engine, Options::default()).unwrap();
        Store { state, index: 0 }
    }

    fn apply(&mut self, commands: &[Command]) {
        for command in commands {
            self.index += 1;
            let position = EntryPosition {
                term: 1,
                index: self.index,
            };
            let outcome = self.state.apply(position, command);
            black_box(outcome.unwrap());
        }
        self.state.publish(Bytes::new());
    }

    /// Does the work of a member's persist thread: saves the published state, and periodically compacts and
    /// collects garbage.
    fn persist(&mut self, persister: &Persister) {
        persister.save().unwrap();
        if self.index % KEYS < BATCH {
            let revision = self.state.reader().revision();
            let compact = CompactionRequest {
                revision,
                physical: false,
            };
            let compact = Command {
                op: Some(Op::Compact(compact)),
                ..Command::default()
            };
            self.apply(&[compact]);
            while persister.gc_step(1000).unwrap() {}
        }
    }

    fn filled() -> Store {
        let mut store = Store::open();
        let mut commands = Vec::new();
        for number in 0..KEYS {
            commands.push(put(number));
            if commands.len() as u64 == BATCH {
                store.apply(&commands);
                commands.clear();
            }
        }
        store.state.persister().save().unwrap();
        store
    }
}

#[divan::bench]
fn encode_entry(bencher: Bencher) {
    bencher.with_inputs(|| put(1)).bench_values(|command| {
        let command = CommandBytes(command.encode_to_vec().into());
        Entry::new(new_log_id(1, 1, 1), EntryPayload::Normal(command)).encoded()
    });
}

#[divan::bench]
fn decode_entry(bencher: Bencher) {
    let encoded = entry(1).encoded();
    bencher.bench(|| {
        let entry = Entry::decode(encoded.clone()).unwrap();
        match entry.payload {
            EntryPayload::Normal(command) => Command::decode(command.0).unwrap(),
            _ => Command::default(),
        }
    });
}

/// Appends from a single caller that waits for each append to be durable.
#[divan::bench(args = [1, BATCH])]
fn append_and_sync(bencher: Bencher, count: u64) {
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let wal = Wal::open(Arc::new(RealFs), dir.path(), WalOptions::default()).unwrap();
    let mut next = 1;
    bencher.counter(ItemsCount::new(count)).bench_local(|| {
        let indexes = next..next + count;
        next += count;
        let entries = indexes.map(|index| (index, entry(index).encoded())).collect();
        let (sender, receiver) = channel();
        wal.append(
            entries,
            Box::new(move |result| {
                let _ = sender.send(result);
            }),
        );
        receiver.recv().unwrap().unwrap();
    });
    wal.close().unwrap();
}

/// Puts, published in batches of 100. A member's background work runs between the batches.
#[divan::bench]
fn apply_puts(bencher: Bencher) {
    let store = RefCell::new(Store::filled());
    let persister = store.borrow().state.persister();
    // Cycle through all keys, so that no key is still in the CPU cache from its previous write.
    let commands: Vec<Command> = (0..KEYS).map(put).collect();
    let mut batches = commands.chunks(BATCH as usize).cycle();
    bencher
        .counter(ItemsCount::new(BATCH))
        .with_inputs(|| {
            store.borrow_mut().persist(&persister);
            batches.next().unwrap_or_default()
        })
        .bench_local_values(|batch| store.borrow_mut().apply(batch));
}

/// One command that deletes all keys.
#[divan::bench(sample_count = 10, sample_size = 1)]
fn apply_delete_all(bencher: Bencher) {
    let delete = DeleteRangeRequest {
        key: Bytes::from_static(b"/"),
        range_end: Bytes::from_static(b"0"),
        ..DeleteRangeRequest::default()
    };
    let delete = Command {
        op: Some(Op::DeleteRange(delete)),
        ..Command::default()
    };
    bencher
        .counter(ItemsCount::new(KEYS))
        .with_inputs(Store::filled)
        .bench_local_refs(|store| store.apply(std::slice::from_ref(&delete)));
}

#[divan::bench(args = [1, 1000])]
fn encode_range(bencher: Bencher, count: u64) {
    let store = Store::filled();
    let reader = store.state.reader();
    let request = RangeRequest {
        key: key(500),
        range_end: key(500 + count),
        ..RangeRequest::default()
    };
    bencher
        .counter(ItemsCount::new(count))
        .bench_local(|| reader.encoded_range(&request, &mut BytesMut::new()).unwrap());
}

fn main() {
    divan::main();
}
