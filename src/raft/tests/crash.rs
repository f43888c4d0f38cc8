//! Crash tests: the log and the snapshots together must lose nothing, whenever the crash occurs.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::channel;

use bytes::Bytes;
use openraft::entry::RaftEntry;
use openraft::storage::RaftStateMachine;
use openraft::{EntryPayload, RaftSnapshotBuilder};
use pontoon_proto::pb::pontoon::command::Command;
use pontoon_proto::pb::pontoon::command::command::Op;
use pontoon_store::state::{EntryPosition, Options, State};
use pontoon_store::storage::fs::{Disk, Fs, RealFs, SimFs, crash_states};
use pontoon_store::storage::open_small_engine;
use pontoon_store::storage::wal::{Wal, WalOptions};
use pontoon_store::storage::{DiskBudget, Sizes};
use prost::Message;

use super::{put, state_machine};
use crate::raft::apply::state_machine::StateMachine;
use crate::raft::entry::{encode_log_id, new_log_id};
use crate::raft::log::log_store::LogStore;
use crate::raft::snapshot::{Format, Need, SnapshotStore};
use crate::raft::{Entry, LogId, Snapshot, SnapshotMeta};

fn open_wal(fs: &SimFs) -> Wal {
    let options = WalOptions {
        segment_bytes: 2048,
        sizes: Sizes::SMALL,
        ..WalOptions::default()
    };
    Wal::open(Arc::new(fs.clone()), &PathBuf::from("/wal"), options).unwrap()
}

/// Appends entries of a term durably.
fn append(wal: &Wal, term: u64, indexes: std::ops::RangeInclusive<u64>) {
    let entry = |index| {
        let payload = EntryPayload::Normal(super::command(put(index as u32, term as u32)));
        let mut entry = Entry::new(new_log_id(term, 1, index), payload);
        (index, entry.encoded())
    };
    let (tx, rx) = channel();
    let done = Box::new(move |result| drop(tx.send(result)));
    wal.append(indexes.map(entry).collect(), done);
    rx.recv().unwrap().unwrap();
}

async fn snapshot(machine: &mut StateMachine) -> Snapshot {
    let mut builder = machine.get_snapshot_builder().await;
    builder.build_snapshot().await.unwrap()
}

fn meta_at(index: u64) -> SnapshotMeta {
    SnapshotMeta {
        last_log_id: Some(new_log_id(1, 1, index)),
        ..SnapshotMeta::default()
    }
}

fn apply_op(state: &mut State, index: u64, op: Op) {
    let command = Command::decode(super::command(op).0).unwrap();
    state.apply(EntryPosition { term: 1, index }, &command).unwrap();
}

fn at(snapshot: &Snapshot) -> LogId {
    snapshot.meta.last_log_id.unwrap()
}

/// The data that a member recovers after a restart.
struct Found {
    snapshot: Option<LogId>,
    first: u64,
    last: Option<u64>,
    last_id: Option<LogId>,
}

fn restart(disk: Disk) -> Found {
    let fs = SimFs::with(disk);
    let snapshots = SnapshotStore::open(Arc::new(fs.clone()), &PathBuf::from("/snapshots")).unwrap();
    let wal = open_wal(&fs);
    let log = LogStore::new(wal.clone());
    let snapshot = snapshots.current();
    if let Some(snapshot) = &snapshot {
        let records = snapshot.snapshot.records().unwrap();
        records.for_each(|record| drop(record.unwrap()));
        log.reconcile_with_snapshot(&at(snapshot)).unwrap();
    }
    let mut files = fs.list(&PathBuf::from("/snapshots")).unwrap();
    files.retain(|name| name.ends_with(".snapshot"));
    assert!(files.len() <= 1, "only the newest snapshot is kept: {files:?}");
    let state = wal.state();
    let last_id = state.last.and_then(|last| log.log_id_at(last).unwrap());
    Found {
        snapshot: snapshot.as_ref().map(at),
        first: state.first,
        last: state.last,
        last_id,
    }
}

#[test(multi_thread)]
async fn log_is_purged_only_up_to_a_durable_snapshot() {
    let fs = SimFs::default();
    fs.record();
    let wal = open_wal(&fs);
    let shared: Arc<dyn Fs> = Arc::new(fs.clone());
    let mut machine = state_machine(shared);
    let mut next = 0;
    for _ in 0..15 {
        append(&wal, 1, next..=next + 9);
        let ops = (next..next + 10).map(|index| put(index as u32, 1));
        next = super::apply_from(&mut machine, next, ops).await + 1;
        fs.mark(next);
        let upto = at(&snapshot(&mut machine).await);
        wal.purge(upto.index, encode_log_id(&upto));
    }
    append(&wal, 1, next..=next);
    drop(wal);
    let count = crash_states(&fs.recorded(), &Disk::default(), 4, |disk, acknowledged| {
        let found = restart(disk);
        let covered = found.snapshot.map_or(0, |at| at.index + 1);
        assert!(
            found.first <= covered,
            "after {acknowledged}: the snapshot ends before {covered}, the log begins at {}",
            found.first
        );
        let end = found.last.map_or(0, |last| last + 1).max(covered);
        assert!(
            end >= acknowledged,
            "after {acknowledged}: snapshot and log end before {end}"
        );
    });
    println!("{count} states");
    assert!(count > 1000);
}

