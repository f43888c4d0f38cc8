//! The states in which a crash can leave a simulated disk.
//!
//! Between two syncs a disk may persist any subset of the writes, in any order, and a write may be torn at
//! sector boundaries. Creations, renames and removals are durable once their directory has been synced, and
//! may become durable earlier.

use std::path::Path;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::disk::{Disk, Op};

/// Unit of atomic writes, in bytes.
const SECTOR: usize = 512;
/// Number of random sector subsets to try for a torn write.
const TORN_CHOICES: u64 = 4;

/// Calls `check` with every disk state that a crash may leave. For a crash after each operation, the states
/// contain everything synced so far, combined with each subset of the last `choices` unsynced operations, or
/// with the last write torn. `check` also receives the last marker. Returns the number of states.
pub fn crash_states(ops: &[Op], from: &Disk, choices: usize, mut check: impl FnMut(Disk, u64)) -> u64 {
    let mut durable = from.clone();
    let mut pending: Vec<Op> = Vec::new();
    let mut count = 0;
    let mut mark = 0;
    for op in ops {
        if let Op::Mark { mark: value } = op {
            mark = *value;
        }
        track(op, &mut durable, &mut pending);
        count += pending_subsets(&durable, &pending, choices, &mut |disk| check(disk, mark));
    }
    count
}

/// Returns the durable state of the disk, and the operations that may or may not be durable.
pub(super) fn durable_and_pending(ops: &[Op], from: &Disk) -> (Disk, Vec<Op>) {
    let mut durable = from.clone();
    let mut pending: Vec<Op> = Vec::new();
    for op in ops {
        track(op, &mut durable, &mut pending);
    }
    (durable, pending)
}

/// Adds an operation to `pending`, or moves the operations that it syncs from there to `durable`.
fn track(op: &Op, durable: &mut Disk, pending: &mut Vec<Op>) {
    match op {
        Op::Mark { .. } => {}
        Op::Sync { file } => apply_synced(durable, pending, |op| is_write_of(op, *file)),
        Op::FailedSync { file } => pending.retain(|op| !is_write_of(op, *file)),
        Op::SyncDir { dir } => apply_synced(durable, pending, |op| is_name_in(op, dir)),
        op => pending.push(op.clone()),
    }
}

fn is_write_of(op: &Op, file: usize) -> bool {
    matches!(op, Op::Write { file: of, .. } if *of == file)
}

fn is_name_in(op: &Op, dir: &Path) -> bool {
    match op {
        Op::Create { path, .. } | Op::Remove { path } => path.parent() == Some(dir),
        Op::Rename { to, .. } => to.parent() == Some(dir),
        _ => false,
    }
}

fn apply_synced(durable: &mut Disk, pending: &mut Vec<Op>, is_synced: impl Fn(&Op) -> bool) {
    pending.retain(|op| {
        let synced = is_synced(op);
        if synced {
            durable.apply(op);
        }
        !synced
    });
}

/// Checks every subset of the last `choices` pending operations, combined with all or none of the earlier
/// ones.
fn pending_subsets(durable: &Disk, pending: &[Op], choices: usize, check: &mut impl FnMut(Disk)) -> u64 {
    let (early, late) = pending.split_at(pending.len().saturating_sub(choices));
    let mut count = 0;
    for with_early in if early.is_empty() {
        vec![true]
    } else {
        vec![true, false]
    } {
        for choice in 0..1_u32 << late.len() {
            let mut disk = durable.clone();
            let early = early.iter().filter(|_| with_early);
            let chosen = late
                .iter()
                .enumerate()
                .filter(|(at, _)| choice & (1 << at) != 0)
                .map(|(_, op)| op);
            early.chain(chosen).for_each(|op| disk.apply(op));
            check(disk);
            count += 1;
        }
    }
    count + torn(durable, pending, check)
}

/// Checks torn versions of the last write: sector-aligned prefixes and suffixes, and random subsets of its
/// sectors.
fn torn(durable: &Disk, pending: &[Op], check: &mut impl FnMut(Disk)) -> u64 {
    let Some((Op::Write { file, offset, data }, before)) = pending.split_last() else {
        return 0;
    };
    let offset = *offset as usize;
    let mut count = 0;
    let mut check_with = |tear: &dyn Fn(&mut Disk)| {
        let mut disk = durable.clone();
        before.iter().for_each(|op| disk.apply(op));
        tear(&mut disk);
        check(disk);
        count += 1;
    };
    let first_cut = SECTOR - offset % SECTOR;
    for cut in (first_cut..data.len()).step_by(SECTOR).take(8) {
        check_with(&|disk| disk.write(*file, offset, &data[..cut]));
        check_with(&|disk| disk.write(*file, offset + cut, &data[cut..]));
    }
    if first_cut < data.len() {
        for seed in 0..TORN_CHOICES {
            check_with(&|disk| some_sectors(disk, *file, offset, data, seed));
        }
    }
    count
}

pub(super) fn some_sectors(disk: &mut Disk, file: usize, offset: usize, data: &[u8], seed: u64) {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut at = 0;
    while at < data.len() {
        let end = (at + SECTOR - (offset + at) % SECTOR).min(data.len());
        if rng.random() {
            disk.write(file, offset + at, &data[at..end]);
        }
        at = end;
    }
}
