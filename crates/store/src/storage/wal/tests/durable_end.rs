//! The end of the log that the `vote` file records.

use std::assert_matches;

use super::*;
use crate::storage::wal::Salvage;
use crate::storage::wal::vote_file::VoteCopy;

fn recorded_index(fs: &SimFs) -> u64 {
    let copy = VoteCopy::read(fs, &dir(), options().log_id).unwrap();
    copy.map_or(0, |copy| copy.end.index)
}

fn await_recorded(fs: &SimFs, index: u64) {
    while recorded_index(fs) != index {
        std::thread::sleep(std::time::Duration::from_millis(5));
    }
}

fn zero_from(disk: &Disk, offset: usize) -> Disk {
    let (file, bytes) = last_segment(disk);
    let mut bytes = bytes.to_vec();
    bytes[offset..].fill(0);
    let mut zeroed = disk.clone();
    zeroed.files.insert(file, Arc::new(bytes));
    zeroed
}

#[test]
fn zeroed_end_is_corruption_exactly_if_it_removes_a_recorded_entry() {
    let fs = SimFs::default();
    let wal = open(&fs);
    (0..5).for_each(|index| append(&wal, index).unwrap());
    await_recorded(&fs, 4);
    let last = wal.shared.lock().slot(4).unwrap().location.unwrap();
    let entries_end = (last.offset + u64::from(last.length)) as usize;
    let disk = fs.disk();

    for offset in 44..entries_end {
        let fs = SimFs::with(zero_from(&disk, offset));
        let before = last_segment(&fs.disk()).1;
        let opened = recovery::open(Arc::new(fs.clone()), &dir(), options());
        assert_matches!(opened.err(), Some(WalError::Corrupt(_)), "offset {offset}");
        assert_eq!(last_segment(&fs.disk()).1, before, "offset {offset}");
        let salvage = Salvage::read(Arc::new(fs), &dir(), options()).unwrap();
        assert!(!salvage.is_end_known, "offset {offset}");
        assert!(salvage.recorded_last_index.is_none_or(|index| index == 4));
    }
    let (index, _) = recover(zero_from(&disk, entries_end)).unwrap();
    assert_eq!(index.state().last, Some(4));
}

#[test]
fn end_is_recorded_while_the_log_is_never_idle() {
    let fs = SimFs::default();
    let one_segment = WalOptions {
        segment_bytes: 1 << 20,
        ..options()
    };
    let wal = Wal::open(Arc::new(fs.clone()), &dir(), one_segment).unwrap();
    for index in (0..).take_while(|_| recorded_index(&fs) == 0) {
        append(&wal, index).unwrap();
        std::thread::sleep(std::time::Duration::from_millis(5));
        assert!(index < 1000, "the end was not recorded");
    }
}

#[test]
fn truncation_and_purge_are_not_mistaken_for_a_lost_end() {
    let fs = SimFs::default();
    let wal = open(&fs);
    (0..5).for_each(|index| append(&wal, index).unwrap());
    await_recorded(&fs, 4);
    wal.truncate_after(Some(1));
    wait_durable(&wal);
    assert_eq!(recover(fs.disk()).unwrap().0.state().last, Some(1));
    wal.purge(9, Bytes::from_static(b"snapshot"));
    wait_durable(&wal);
    assert_eq!(recover(fs.disk()).unwrap().0.state().first, 10);
}
