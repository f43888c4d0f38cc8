//! Tests of the log on a simulated disk: a crash at every operation, bit flips, failed syncs and a full disk.

mod damage;
mod durable_end;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::channel;

use bytes::Bytes;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::index::Index;
use super::{DurableCallback, LogState, Wal, WalError, WalOptions, recovery};
use crate::storage::Sizes;
use crate::storage::fs::{Disk, DiskOp, Fs, SimFs, crash_states};

fn dir() -> PathBuf {
    PathBuf::from("/wal")
}

/// Small segments, so that every workload fills several.
fn options() -> WalOptions {
    WalOptions {
        segment_bytes: 2048,
        cache_bytes: 1 << 20,
        sizes: Sizes::SMALL,
        ..WalOptions::default()
    }
}

fn open(fs: &SimFs) -> Wal {
    Wal::open(Arc::new(fs.clone()), &dir(), options()).unwrap()
}

/// Recovers the log without starting the I/O thread, because there are many states to check.
fn recover(disk: Disk) -> Result<(Index, Disk), WalError> {
    let fs = SimFs::with(disk);
    let (_, index) = recovery::open(Arc::new(fs.clone()), &dir(), options())?;
    Ok((index, fs.disk()))
}

/// The expected contents of the log.
#[derive(Debug, Clone, Default, PartialEq)]
struct Model {
    vote: Option<Bytes>,
    purged: Option<u64>,
    entries: BTreeMap<u64, Bytes>,
}

impl Model {
    fn of(index: &Index) -> Model {
        let LogState {
            vote, purged, first, ..
        } = index.state();
        assert_eq!(index.cached.len(), index.slots.len(), "all entries are cached");
        Model {
            vote,
            purged: purged.map(|(upto, _)| upto),
            entries: (first..).zip(index.cached.iter().cloned()).collect(),
        }
    }

    fn next(&self) -> u64 {
        let after_purged = self.purged.map_or(0, |upto| upto + 1);
        self.entries
            .last_key_value()
            .map_or(after_purged, |(last, _)| last + 1)
    }
}

#[derive(Debug, Clone)]
enum Op {
    Append(Vec<Bytes>),
    Vote(Bytes),
    Truncate(u64),
    Purge(u64),
    Committed(Bytes),
}

/// The states that the log passes through, record by record, during an operation.
fn states(model: &mut Model, op: &Op) -> Vec<Model> {
    match op {
        Op::Append(entries) => entries
            .iter()
            .map(|entry| {
                model.entries.insert(model.next(), entry.clone());
                model.clone()
            })
            .collect(),
        Op::Vote(vote) => {
            model.vote = Some(vote.clone());
            vec![model.clone()]
        }
        Op::Truncate(last) => {
            drop(model.entries.split_off(&(last + 1)));
            vec![model.clone()]
        }
        Op::Purge(upto) => {
            model.entries = model.entries.split_off(&(upto + 1));
            model.purged = Some(*upto);
            vec![model.clone()]
        }
        Op::Committed(_) => vec![],
    }
}

fn random_op(rng: &mut StdRng, model: &Model) -> Op {
    let next = model.next();
    let first = model.entries.keys().next().copied().unwrap_or(next);
    match rng.random_range(0..20) {
        0..12 => {
            let entry = |rng: &mut StdRng| Bytes::from(vec![rng.random(); rng.random_range(1..300)]);
            Op::Append((0..rng.random_range(1..4)).map(|_| entry(rng)).collect())
        }
        12..15 => Op::Vote(Bytes::from(rng.random::<u64>().to_string())),
        15..17 if next > first + 1 => Op::Truncate(rng.random_range(first..next - 1)),
        17 if next > first => Op::Purge(rng.random_range(first..next)),
        // Purge past the end, as after installing a snapshot.
        18 if rng.random_bool(0.2) => Op::Purge(next + 3),
        _ => Op::Committed(Bytes::from(rng.random::<u64>().to_string())),
    }
}

fn start(wal: &Wal, next: u64, op: &Op) {
    let ignore = || Box::new(|_| {}) as DurableCallback;
    match op.clone() {
        Op::Append(entries) => wal.append((next..).zip(entries).collect(), ignore()),
        Op::Vote(vote) => wal.save_vote(vote, ignore()),
        Op::Truncate(last) => wal.truncate_after(Some(last)),
        Op::Purge(upto) => wal.purge(upto, Bytes::from(upto.to_string())),
        Op::Committed(marker) => wal.save_committed(marker),
    }
}