/// A received snapshot is durable before the log entries that it replaces are removed. A crash in between
/// leaves both.
#[test(multi_thread)]
async fn entries_that_a_snapshot_replaced_stay_removed() {
    let mut sender = state_machine(Arc::new(SimFs::default()));
    let apply = |index| (new_log_id(2, 1, index), put(index as u32, 2));
    super::apply_entries(&mut sender, (0..=15).map(apply)).await;
    let sent = snapshot(&mut sender).await;

    let fs = SimFs::default();
    fs.record();
    let wal = open_wal(&fs);
    append(&wal, 1, 0..=20);
    let mut machine = state_machine(Arc::new(fs.clone()));
    machine
        .install_snapshot(&sent.meta, sent.snapshot.clone())
        .await
        .unwrap();
    fs.mark(1);
    wal.truncate_after(None);
    wal.purge(15, encode_log_id(&at(&sent)));
    append(&wal, 2, 16..=17);
    fs.mark(2);
    drop(wal);
    let count = crash_states(&fs.recorded(), &Disk::default(), 4, |disk, mark| {
        let found = restart(disk);
        assert!(mark == 0 || found.snapshot == Some(at(&sent)));
        assert!(mark < 2 || found.last_id == Some(new_log_id(2, 1, 17)));
        // The log that openraft starts with never conflicts with the snapshot.
        if let (Some(snapshot), Some(last)) = (found.snapshot, found.last_id) {
            assert!(
                last >= snapshot || last.index < snapshot.index,
                "{last}, with snapshot {snapshot}"
            );
        }
    });
    println!("{count} states");
    assert!(count > 50);
}

/// The process is killed right after a snapshot was renamed, and a power cut follows the next start.
#[test]
fn opened_snapshot_survives_power_loss() {
    let fs = SimFs::default();
    fs.record();
    let dir = PathBuf::from("/snapshots");
    let open = |fs: &SimFs| SnapshotStore::open(Arc::new(fs.clone()), &dir).unwrap();
    let at = new_log_id(1, 1, 9);
    let draft = open(&fs).draft(Format::for_level(1), meta_at(at.index));
    let written = draft.unwrap().finish().unwrap();
    let unnamed = dir.join(written.snapshot.name());
    fs.rename(&unnamed, &dir.join("9.snapshot")).unwrap();
    assert!(open(&fs).current().is_some());
    fs.mark(1);
    let mut checked = 0;
    crash_states(&fs.recorded(), &Disk::default(), 4, |disk, found| {
        let current = open(&SimFs::with(disk)).current();
        assert!(found == 0 || current.is_some_and(|snapshot| self::at(&snapshot) == at));
        checked += usize::from(found > 0);
    });
    assert!(checked > 0);
}

#[test]
fn incomplete_snapshot_is_removed_at_startup() {
    let fs = SimFs::default();
    let dir = PathBuf::from("/snapshots");
    let left = fs.create(&dir.join("0-0.7.new")).unwrap();
    left.write_at(0, &Bytes::from_static(b"half a snapshot")).unwrap();
    SnapshotStore::open(Arc::new(fs.clone()), &dir).unwrap();
    assert!(fs.list(&dir).unwrap().is_empty());
}

