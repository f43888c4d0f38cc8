//! Scrubbing and salvage.

use std::assert_matches;
use std::ops::Range;

use super::*;
use crate::storage::wal::record::Record;
use crate::storage::wal::{LogPosition, Part, Replacement, Salvage};

fn salvage(fs: &SimFs) -> Salvage {
    Salvage::read(Arc::new(fs.clone()), &dir(), options()).unwrap()
}

fn entries_of(salvage: &mut Salvage, part: Part) -> BTreeMap<u64, Bytes> {
    let mut entries = BTreeMap::new();
    let insert = |index, entry| {
        entries.insert(index, entry);
        Ok(())
    };
    salvage.part_mut(part).for_each(0, insert).unwrap();
    entries
}

/// Checks that a salvage claims nothing that is false. Returns whether it found the log's end.
fn check_salvage(disk: Disk, model: &Model, damage: &str) -> bool {
    let mut salvage = salvage(&SimFs::with(disk));
    if salvage.is_vote_known {
        assert!(salvage.votes.contains(model.vote.as_ref().unwrap()), "{damage}");
    }
    if salvage.is_end_known {
        let range = salvage.after.range();
        assert_eq!(range.end, model.next(), "{damage}");
        let expected = model.entries.clone().split_off(&range.start);
        assert_eq!(entries_of(&mut salvage, Part::After), expected, "{damage}");
    }
    salvage.is_end_known
}

#[test]
fn salvage_is_correct_after_a_flipped_bit_in_any_byte() {
    let (disk, model) = filled_log(true);
    let (mut tried, mut known) = (0, 0);
    for (name, file) in &disk.names {
        for byte in 0..disk.files[file].len() {
            let damaged = flip(&disk, *file, byte * 8 + byte % 8);
            let damage = format!("byte {byte} of {}", name.display());
            assert!(salvage(&SimFs::with(damaged.clone())).is_vote_known, "{damage}");
            known += usize::from(check_salvage(damaged, &model, &damage));
            tried += 1;
        }
    }
    assert!(known < tried && known > tried * 3 / 4, "{known} of {tried}");
}

#[test]
fn salvage_is_correct_after_lost_sectors_and_files() {
    for seed in 0..500 {
        let mut rng = StdRng::seed_from_u64(seed);
        let fs = SimFs::default();
        let model = closed_log(&fs, &mut rng);
        let mut disk = fs.disk();
        for _ in 0..rng.random_range(1..4) {
            // Without the clean-shutdown marker, damage at the end is a torn write.
            let names = disk.names.keys().filter(|name| !name.ends_with("closed"));
            let names: Vec<PathBuf> = names.cloned().collect();
            let Some(name) = names.get(rng.random_range(0..names.len().max(1))) else {
                break;
            };
            let file = disk.names[name];
            let mut bytes = disk.files[&file].to_vec();
            let from = rng.random_range(0..=bytes.len());
            let to = bytes.len().min(from + 512);
            match rng.random_range(0..4) {
                0 => bytes[from..to].fill(0),
                1 => rng.fill(&mut bytes[from..to]),
                2 => bytes.truncate(from),
                _ => drop(disk.names.remove(name)),
            }
            disk.files.insert(file, Arc::new(bytes));
        }
        check_salvage(disk, &model, &format!("seed {seed}"));
    }
}

fn closed_log(fs: &SimFs, rng: &mut StdRng) -> Model {
    let mut model = Model::default();
    let wal = open(fs);
    for step in 0..20 {
        let op = match step {
            0 => Op::Vote(Bytes::from_static(b"first")),
            _ => random_op(rng, &model),
        };
        run(&wal, &mut model, &op);
    }
    wal.close().unwrap();
    model
}

/// A closed log of the entries `0..100`, with a flipped bit in entry 40.
fn damaged_log() -> SimFs {
    let fs = SimFs::default();
    let wal = open(&fs);
    wal.save_vote(Bytes::from_static(b"vote"), Box::new(|_| {}));
    (0..100).for_each(|index| append(&wal, index).unwrap());
    let location = wal.shared.lock().slot(40).unwrap().location.unwrap();
    wal.close().unwrap();
    let path = &segment_paths(&fs.disk())[location.segment as usize - 1];
    fs.flip_bit_at(path, location.offset as usize + 17, 0);
    fs
}