/// Runs an operation on the log and on its model, and waits until it is durable.
fn run(wal: &Wal, model: &mut Model, op: &Op) {
    start(wal, model.next(), op);
    states(model, op);
    wait_durable(wal);
}

fn wait_durable(wal: &Wal) {
    let (tx, rx) = channel();
    wal.sync(Box::new(move |result| drop(tx.send(result))));
    rx.recv().unwrap().unwrap();
}

/// Drops a log without closing it, and joins its thread, because two logs must never be open in the same
/// directory.
fn drop_and_join(wal: Wal) {
    let thread = wal.thread.lock().take();
    drop(wal);
    if let Some(thread) = thread {
        thread.join().unwrap().unwrap();
    }
}

/// Runs random operations in groups; a group is acknowledged when it is durable. Returns for each group the
/// states that the log may have after the group has started.
fn workload(fs: &SimFs, rng: &mut StdRng, groups: u64, reopen: bool) -> Vec<Vec<Model>> {
    let mut wal = open(fs);
    let mut model = Model::default();
    let mut through = vec![vec![model.clone()]];
    for group in 1..=groups {
        let mut passed = vec![model.clone()];
        for _ in 0..rng.random_range(1..4) {
            let op = random_op(rng, &model);
            let next = model.next();
            passed.extend(states(&mut model, &op));
            start(&wal, next, &op);
        }
        wait_durable(&wal);
        fs.mark(group);
        through.push(passed);
        if reopen && rng.random_bool(0.3) {
            if rng.random_bool(0.5) {
                wal.close().unwrap()
            } else {
                drop_and_join(wal)
            }
            wal = open(fs);
        }
    }
    through
}

/// No acknowledged write is lost, whichever unsynced data the disk keeps, and a crash is never mistaken for
/// corruption.
#[test]
#[ignore = "gate"]
fn acknowledged_writes_survive_every_crash() {
    let count = each_seed(450, |seed| {
        let mut rng = StdRng::seed_from_u64(seed);
        let fs = SimFs::default();
        fs.record();
        let through = workload(&fs, &mut rng, 12, seed % 2 == 0);
        crash_states(&fs.recorded(), &Disk::default(), 4, |disk, marker| {
            let (index, after) =
                recover(disk).unwrap_or_else(|error| panic!("seed {seed}, after {marker}: {error}"));
            let found = Model::of(&index);
            let acknowledged = through[marker as usize].last();
            let in_flight = through.get(marker as usize + 1).into_iter().flatten();
            assert!(
                acknowledged
                    .into_iter()
                    .chain(in_flight)
                    .any(|model| *model == found),
                "seed {seed}, after {marker}: {found:?}"
            );
            let (again, _) =
                recover(after).unwrap_or_else(|error| panic!("seed {seed}, opened again: {error}"));
            assert_eq!(Model::of(&again), found, "seed {seed}: opening changes nothing");
        })
    });
    println!("{count} states");
    assert!(count >= 100_000, "only {count} states were tried");
}

/// Calls `check` with each seed, using all cores, and returns the sum of the results.
fn each_seed(seeds: u64, check: impl Fn(u64) -> u64 + Sync) -> u64 {
    let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    std::thread::scope(|scope| {
        let share = |first: usize| {
            let check = &check;
            scope.spawn(move || (first as u64..seeds).step_by(cores).map(check).sum::<u64>())
        };
        let running: Vec<_> = (0..cores).map(share).collect();
        running.into_iter().map(|share| share.join().unwrap()).sum()
    })
}

/// A recovered log works normally: older segments are removed, and their state is carried over.
#[test]
fn recovered_log_carries_its_state_over() {
    let mut count = 0;
    for seed in 0..60 {
        let mut rng = StdRng::seed_from_u64(seed);
        let fs = SimFs::default();
        fs.record();
        workload(&fs, &mut rng, 12, false);
        let mut state = 0;
        crash_states(&fs.recorded(), &Disk::default(), 2, |disk, _| {
            state += 1;
            if state % 5 == seed % 5 {
                continue_after_crash(disk, seed);
                count += 1;
            }
        });
    }
    println!("continued after {count} crashes");
    assert!(count > 1000, "continued after only {count} crashes");
}

