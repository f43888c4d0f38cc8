//! Corrupts the value files, snapshots and log of a simulated member, and checks the files on its disk.

use std::path::PathBuf;

use pontoon_proto::pb::mvccpb::KeyValue;
use pontoon_store::storage::fs::Fs;
use prost::Message;
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;

use super::member::Member;
use crate::journal::{Event, Record};
use crate::raft::Role;
use crate::raft::replica::Replica;

/// The size of the two length fields at the start of a value file record.
const RECORD_HEADER_LEN: usize = 8;

impl Member {
    /// The member's non-empty state and snapshot files, with their lengths.
    fn data_files(&self, extensions: &[&str]) -> Vec<(PathBuf, usize)> {
        let is_wanted = |path: &PathBuf| {
            extensions
                .iter()
                .any(|wanted| path.extension().is_some_and(|actual| actual == *wanted))
        };
        let with_length = |path: PathBuf| {
            let length = self.disk.open(&path).ok()?.length().ok()?;
            (length >= RECORD_HEADER_LEN as u64).then_some((path, length as usize))
        };
        let files = self.disk.files_below(&self.path("")).into_iter();
        files.filter(is_wanted).filter_map(with_length).collect()
    }

    /// Flips a random bit of a value file or the snapshot. Returns its location.
    pub fn damage_data(&self, rng: &mut StdRng) -> Option<String> {
        let files = self.data_files(&["values", "snapshot"]);
        let (path, length) = files.choose(rng)?;
        let offset = rng.random_range(0..*length);
        self.disk.flip_bit_at(path, offset, rng.random_range(0..8));
        Some(format!("{} at {offset}", path.display()))
    }

    /// Flips a random bit of the key-value pair of a version, wherever the value files have it. Returns the
    /// number of places.
    pub fn damage_version(&self, pair: &KeyValue, rng: &mut StdRng) -> usize {
        let needle = pair.encode_to_vec();
        let offset = rng.random_range(0..needle.len());
        let mut count = 0;
        for (path, _) in self.data_files(&["values"]) {
            // A file with two links is damaged once, as the second search finds nothing.
            let bytes = self
                .disk
                .disk()
                .of(&path)
                .map(|bytes| bytes.to_vec())
                .unwrap_or_default();
            if let Some(at) = bytes.windows(needle.len()).rposition(|window| window == needle) {
                self.disk.flip_bit_at(&path, at + offset, rng.random_range(0..8));
                count += 1;
            }
        }
        count
    }

    /// Flips a bit of every occurrence of `needle` in the files whose paths contain `part`. Returns the count.
    pub fn damage_text(&self, part: &str, needle: &[u8]) -> usize {
        let mut count = 0;
        let files = self.disk.files_below(&self.path("")).into_iter();
        for path in files.filter(|path| path.to_string_lossy().contains(part)) {
            let bytes = self.disk.disk().of(&path).cloned().unwrap_or_default();
            for at in (0..bytes.len()).filter(|at| bytes[*at..].starts_with(needle)) {
                self.disk.flip_bit_at(&path, at + needle.len() / 2, 0);
                count += 1;
            }
        }
        count
    }

    /// Zeroes the last segment of the log from `needle` to its end.
    pub fn zero_log_from(&self, needle: &[u8]) {
        let (path, length) = self.data_files(&["wal"]).into_iter().max().expect("a segment");
        let bytes = self.disk.disk().of(&path).cloned().unwrap_or_default();
        let at = bytes.windows(needle.len()).position(|window| window == needle);
        let at = at.expect("the last segment contains the text");
        let file = self.disk.open(&path).unwrap();
        file.write_at(at as u64, &vec![0; length - at]).unwrap();
        file.sync_data().unwrap();
    }

    /// Flips a random bit of a segment that the snapshot covers. Returns its location.
    pub fn damage_covered_log(&self, rng: &mut StdRng) -> Option<String> {
        let number = *self.replica()?.scrubber().log().covered_segments().choose(rng)?;
        let path = self.path(&format!("wal/{number:016x}.wal"));
        let offset = rng.random_range(0..self.disk.open(&path).ok()?.length().ok()? as usize);
        self.disk.flip_bit_at(&path, offset, rng.random_range(0..8));
        Some(format!("{} at {offset}", path.display()))
    }

    /// Flips a bit in the first record header of each value file. No value is damaged.
    pub fn damage_garbage(&self, rng: &mut StdRng) {
        for (path, _) in self.data_files(&["values"]) {
            let offset = rng.random_range(0..RECORD_HEADER_LEN);
            self.disk.flip_bit_at(&path, offset, rng.random_range(0..8));
        }
    }

    /// Checks that the disk holds one state and one snapshot, both intact, and nothing else.
    pub fn check_files(&self) -> Result<(), String> {
        let name = self.name();
        let replica = self.replica().ok_or(format!("{name} is not running"))?;
        let states = self.disk.list_dirs(&self.path("state")).unwrap_or_default();
        if states.len() != 1 {
            return Err(format!(
                "{name} should have one state directory, but has {states:?}"
            ));
        }
        let damaged = |error: &dyn std::fmt::Display| format!("{name} has not repaired its damage: {error}");
        replica
            .reader()
            .store()
            .scrub(Default::default(), u64::MAX)
            .map_err(|error| damaged(&error))?;
        if !replica.repair().is_intact() {
            return Err(damaged(&"the repair has not finished"));
        }
        let mut expected = 0;
        if let Some(current) = replica.snapshots().current() {
            let read = current
                .snapshot
                .records()
                .and_then(|mut records| records.try_for_each(|record| record.map(drop)));
            read.map_err(|error| damaged(&error))?;
            expected = 1 + current.snapshot.value_files().len();
        }
        let files = self.disk.list(&self.path("snapshots")).unwrap_or_default();
        if files.len() != expected {
            return Err(format!("{name} has leftover snapshot files: {files:?}"));
        }
        Ok(())
    }
}

/// Checks that a leader still has the entries after a snapshot that it has just sent, unless its log reached
/// its size limit.
pub fn check_log_after_snapshot(replica: &Replica, record: &Record) -> Result<(), String> {
    let Event::SnapshotSent {
        to, upto, why: None, ..
    } = record.event
    else {
        return Ok(());
    };
    let first = replica.view().progress().first;
    let may_have_been_full = replica.wal().bytes_written() > replica.disk().policy().budget.max_log_bytes(0);
    let is_retained_for = replica
        .membership_status()
        .nodes
        .get(&to.0)
        .is_some_and(|node| node.role != Role::ReadReplica);
    if first > upto + 1 && !may_have_been_full && is_retained_for {
        return Err(format!(
            "a snapshot up to entry {upto} arrived, but the sender's log begins at {first}"
        ));
    }
    Ok(())
}
