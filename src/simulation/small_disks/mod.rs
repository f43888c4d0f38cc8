//! Runs in which clients fill the disks, and an operator then follows the manual's remedy.
//!
//! Besides the usual checks, these must hold:
//!
//! * No write of a member hits a full disk, not even during a restart.
//! * A write that was refused with `database space exceeded` was not applied.
//! * After a delete and a compaction, the members' own steps restore writes.
//!
//! To keep runs cheap, every size is [`SCALE`] times smaller than on a real volume of 128 MiB.

pub mod plan;
pub mod writers;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use pontoon_client::{Client, ClientError};
use pontoon_proto::error::Error;
use pontoon_proto::pb::etcdserverpb::{CompactionRequest, DeleteRangeRequest};
use pontoon_store::storage::fs::Fs;

use self::plan::Round;
use self::writers::Load;
use super::member::Member;
use super::support::rpc::put_request;
use super::world::{Action, RECOVERY_LIMIT, World};

pub const SCALE: usize = 64;
pub const SEGMENT_BYTES: u64 = (1 << 20) / SCALE as u64;
/// Longer than the server's timeouts, so that the server ends each request.
const TIMEOUT: Duration = Duration::from_secs(20);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

impl World {
    /// Fills the disks, and frees space again.
    pub(super) fn run_round(&mut self, round: &Round) -> Result<(), String> {
        self.fill_disks(round.load)?;
        for planned in &round.faults {
            self.schedule(planned.at, Action::Begin(planned.clone()));
        }
        self.run_for(round.operator_delay)?;
        self.free_space(round.deleted_percent)?;
        self.run_faults()?;
        self.heal_all_faults();
        self.await_writes()
    }

    /// Starts writers, and waits until one gives up for lack of space. The others continue until they do too.
    pub(super) fn fill_disks(&mut self, load: Load) -> Result<(), String> {
        self.record(&format!("started to fill the disks: {load:?}"));
        for member in 0..self.members.len() {
            let client = self.clients.client_of(&[member], TIMEOUT);
            for _ in 0..load.writers {
                let task = self.spawn(self.writers.write_until_full(client.clone(), load));
                self.writers.add(task);
            }
        }
        let (mut revision, mut limit) = (self.ledger.revision(), self.now + RECOVERY_LIMIT);
        while !self.writers.has_filled_disks() {
            if revision != self.ledger.revision() {
                (revision, limit) = (self.ledger.revision(), self.now + RECOVERY_LIMIT);
            } else if self.now > limit {
                return Err(self.with_disk_usage("writes neither succeed nor fail for lack of space"));
            }
            self.step()?;
        }
        self.record(&self.with_disk_usage("the disks are full"));
        Ok(())
    }

    /// The manual's remedy: deletes this share of the writers' keys, and compacts to the current revision.
    pub(super) fn free_space(&mut self, percent: u32) -> Result<(), String> {
        self.writers.stop();
        let (key, range_end) = writers::key_range(percent);
        let delete = DeleteRangeRequest {
            key: key.into(),
            range_end: range_end.into(),
            prev_kv: false,
        };
        let deleted = self.retry("the delete did not succeed", |client| {
            let delete = delete.clone();
            async move { client.delete_range(delete).await }
        })?;
        let revision = deleted.header.unwrap_or_default().revision;
        self.record(&self.with_disk_usage(&format!("deleted {percent}% of the keys")));
        // The ledger must read each revision before it is compacted.
        let limit = self.now + RECOVERY_LIMIT;
        while self.ledger.revision() < revision {
            if self.now > limit {
                return Err(format!("no member has the acknowledged revision {revision}"));
            }
            self.step()?;
        }
        let compaction = CompactionRequest {
            revision,
            physical: true,
        };
        self.retry("the compaction did not succeed", |client| async move {
            match client.compact(compaction).await {
                // An earlier attempt has succeeded.
                Err(error) if error.api_error() == Some(Error::Compacted) => Ok(()),
                result => result.map(drop),
            }
        })?;
        self.record(&self.with_disk_usage("compacted"));
        Ok(())
    }

    pub(super) fn await_writes(&mut self) -> Result<(), String> {
        self.retry("writes did not resume", |client| async move {
            client.put(put_request(b"resumed", &[0; 1000])).await
        })?;
        self.record(&self.with_disk_usage("writes resumed"));
        Ok(())
    }

    /// Waits until every member has caught up.
    pub(super) fn await_lagging_members(&mut self) -> Result<(), String> {
        let (revision, limit) = (self.ledger.revision(), self.now + RECOVERY_LIMIT);
        for number in 0..self.members.len() {
            loop {
                let replica = self.members[number].replica();
                if replica.is_some_and(|replica| replica.reader().revision() >= revision) {
                    break;
                }
                if self.now > limit {
                    return Err(self.with_disk_usage(&format!("m{number} did not catch up")));
                }
                self.step()?;
            }
        }
        Ok(())
    }

    /// Checks that a member has not run out of space, unless a fault has taken that space away.
    pub(super) fn check_disk(&self, number: usize) -> Result<(), String> {
        match self.members[number].disk.overflow() {
            Some(file) if !self.was_disk_shrunk[number] => Err(self.with_disk_usage(&format!(
                "m{number} filled its disk while writing {}",
                file.display()
            ))),
            _ => Ok(()),
        }
    }

    /// Sends a request to each member in turn, until it succeeds.
    fn retry<T, F>(&mut self, failure: &str, request: impl Fn(Arc<Client>) -> F) -> Result<T, String>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, ClientError>> + Send + 'static,
    {
        let limit = self.now + RECOVERY_LIMIT;
        let mut last_error = "no response".to_string();
        for member in (0..self.members.len()).cycle() {
            let mut attempt = self.spawn(request(self.clients.client_of(&[member], TIMEOUT)));
            match self.wait(limit, &mut attempt)? {
                Some(Ok(response)) => return Ok(response),
                Some(Err(error)) => last_error = error.to_string(),
                None => break,
            }
            self.run_for(RETRY_INTERVAL)?;
        }
        Err(self.with_disk_usage(&format!("{failure} within {RECOVERY_LIMIT:?} ({last_error})")))
    }

    fn with_disk_usage(&self, text: &str) -> String {
        let members = Vec::from_iter(self.members.iter().map(disk_usage));
        format!("{text}; in segments, {}", members.join("; "))
    }
}

/// Describes what takes the space of a member's disk.
fn disk_usage(member: &Member) -> String {
    let disk = &member.disk;
    let mut parts = BTreeMap::new();
    for (part, dir) in [
        ("log", "wal"),
        ("values", "state"),
        ("snapshot only", "snapshots"),
    ] {
        let size = |path: &PathBuf| match dir {
            "snapshots" => disk.exclusive_bytes(path),
            _ => disk.open(path)?.length(),
        };
        parts.insert(
            part,
            disk.files_below(&member.path(dir)).iter().flat_map(size).sum(),
        );
    }
    parts.insert(
        "sled and removed files",
        disk.used().saturating_sub(parts.values().sum()),
    );
    parts.insert("free", disk.free_bytes(&member.path("")).unwrap_or(0));
    let describe = |(part, bytes): (&str, u64)| format!("{part} {:.1}", bytes as f64 / SEGMENT_BYTES as f64);
    format!(
        "{}: {}",
        member.name(),
        Vec::from_iter(parts.into_iter().map(describe)).join(", ")
    )
}