#[test]
fn salvage_returns_the_entries_on_both_sides_of_the_damage() {
    let salvage = salvage(&damaged_log());
    assert_eq!((salvage.before.range(), salvage.after.range()), (0..40, 41..100));
    assert!(salvage.is_end_known && salvage.is_vote_known);
}

#[test]
fn replacement_survives_every_crash() {
    for snapshot in [60, 99] {
        let replace = |salvage: Salvage| {
            assert!(salvage.is_end_known && salvage.is_vote_known);
            assert!(salvage.after.range().start <= snapshot + 1);
            let new = Replacement {
                purged: Some((snapshot, Bytes::from_static(b"mark"))),
                vote: salvage.votes.first().cloned(),
                entries: Some(Part::After),
                copies: Default::default(),
                keeps_segments: false,
            };
            salvage.replace(new).unwrap();
        };
        let expected = Model {
            vote: Some(Bytes::from_static(b"vote")),
            purged: Some(snapshot),
            entries: (snapshot + 1..100)
                .map(|at| (at, at.to_string().into()))
                .collect(),
        };
        let before = damaged_log().disk();
        let fs = SimFs::with(before.clone());
        fs.record();
        replace(salvage(&fs));
        let count = crash_states(&fs.recorded(), &before, 4, |disk, _| {
            let fs = SimFs::with(disk);
            if recover(fs.disk()).is_err() {
                replace(salvage(&fs));
            }
            assert_eq!(Model::of(&recover(fs.disk()).unwrap().0), expected);
        });
        assert!(count > 20, "only {count} states were tried");
    }
}

#[test]
fn missing_last_segment_is_detected_after_a_crash() {
    let (mut disk, _) = filled_log(false);
    let last = segment_paths(&disk).pop().unwrap();
    disk.names.remove(&last);
    assert_matches!(recover(disk.clone()).err(), Some(WalError::Corrupt(_)));
    let salvage = salvage(&SimFs::with(disk));
    assert!(salvage.is_vote_known && !salvage.is_end_known);
}

/// The disk of a process that was killed as soon as `entry` was acknowledged, and the offsets of that batch.
fn killed_log(earlier_bytes: usize, entry: &[u8]) -> (Disk, Range<usize>) {
    let fs = SimFs::default();
    let wal = open(&fs);
    wal.append(vec![(0, vec![1; earlier_bytes].into())], Box::new(|_| {}));
    wait_durable(&wal);
    let (sender, receiver) = channel();
    let disk = fs.clone();
    let done = Box::new(move |_| sender.send(disk.disk()).unwrap());
    wal.append(vec![(1, Bytes::copy_from_slice(entry))], done);
    let disk = receiver.recv().unwrap();
    let location = wal.shared.lock().slot(1).unwrap().location.unwrap();
    let start = location.offset as usize;
    let sync_len = Record::Sync(LogPosition::default()).len();
    (disk, start - sync_len..start + location.length as usize)
}

fn assert_end_is_lost(disk: Disk, damage: &str) {
    assert_matches!(
        recover(disk.clone()).err(),
        Some(WalError::Corrupt(_)),
        "{damage}"
    );
    let salvage = salvage(&SimFs::with(disk));
    assert!(
        !salvage.is_end_known || salvage.after.range().end == 2,
        "{damage}"
    );
}

#[test]
fn flipped_bit_in_the_last_batch_is_not_a_torn_write() {
    // The first entry moves the batch across the boundary of a sector.
    for earlier_bytes in (200..340).step_by(20) {
        for entry in [&[7; 40][..], b"ends with a zero\0"] {
            let (disk, batch) = killed_log(earlier_bytes, entry);
            let (file, _) = last_segment(&disk);
            for bit in batch.start * 8..batch.end * 8 {
                assert_end_is_lost(flip(&disk, file, bit), &format!("bit {bit} of {batch:?}"));
            }
        }
    }
}