fn continue_after_crash(disk: Disk, seed: u64) {
    let (index, after) = recover(disk).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
    let mut model = Model::of(&index);
    let fs = SimFs::with(after);
    let wal = open(&fs);
    let entry = Bytes::from(vec![7; 100]);
    for op in [Op::Append(vec![entry; 2]), Op::Purge(model.next())] {
        run(&wal, &mut model, &op);
    }
    drop(wal);
    let (index, _) = recover(fs.disk()).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
    let found = Model::of(&index);
    assert_eq!(found, model, "seed {seed}, after continuing from a crash");
}

fn segment_paths(disk: &Disk) -> Vec<PathBuf> {
    let names = disk.names.keys().cloned();
    names.filter(|name| name.extension().is_some()).collect()
}

fn last_segment(disk: &Disk) -> (usize, Arc<Vec<u8>>) {
    let mut segments = disk.names.iter().filter(|(name, _)| name.extension().is_some());
    let (_, file) = segments.next_back().unwrap();
    (*file, disk.files[file].clone())
}

/// Returns a disk that holds a log of several segments, and the model of that log.
fn filled_log(close: bool) -> (Disk, Model) {
    let fs = SimFs::default();
    let mut rng = StdRng::seed_from_u64(3);
    let mut model = Model::default();
    let wal = open(&fs);
    for _ in 0..30 {
        let op = random_op(&mut rng, &model);
        run(&wal, &mut model, &op);
    }
    if close {
        wal.close().unwrap();
    } else {
        // Wait for the sync record that is written when the log becomes idle.
        let synced = last_segment(&fs.disk()).1;
        while last_segment(&fs.disk()).1 == synced {
            std::thread::yield_now();
        }
    }
    (fs.disk(), model)
}

fn flip(disk: &Disk, file: usize, bit: usize) -> Disk {
    let mut flipped = disk.clone();
    let mut bytes = disk.files[&file].to_vec();
    bytes[bit / 8] ^= 1 << (bit % 8);
    flipped.files.insert(file, Arc::new(bytes));
    flipped
}

#[test]
fn closed_log_detects_every_flipped_bit() {
    let (disk, model) = filled_log(true);
    assert_eq!(Model::of(&recover(disk.clone()).unwrap().0), model);
    assert!(
        disk.names.len() > 2,
        "expected several segments and the clean-shutdown marker"
    );
    // Recovery replaces the preallocated segment and the copy of the vote.
    let is_read = |name: &PathBuf| !name.ends_with("spare") && !name.ends_with("vote");
    for (name, file) in disk.names.iter().filter(|(name, _)| is_read(name)) {
        for bit in 0..disk.files[file].len() * 8 {
            let found = recover(flip(&disk, *file, bit));
            let refused = matches!(found, Err(WalError::Corrupt(_) | WalError::Format { .. }));
            assert!(refused, "bit {bit} of {}", name.display());
        }
    }
}

#[test]
fn open_log_detects_flipped_bits_below_the_durable_mark() {
    let (disk, model) = filled_log(false);
    let (last, bytes) = last_segment(&disk);
    let end = bytes.iter().rposition(|byte| *byte != 0).unwrap() + 1;
    // The last batch holds only a sync record and possibly a committed log id, so damage to it loses nothing.
    let last_batch = end - 100;
    for bit in 0..end * 8 {
        match recover(flip(&disk, last, bit)) {
            Err(_) => {}
            Ok((index, _)) if bit / 8 >= last_batch => assert_eq!(Model::of(&index), model, "bit {bit}"),
            Ok(_) => panic!("flipped bit {bit} was not detected"),
        }
    }
}

#[test]
fn missing_swapped_and_truncated_segments_are_detected() {
    let (disk, model) = filled_log(true);
    let names = segment_paths(&disk);
    assert!(names.len() >= 2);
    for name in &names {
        let mut missing = disk.clone();
        missing.names.remove(name);
        // A fully purged segment may still be awaiting removal. Losing that segment loses no data.
        if let Ok((index, _)) = recover(missing) {
            assert_eq!(Model::of(&index), model, "{} is missing", name.display());
        }
        let mut shorter = disk.clone();
        let file = disk.names[name];
        let bytes = &disk.files[&file];
        shorter
            .files
            .insert(file, Arc::new(bytes[..bytes.len() - 1].to_vec()));
        assert!(recover(shorter).is_err(), "{} is shortened", name.display());
    }
    let mut swapped = disk.clone();
    swapped.names.insert(names[0].clone(), disk.names[&names[1]]);
    swapped.names.insert(names[1].clone(), disk.names[&names[0]]);
    assert!(recover(swapped).is_err());
}

