//! Builds a backup of any archived revision, from a base and the segments after it.
//!
//! The first pass finds the last version of each key, and the second copies those versions. Only the keys are
//! held in memory, not their values or their history. The result equals a backup that was taken right after a
//! compaction at the target revision.

use std::collections::HashMap;
use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use pontoon_proto::pb::pontoon::client::{AuthState, Change};
use pontoon_proto::pb::pontoon::command::{AuthStatus, LeaseRecord};
use prost::Message;

use super::output::{Kept, Output};
use super::{Reader, Target};
use crate::archive::format_time;
use crate::archive::names::{BaseName, SegmentName, auth_version};
use crate::archive::segment::{Batch, revision_of};
use crate::backup::Backup;
use crate::mvcc::{EncodedStamp, Revision, Version};
use crate::storage::{Pair, keys};

/// A summary of an extracted backup.
pub struct Extracted {
    pub revision: i64,
    /// The time of that revision, if it has a stamp.
    pub time_ms: Option<i64>,
    pub keys: usize,
    pub bytes: u64,
    /// Whether users or roles were changed after the target.
    pub has_outdated_auth: bool,
}

/// The state of the first pass.
struct Scan {
    target: i64,
    /// The position of each live key's last version.
    live: HashMap<Box<[u8]>, Revision>,
    /// The last position that was applied. Overlapping segments repeat earlier ones.
    position: Revision,
    /// The stamp of the target revision.
    stamp: Option<EncodedStamp>,
    auth_version: u64,
    /// The records of users and roles.
    auth: Vec<Pair>,
}

impl Scan {
    fn apply(&mut self, version: Version) {
        self.position = version.revision;
        let key = &version.kv.key[..];
        if version.tombstone {
            self.live.remove(key);
        } else if let Some(last) = self.live.get_mut(key) {
            *last = version.revision;
        } else {
            self.live.insert(key.into(), version.revision);
        }
        if version.revision.main == self.target {
            self.stamp = version.stamp;
        }
    }

    fn apply_batch(&mut self, batch: Batch, until_ms: i64) {
        let response = batch.response;
        for change in response.changes {
            let revision = revision_of(&change);
            if revision > self.position && revision.main <= self.target {
                // Encoding every stamp would double the time of this pass.
                let stamp = change.stamp.filter(|_| revision.main == self.target);
                self.apply(version_of(Change { stamp, ..change }));
            }
        }
        if let Some(auth) = response
            .auth
            .filter(|_| response.revision <= self.target && batch.received_ms <= until_ms)
        {
            let version = auth_version(auth.revision, auth.enabled);
            if version > self.auth_version {
                self.auth_version = version;
                self.auth = auth_records(&auth);
            }
        }
    }
}

impl Reader<'_> {
    /// Writes the state at `target` to `file`. If this fails, `file` is unchanged.
    pub fn extract(&self, target: Target, file: &Path) -> Result<Extracted> {
        let revision = self.resolve(target)?;
        let until_ms = match target {
            Target::Time(time_ms) => time_ms,
            _ => i64::MAX,
        };
        let output = Output::new(file)?;
        let name = self.base_for(revision, until_ms)?;
        let base = self.open_base(name, output.directory())?;
        let base_path = name.manifest().path(self.catalog.cluster);
        let damaged = || format!("{base_path} is damaged");
        let (mut scan, lease_ttls) = scan_base(&base, revision).with_context(damaged)?;
        scan.position = Revision::end_of(name.revision);
        let segments = self.scan_segments(&mut scan, name, until_ms)?;

        let time_ms = scan
            .stamp
            .map(|stamp| stamp.decode())
            .transpose()?
            .map(|stamp| stamp.time_ms);
        if let Target::Time(requested) = target {
            check_time(requested, revision, time_ms, name)?;
        }
        let mut live: Vec<Revision> = scan.live.into_values().collect();
        live.sort_unstable();

        // Deletions at the target revision are kept, as they are by a compaction.
        let mut remaining = live.iter().peekable();
        let mut position = Revision::default();
        let mut is_kept = move |at: Revision| {
            let is_new = at > position && at.main <= revision;
            position = position.max(at);
            is_new && (remaining.next_if_eq(&&at).is_some() || at.main == revision)
        };
        let from_base = base.versions()?.map(|version| {
            let version = version.with_context(damaged)?;
            let lease_ttl = lease_ttls.get(&version.kv.lease).copied();
            Ok(Kept { version, lease_ttl })
        });
        let is_needed = |segment: &SegmentName| {
            let next = live.get(live.partition_point(|at| at.main < segment.first));
            segment.last >= revision || next.is_some_and(|next| next.main <= segment.last)
        };
        let from_segments = self.versions_of(segments.into_iter().filter(is_needed).collect(), name.revision);
        let versions = from_base.chain(from_segments);
        let versions =
            versions.filter(|kept| kept.as_ref().map_or(true, |kept| is_kept(kept.version.revision)));
        let bytes = output.write(revision, &scan.auth, versions)?;

        let newest_auth = self.catalog.segments.keys().map(|segment| segment.auth).max();
        Ok(Extracted {
            revision,
            time_ms,
            keys: live.len(),
            bytes,
            has_outdated_auth: newest_auth > Some(scan.auth_version),
        })
    }

    /// Selects the newest base from which a covered revision can be reached.
    fn base_for(&self, revision: i64, until_ms: i64) -> Result<BaseName> {
        let periods = self.catalog.periods();
        let period = periods.iter().rfind(|period| period.first <= revision);
        let first = period.map_or(revision, |period| period.first);
        let mut bases = self
            .catalog
            .bases
            .iter()
            .filter(|base| (first..=revision).contains(&base.revision));
        // A base that was taken after the requested time may have later users and roles.
        let base = bases
            .clone()
            .rfind(|base| base.time_ms <= until_ms)
            .or_else(|| bases.next());
        base.copied().context("no base precedes the revision")
    }

    /// Applies the segments after a base, and returns their names.
    fn scan_segments(&self, scan: &mut Scan, base: BaseName, until_ms: i64) -> Result<Vec<SegmentName>> {
        let target = scan.target;
        let base_auth = scan.auth_version;
        let adds_to_base = |segment: &SegmentName| {
            segment.last > base.revision || (segment.last == base.revision && segment.auth > base_auth)
        };
        let mut names: Vec<SegmentName> = self.catalog.segments.keys().copied().collect();
        names.retain(|segment| adds_to_base(segment) && segment.first.min(segment.last) <= target);
        let mut covered = base.revision;
        for segment in self.segments("scanning changes", names.clone()) {
            let segment = segment?;
            // This also finds a lost segment that held only users and roles.
            if let Some(missing) = self.missing_predecessor(&segment).filter(adds_to_base) {
                bail!("{} is missing", self.path(missing));
            }
            ensure!(
                segment.name.first <= covered + 1,
                "the changes after revision {covered} are missing"
            );
            covered = covered.max(segment.name.last);
            self.for_each_batch(segment, |batch| {
                scan.apply_batch(batch, until_ms);
                Ok(())
            })?;
        }
        ensure!(
            covered >= target,
            "the changes after revision {covered} are missing"
        );
        Ok(names)
    }

    /// Returns the versions in these segments that are newer than a revision.
    fn versions_of(&self, names: Vec<SegmentName>, after: i64) -> impl Iterator<Item = Result<Kept>> {
        let segments = self.segments("writing the backup", names);
        let batches = segments.flat_map(|segment| flatten(segment.map(|segment| self.batches(segment))));
        batches.flat_map(move |batch| {
            flatten(batch.map(|batch| {
                let lease_ttls = batch.response.lease_ttls;
                let changes = batch.response.changes.into_iter();
                changes
                    .filter(move |change| revision_of(change).main > after)
                    .map(move |change| {
                        let version = version_of(change);
                        let lease_ttl = lease_ttls.get(&version.kv.lease).copied();
                        Ok(Kept { version, lease_ttl })
                    })
            }))
        })
    }
}