#[test]
fn garbage_in_the_last_batch_is_not_a_torn_write() {
    let (disk, batch) = killed_log(100, &[7; 1000]);
    let (file, intact) = last_segment(&disk);
    for seed in 0..200 {
        let mut rng = StdRng::seed_from_u64(seed);
        let from = rng.random_range(batch.clone());
        let mut bytes = intact.to_vec();
        rng.fill(&mut bytes[from..from + 512]);
        let mut damaged = disk.clone();
        damaged.files.insert(file, Arc::new(bytes));
        assert_end_is_lost(damaged, &format!("seed {seed}"));
    }
}

#[test]
fn scrubber_finds_a_flipped_bit_in_any_durable_byte() {
    let fs = SimFs::default();
    let wal = uncached_log(&fs, 30);
    let end = wal.durable_end();
    for (path, number) in segment_paths(&fs.disk()).iter().zip(1..) {
        let length = if number == end.segment { end.offset } else { 2048 };
        for byte in 0..length as usize {
            fs.flip_bit_at(path, byte, 3);
            assert_matches!(
                wal.verify_segment(number),
                Err(WalError::Corrupt(_)),
                "byte {byte} of segment {number}"
            );
            fs.flip_bit_at(path, byte, 3);
        }
        assert!(wal.verify_segment(number).unwrap() >= length);
    }
}

#[test]
fn scrubber_verifies_a_segment_that_takes_several_reads() {
    const MIB: usize = 1 << 20;
    let options = WalOptions {
        segment_bytes: 6 * MIB as u64,
        ..options()
    };
    // The first read ends at each position around the header of the second entry.
    for first in (MIB - 250..MIB).step_by(5) {
        let fs = SimFs::default();
        let wal = Wal::open(Arc::new(fs.clone()), &dir(), options.clone()).unwrap();
        // The last entry does not fit, so the segment ends with over a MiB of zeros.
        for (index, length) in (0..).zip([first, 3 * MIB / 2, 10, 4 * MIB]) {
            wal.append(vec![(index, vec![7; length].into())], Box::new(|_| {}));
            wait_durable(&wal);
        }
        assert_eq!(wal.verify_segment(1).unwrap(), options.segment_bytes, "{first}");
        if first == MIB - 250 {
            let path = &segment_paths(&fs.disk())[0];
            for byte in (1..=12).map(|half| half * MIB / 2 - 1) {
                fs.flip_bit_at(path, byte, 3);
                assert_matches!(wal.verify_segment(1), Err(WalError::Corrupt(_)), "byte {byte}");
                fs.flip_bit_at(path, byte, 3);
            }
        }
    }
}

#[test]
fn retiring_replaces_a_deleted_segment_and_vote_file() {
    let fs = SimFs::default();
    let wal = uncached_log(&fs, 3);
    wal.save_vote(Bytes::from_static(b"vote"), Box::new(|_| {}));
    wait_durable(&wal);
    for name in fs.list(&dir()).unwrap() {
        fs.remove(&dir().join(name)).unwrap();
    }
    assert_matches!(wal.verify_segment(1), Err(WalError::Corrupt(_)));
    assert_matches!(wal.verify_vote_file(), Err(WalError::Corrupt(_)));
    wal.retire_segment(1);
    append(&wal, 3).unwrap();
    assert_eq!(wal.last_index_up_to(1), Some(2));
    wal.purge(2, Bytes::from_static(b"mark"));
    wal.close().unwrap();
    assert_eq!(wal.last_index_up_to(1), None);
    wal.verify_vote_file().unwrap();
    let state = open(&fs).state();
    assert_eq!((state.first, state.last), (3, Some(3)));
    assert_eq!(state.vote.unwrap(), "vote");
}

#[test]
fn scrubber_does_not_report_a_failed_read_as_corruption() {
    let fs = SimFs::default();
    let wal = uncached_log(&fs, 3);
    fs.set_unreadable(true);
    assert_matches!(wal.verify_segment(1), Err(WalError::Io(_)));
    assert_matches!(wal.verify_vote_file(), Err(WalError::Io(_)));
}