/// Appends one entry and waits for the result.
fn append(wal: &Wal, index: u64) -> std::io::Result<()> {
    let (tx, rx) = channel();
    wal.append(
        vec![(index, Bytes::from(index.to_string()))],
        Box::new(move |result| drop(tx.send(result))),
    );
    rx.recv().unwrap()
}

#[test]
fn failed_sync_stops_the_log() {
    let fs = SimFs::default();
    let failures = Arc::new(Mutex::new(Vec::new()));
    let recorded = failures.clone();
    let on_failure = Arc::new(move |error: &std::io::Error| recorded.lock().push(error.to_string()));
    let options = WalOptions {
        stop: Some(on_failure),
        ..options()
    };
    let wal = Wal::open(Arc::new(fs.clone()), &dir(), options).unwrap();
    (0..3).for_each(|index| append(&wal, index).unwrap());
    fs.fail_sync_after(0);
    assert!(append(&wal, 3).is_err());
    // Later syncs may succeed, but the lost data remains lost.
    fs.fail_sync_after(u32::MAX);
    assert!(append(&wal, 4).is_err());
    assert_eq!(failures.lock().len(), 1);
    drop(wal);
    let entries = Model::of(&recover(fs.disk()).unwrap().0).entries;
    assert!((0..3).all(|index| entries.contains_key(&index)));
}

/// Linux treats pages that it could not write as clean, and serves them from memory.
#[test]
fn recovery_rewrites_data_of_a_failed_sync() {
    let fs = SimFs::default();
    fs.record();
    let wal = open(&fs);
    (0..3).for_each(|index| append(&wal, index).unwrap());
    fs.fail_sync_after(0);
    assert!(append(&wal, 3).is_err());
    assert!(wal.close().is_err());
    fs.fail_sync_after(u32::MAX);
    // Restart the process but not the machine.
    let wal = open(&fs);
    let next = wal.state().last.unwrap() + 1;
    append(&wal, next).unwrap();
    drop_and_join(wal);
    let left = fs.lose_power(|_| false);
    let entries = Model::of(&recover(left.disk()).unwrap().0).entries;
    assert_eq!(
        entries.keys().copied().collect::<Vec<_>>(),
        Vec::from_iter(0..=next)
    );
}

#[test]
fn recovery_syncs_renames_of_a_killed_process() {
    let fs = SimFs::default();
    fs.record();
    let wal = open(&fs);
    (0..100).for_each(|index| append(&wal, index).unwrap());
    drop_and_join(wal);
    let last = segment_paths(&fs.disk()).pop().unwrap();
    fs.rename(&last, &dir().join("other")).unwrap();
    fs.sync_dir(&dir()).unwrap();
    fs.rename(&dir().join("other"), &last).unwrap();
    let wal = open(&fs);
    append(&wal, 100).unwrap();
    drop_and_join(wal);
    let left = fs.lose_power(|_| false);
    let entries = Model::of(&recover(left.disk()).unwrap().0).entries;
    assert!(entries.contains_key(&100), "{:?}", entries.keys().next_back());
}

#[test]
fn zeros_are_written_only_ahead_of_small_batches() {
    let fs = SimFs::default();
    let options = WalOptions {
        segment_bytes: 1 << 20,
        ..options()
    };
    let wal = Wal::open(Arc::new(fs.clone()), &dir(), options.clone()).unwrap();
    let mut next = 0;
    // Returns the number of pages of zeros that are written for 4 MiB of entries.
    let mut pages_of_zeros = |entry_bytes: usize| {
        fs.record();
        let before = fs.recorded().len();
        for _ in 0..(4 << 20) / entry_bytes {
            wal.append(vec![(next, vec![1; entry_bytes].into())], Box::new(|_| {}));
            wait_durable(&wal);
            next += 1;
        }
        let is_page = |op: &&DiskOp| matches!(op, DiskOp::Write { data, .. } if data[..] == [0; 4096]);
        fs.recorded()[before..].iter().filter(is_page).count()
    };
    pages_of_zeros(200_000);
    assert_eq!(pages_of_zeros(200_000), 0);
    assert!(pages_of_zeros(10_000) >= 512);
    drop_and_join(wal);
    let reopened = Wal::open(Arc::new(fs), &dir(), options).unwrap();
    assert_eq!(reopened.state().last, Some(next - 1));
}