/// Returns the items of an iterator, or the error that prevented it.
fn flatten<T>(items: Result<impl Iterator<Item = Result<T>>>) -> impl Iterator<Item = Result<T>> {
    let (items, error) = match items {
        Ok(items) => (Some(items), None),
        Err(error) => (None, Some(Err(error))),
    };
    items.into_iter().flatten().chain(error)
}

/// Starts the first pass. Also returns the TTLs of the base's leases.
fn scan_base(base: &Backup, target: i64) -> Result<(Scan, HashMap<i64, i64>)> {
    let mut scan = Scan {
        target,
        live: HashMap::new(),
        position: Revision::default(),
        stamp: None,
        // The version of a cluster that has never had a user.
        auth_version: auth_version(1, false),
        auth: Vec::new(),
    };
    for version in base.versions()? {
        scan.apply(version?);
    }
    let mut lease_ttls = HashMap::new();
    for (key, value) in base.unversioned_records()? {
        if keys::leases().contains(&key) {
            let id = keys::parse_lease(&key).context("a lease has an invalid key")?;
            lease_ttls.insert(id, LeaseRecord::decode(value)?.ttl);
            continue;
        }
        if key == keys::auth_status() {
            let status = AuthStatus::decode(value.clone())?;
            scan.auth_version = auth_version(status.revision, status.enabled);
        }
        scan.auth.push((key, value));
    }
    Ok((scan, lease_ttls))
}

/// Checks that the revision was already current at the requested time. That is in doubt if the time precedes
/// a base and no segment leads up to that base.
fn check_time(requested: i64, revision: i64, time_ms: Option<i64>, base: BaseName) -> Result<()> {
    let since = time_ms.or((base.revision == revision).then_some(base.time_ms));
    let since = since.with_context(|| format!("revision {revision} has no time: use --rev"))?;
    ensure!(
        since <= requested,
        "cannot restore the state at {}: that time precedes the archive or is in a gap; the next \
         restorable revision is {revision} ({})",
        format_time(requested),
        format_time(since)
    );
    Ok(())
}

fn version_of(change: Change) -> Version {
    Version {
        revision: revision_of(&change),
        tombstone: change.deleted,
        kv: change.kv.unwrap_or_default(),
        stamp: change.stamp.as_ref().map(EncodedStamp::new),
    }
}

/// Encodes users and roles as the state stores them.
fn auth_records(auth: &AuthState) -> Vec<Pair> {
    let status = AuthStatus {
        enabled: auth.enabled,
        revision: auth.revision,
    };
    let name = |name: &Bytes| String::from_utf8_lossy(name).into_owned();
    let users = auth
        .users
        .iter()
        .map(|user| (keys::user(&name(&user.name)), user.encode_to_vec()));
    let roles = auth
        .roles
        .iter()
        .map(|role| (keys::role(&name(&role.name)), role.encode_to_vec()));
    let records = users
        .chain(roles)
        .chain([(keys::auth_status(), status.encode_to_vec())]);
    let mut records: Vec<Pair> = records.map(|(key, value)| (key, value.into())).collect();
    records.sort();
    records
}