/// The linked value files exist exactly as long as their snapshot.
#[test]
fn snapshot_always_has_its_value_files() {
    let fs = SimFs::default();
    let dir = PathBuf::from("/snapshots");
    fs.record();
    let open = |fs: &SimFs| SnapshotStore::open(Arc::new(fs.clone()), &dir).unwrap();
    let store = open(&fs);
    let (mut state, _) = State::open(super::memory(), Options::small()).unwrap();
    let persister = state.persister();
    let mut sizes = Vec::new();
    let mut readers = Vec::new();
    for index in 1..=4 {
        for key in 0..5 {
            apply_op(&mut state, index, put(key, index as u32));
        }
        state.publish(Bytes::from(vec![index as u8; 3]));
        persister.save().unwrap();
        let built = store
            .build(meta_at(index), state.snapshot(), Need::Required)
            .unwrap();
        sizes.push(built.snapshot.size());
        readers.push(built.snapshot.records().unwrap());
        fs.mark(index);
    }
    // A snapshot that is replaced while it is read can be read to the end.
    for records in readers {
        let read: Vec<Bytes> = records.collect::<Result<_, _>>().unwrap();
        assert!(read.len() > 1);
    }
    let count = crash_states(&fs.recorded(), &Disk::default(), 4, |disk, built| {
        let fs = SimFs::with(disk);
        let current = open(&fs).current();
        let index = current.as_ref().map_or(0, |snapshot| at(snapshot).index);
        assert!(index >= built, "recovered {index}, but built {built}");
        let names = fs.list(&dir).unwrap();
        assert_eq!(names.len(), if index == 0 { 0 } else { 2 }, "{names:?}");
        let Some(current) = current else { return };
        let records = current.snapshot.records().unwrap();
        let records = records.map(|record| record.unwrap());
        let (restored, mark) = State::restore(super::memory(), Options::small(), records.map(Ok)).unwrap();
        assert_eq!(mark, vec![index as u8; 3]);
        assert_eq!(restored.reader().revision(), 1 + 5 * index as i64);
        assert_eq!(current.snapshot.size(), sizes[index as usize - 1]);
    });
    println!("{count} states");
    assert!(count > 50);
}

/// A snapshot is received twice, into several value files, and then written again from the state.
#[test]
fn snapshot_of_one_entry_is_replaced_atomically() {
    let (mut state, _) = State::open(super::memory(), Options::small()).unwrap();
    for key in 0..8 {
        let Op::Put(mut request) = put(key, 0) else {
            unreachable!()
        };
        request.value = vec![key as u8; 4000].into();
        apply_op(&mut state, 1, Op::Put(request));
    }
    state.publish(Bytes::from_static(b"mark"));
    state.persister().save().unwrap();
    let records = Vec::from_iter(state.snapshot().records().map(Result::unwrap));
    let meta = meta_at(1);

    let fs = SimFs::default();
    fs.record();
    let dir = PathBuf::from("/snapshots");
    let open = |fs: &SimFs| SnapshotStore::open(Arc::new(fs.clone()), &dir).unwrap();
    let store = open(&fs).with_budget(DiskBudget {
        value_file_bytes: 10_000,
        ..DiskBudget::default()
    });
    for _ in 0..2 {
        let mut draft = store.draft(Format::for_level(1), meta.clone()).unwrap();
        records.iter().for_each(|record| draft.add(record).unwrap());
        let received = draft.finish().unwrap().snapshot;
        assert!(received.value_files().len() > 1);
        store.mark_installed(&received, &meta).unwrap();
        fs.mark(1);
    }
    store.rewrite(&meta, state.snapshot(), Need::Required).unwrap();
    assert_eq!(
        fs.list(&dir).unwrap().len(),
        2,
        "only the last snapshot has files"
    );

    let count = crash_states(&fs.recorded(), &Disk::default(), 4, |disk, installed| {
        let fs = SimFs::with(disk);
        let current = open(&fs).current().map(|current| current.snapshot);
        assert!(current.is_some() || installed == 0);
        let files = current
            .as_ref()
            .map_or(0, |current| 1 + current.value_files().len());
        assert_eq!(fs.list(&dir).unwrap().len(), files);
        if let Some(current) = current {
            assert!(
                current
                    .records()
                    .unwrap()
                    .map(Result::unwrap)
                    .eq(records.iter().cloned())
            );
        }
    });
    assert!(count > 100, "{count} states");
}

/// While a snapshot is built the engine may create value files. Links to them would never be removed.
#[test]
fn value_files_created_during_a_build_are_not_linked() {
    let root = tempfile::tempdir().unwrap();
    let engine = root.path().join("engine");
    let dir = root.path().join("snapshots");
    let store = SnapshotStore::open(Arc::new(RealFs), &dir).unwrap();
    let engine = open_small_engine(&engine).unwrap();
    let (mut state, _) = State::open(engine, Options::small()).unwrap();
    let persister = state.persister();
    let mut sources = Vec::new();
    for index in 1..=8 {
        for key in 0..60 {
            apply_op(&mut state, index, put(key, index as u32));
        }
        state.publish(Bytes::new());
        sources.push(state.snapshot());
        persister.save().unwrap();
    }
    for (index, source) in (1..).zip(sources) {
        let built = store.build(meta_at(index), source, Need::Required).unwrap();
        let name = built.snapshot.name();
        let stem = name.strip_suffix(".snapshot").unwrap();
        let mut names = RealFs.list(&dir).unwrap();
        names.retain(|name| !name.starts_with(stem));
        assert!(names.is_empty(), "{names:?} are left over alongside {stem}");
    }
}