#[test]
fn failed_preallocation_is_retried() {
    let fs = SimFs::default();
    fs.record();
    let wal = open(&fs);
    // The next segment is preallocated when the current segment is half full. Leave no space for it.
    fs.limit_space(1500);
    let is_half_full = |index: &u64| {
        append(&wal, *index).unwrap();
        wal.bytes_written() < 1100
    };
    let written = (0..100).take_while(is_half_full).count() as u64 + 1;
    let removes_spare = |op: &DiskOp| matches!(op, DiskOp::Remove { path } if path.ends_with("spare"));
    while !fs.recorded().iter().any(removes_spare) {
        std::thread::sleep(std::time::Duration::from_millis(1));
    }
    fs.limit_space(1 << 20);
    (written..written + 100).for_each(|index| append(&wal, index).unwrap());
}

#[test]
fn bytes_written_includes_recovered_entries() {
    let fs = SimFs::default();
    let wal = open(&fs);
    assert!(wal.bytes_written() < 100);
    (0..100).for_each(|index| append(&wal, index).unwrap());
    drop_and_join(wal);
    assert!(open(&fs).bytes_written() > 1000);
}

#[test]
fn close_returns_sync_errors() {
    let fs = SimFs::default();
    let wal = open(&fs);
    append(&wal, 0).unwrap();
    let other = wal.clone();
    fs.fail_sync_after(0);
    assert!(wal.close().is_err());
    assert!(append(&other, 1).is_err(), "a failed close still closes the log");
}

#[test]
fn full_disk_stops_the_log_without_loss() {
    let fs = SimFs::default();
    let wal = open(&fs);
    append(&wal, 0).unwrap();
    fs.limit_space(3000);
    let acknowledged = (1..200).take_while(|index| append(&wal, *index).is_ok()).count() as u64;
    assert!(acknowledged < 199, "the disk must fill up");
    drop(wal);
    fs.limit_space(1 << 20);
    let entries = Model::of(&recover(fs.disk()).unwrap().0).entries;
    assert!((0..=acknowledged).all(|index| entries.contains_key(&index)));
}

#[test]
fn entries_are_read_from_cache_and_disk() {
    let fs = SimFs::default();
    let options = WalOptions {
        cache_bytes: 100,
        ..options()
    };
    let wal = Wal::open(Arc::new(fs.clone()), &dir(), options).unwrap();
    (0..200).for_each(|index| append(&wal, index).unwrap());
    let read = wal.read(0, 200, 1 << 20).unwrap();
    assert_eq!(read.len(), 200);
    assert!(read.iter().all(|(index, bytes)| *bytes == index.to_string()));
    assert_eq!(
        wal.read(5, 200, 1).unwrap().len(),
        1,
        "a read returns at least one entry"
    );
    assert_eq!(wal.read(200, 300, 1 << 20).unwrap(), []);
    // Damage on disk is also detected by reads.
    let first = *fs.disk().names.values().next().unwrap();
    let damaged = flip(&fs.disk(), first, 8 * 180);
    let file = fs.open(fs.disk().names.keys().next().unwrap()).unwrap();
    file.write_at(0, &damaged.files[&first]).unwrap();
    assert!((0..200).any(|index| wal.read(index, index + 1, 1).is_err()));
}

/// A log without a cache, with one sync per entry.
fn uncached_log(fs: &SimFs, entries: u64) -> Wal {
    let options = WalOptions {
        cache_bytes: 0,
        ..options()
    };
    let wal = Wal::open(Arc::new(fs.clone()), &dir(), options).unwrap();
    (0..entries).for_each(|index| append(&wal, index).unwrap());
    wal
}

#[test]
fn pending_read_takes_one_disk_read_per_segment_and_survives_a_purge() {
    let fs = SimFs::default();
    let wal = uncached_log(&fs, 200);
    let read = wal.start_read(0, 200, 1 << 20);
    assert!((2..=fs.disk().names.len()).contains(&read.disk_reads()));
    wal.purge(150, Bytes::from_static(b"purged"));
    wal.truncate_after(Some(160));
    append(&wal, 161).unwrap();
    let expected = (0..200).map(|index: u64| (index, Bytes::from(index.to_string())));
    assert_eq!(read.finish().unwrap(), expected.collect::<Vec<_>>());
}

#[test]
fn prefixes_follow_truncation_purge_and_recovery() {
    let fs = SimFs::default();
    let wal = uncached_log(&fs, 0);
    let push = |range: std::ops::Range<u64>, term: u8| {
        let entries = range.map(|index| (index, Bytes::from(vec![term; 20])));
        wal.append(entries.collect(), Box::new(|_| {}));
    };
    assert_eq!(wal.last_prefix(), None);
    push(0..2, 1);
    push(2..6, 2);
    push(6..8, 3);
    wal.truncate_after(Some(4));
    assert_eq!(wal.last_prefix(), Some((4, [2; 16])));
    push(5..7, 4);
    wal.purge(2, Bytes::from_static(b"purged"));
    wal.close().unwrap();
    for wal in [wal.clone(), uncached_log(&fs, 0)] {
        let terms = [2, 3, 4, 5, 6, 7].map(|index| wal.prefix_at(index).map(|prefix| prefix[0]));
        assert_eq!(terms, [None, Some(2), Some(2), Some(4), Some(4), None]);
    }
}

#[test]
fn purge_removes_segments_and_keeps_the_vote() {
    let fs = SimFs::default();
    let wal = open(&fs);
    wal.save_vote(Bytes::from_static(b"vote"), Box::new(|_| {}));
    (0..300).for_each(|index| append(&wal, index).unwrap());
    let before = fs.disk().names.len();
    wal.purge(290, Bytes::from_static(b"mark"));
    wait_durable(&wal);
    append(&wal, 300).unwrap();
    drop_and_join(wal);
    assert!(fs.disk().names.len() < before / 2);
    let state = recover(fs.disk()).unwrap().0.state();
    assert_eq!((state.first, state.last), (291, Some(300)));
    assert_eq!(state.vote, Some(Bytes::from_static(b"vote")));
    assert_eq!(state.purged, Some((290, Bytes::from_static(b"mark"))));
}

#[test]
fn purged_segments_are_reported_until_they_are_removed() {
    let fs = SimFs::default();
    let wal = open(&fs);
    (0..300).for_each(|index| append(&wal, index).unwrap());
    assert!(!wal.has_purged_segments());
    let before = fs.used();
    wal.purge(290, Bytes::from_static(b"mark"));
    while wal.has_purged_segments() {
        std::thread::yield_now();
    }
    assert!(fs.used() < before / 2);
}

#[test]
fn missing_log_is_not_recreated() {
    let fs = SimFs::default();
    let again = WalOptions {
        must_exist: true,
        ..options()
    };
    let reopen = |options| Wal::open(Arc::new(fs.clone()), &dir(), options);
    let gone = |result| matches!(result, Err(WalError::Corrupt(what)) if what.contains("segments are gone"));
    assert!(gone(reopen(again.clone())));
    open(&fs).close().unwrap();
    reopen(again).unwrap().close().unwrap();
    let segments = fs.list(&dir()).unwrap();
    for name in segments.iter().filter(|name| name.ends_with(".wal")) {
        fs.remove(&dir().join(name)).unwrap();
    }
    assert!(
        gone(reopen(options())),
        "the clean-shutdown marker proves that a log existed"
    );
}

#[test]
fn committed_log_id_is_written_after_its_entries() {
    let mut index = Index::new(&Sizes::SMALL);
    let append = index.push(1, Bytes::from_static(b"entry"));
    let marker = Bytes::from_static(b"1 is committed");
    index.unsaved_committed = Some((marker.clone(), append));
    assert_eq!(index.take_committed(append - 1), None);
    assert_eq!(index.take_committed(append), Some(marker));
    assert_eq!(
        index.take_committed(append),
        None,
        "the committed log id is written once"
    );
}

#[test]
fn newest_segments_fit_into_the_limit() {
    let mut index = Index::new(&Sizes::SMALL);
    for entry in 1..=30 {
        index.push(entry, Bytes::new());
    }
    for segment in 1..=3 {
        index.extents.insert(
            segment,
            super::index::Extent {
                end: 100,
                last_index: 10 * segment,
            },
        );
    }
    let found = [99, 100, 299, 300].map(|limit| index.newest_segments(limit));
    assert_eq!(found, [(31, 0), (21, 100), (11, 200), (1, 300)]);
}
