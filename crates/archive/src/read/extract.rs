//! Builds a backup of any archived revision, from a base and the segments after it.
//!
//! The first pass finds the last version of each key, and the second copies those versions. Only the keys are
//! held in memory, not their values or their history. The result equals a backup that was taken right after a
//! compaction at the target revision.

use std::collections::{BTreeSet, HashMap};
use std::fs::File;

use anyhow::{Context, Result, bail, ensure};
use pontoon_proto::pb::pontoon::client::{Change, Parent, RestoreDetails};
use pontoon_proto::pb::pontoon::command::LeaseRecord;
use pontoon_store::mvcc::{EncodedStamp, Revision, Version};
use pontoon_store::storage::{Pair, keys};
use prost::Message;

use super::output::{Kept, write_database};
use super::users::{self, Users};
use super::{Reader, Target, TimelineReader};
use crate::backup::Backup;
use crate::backup::etcd_members::{self, EtcdMember};
use crate::damage::Damage;
use crate::files::Unreadable;
use crate::fingerprint::revision_of;
use crate::format_time;
use crate::names::{SegmentName, Selector, TimelineId};
use crate::storage::Transient;

pub struct Request<'a> {
    pub target: Target,
    pub cluster: Option<Selector>,
    /// The option that sets `cluster`.
    pub cluster_flag: &'a str,
    /// For `--restore-from`, the text of `--restore-at`, which the restored cluster records.
    pub restore_at: Option<&'a str>,
    /// The local time.
    pub now_ms: i64,
}

pub struct Extracted {
    /// The backup without its checksum, in an unlinked file.
    pub database: File,
    pub timeline: TimelineId,
    pub revision: i64,
    /// The time of that revision, if it has a stamp.
    pub time_ms: Option<i64>,
    /// The last time at which the data is known to have been current.
    pub data_ms: i64,
    pub keys: usize,
    pub users: Users,
    /// The cluster's members at the time of the base.
    pub members: Vec<EtcdMember>,
    /// The errors of the files that were not needed in the end.
    pub damage: Vec<String>,
    /// Whether a rollback that the archive could not detect may have discarded the revision.
    pub is_unproven: bool,
}

impl Extracted {
    pub fn warnings(&self) -> Vec<String> {
        let users = match self.users {
            Users::Newest => None,
            Users::Outdated => Some(
                "users or roles changed later; restoring this file brings back the old passwords and permissions",
            ),
            Users::PossiblyEarlier => Some(
                "the users and roles may be older than this revision, because some of their changes were not \
                 archived one by one; check them after a restore",
            ),
            Users::PossiblyLater => {
                Some("the users and roles are from a base after this revision; check them after a restore")
            }
        };
        let unproven = self.is_unproven.then_some(
            "this revision precedes a gap, so the archive cannot prove that the cluster was not rolled back in it",
        );
        let damage = self
            .damage
            .iter()
            .map(|damage| format!("{damage}; other files were used instead"));
        damage
            .chain(users.into_iter().chain(unproven).map(String::from))
            .collect()
    }
}

/// The state of the first pass.
struct Scan {
    target: i64,
    /// The position of each live key's last version.
    live: HashMap<Box<[u8]>, Revision>,
    /// The last position that was applied. The first segment can repeat versions of the base.
    position: Revision,
    /// The stamp of the target revision.
    stamp: Option<EncodedStamp>,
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

    fn apply_change(&mut self, change: Change) {
        let revision = revision_of(&change);
        if revision > self.position && revision.main <= self.target {
            // Encoding every stamp would double the time of this pass.
            let stamp = change.stamp.filter(|_| revision.main == self.target);
            self.apply(version_of(Change { stamp, ..change }));
        }
    }
}

impl Reader<'_> {
    /// Builds a backup of the target. If a file turns out to be unusable, it starts over without that file.
    ///
    /// Files that the archiver has found to be damaged are tried too, as they may have been repaired since.
    pub fn extract(self, request: &Request<'_>) -> Result<Extracted> {
        let mut location = self.location.clone();
        let family = location.select(request.cluster, request.cluster_flag)?.family;
        let mut avoided = BTreeSet::new();
        let mut damage: Vec<String> = Vec::new();
        loop {
            location.set_damaged(family, &avoided);
            let reader = Reader {
                location: &location,
                ..self
            };
            let mut error = match reader.extract_once(request) {
                Ok(extracted) => return Ok(Extracted { damage, ..extracted }),
                Err(error) => error,
            };
            if unusable_file(&error).is_some_and(|path| avoided.insert(path)) {
                damage.push(format!("{error:#}"));
                continue;
            }
            if let Some(first) = damage
                .into_iter()
                .next()
                .filter(|first| !format!("{error:#}").contains(first))
            {
                error = error.context(first);
            }
            return Err(error.context(format!("cannot restore {}", request.target.describe())));
        }
    }

    fn extract_once(self, request: &Request<'_>) -> Result<Extracted> {
        if let Target::Time(time_ms) = request.target {
            let now = format_time(request.now_ms);
            ensure!(
                time_ms <= request.now_ms,
                "that time is in the future: it is now {now}; check the date and the time zone"
            );
        }
        let head = self.location.select(request.cluster, request.cluster_flag)?;
        let timeline = self.timeline_for(head, request.cluster.is_some(), request.target)?;
        let is_by_number = matches!(request.target, Target::Revision(_));
        Ok(Extracted {
            is_unproven: is_by_number && self.is_unproven_ancestor(head, timeline),
            ..self.of(timeline)?.extract(request)?
        })
    }
}

/// The path of the file that caused an error, unless the whole bucket is unavailable.
fn unusable_file(error: &anyhow::Error) -> Option<String> {
    let unreadable = error
        .downcast_ref::<Unreadable>()
        .filter(|_| !error.is::<Transient>());
    let damaged = error
        .downcast_ref::<Damage>()
        .map(|damage| damage.path().to_string());
    damaged.or(unreadable.map(|file| file.0.clone()))
}

impl TimelineReader<'_> {
    /// Fails if the newest changes are missing or may be, as only the operator may accept their loss.
    fn check_end(&self, request: &Request<'_>) -> Result<()> {
        let problem = if let Some(marked) = self.timeline.missing_end() {
            format!(
                "the newest changes, up to revision {}, are missing: put back {} and the files before it",
                marked.last,
                marked.path(self.timeline.id)
            )
        } else if let Some(damage) = self.timeline.damaged_mark() {
            format!(
                "the newest changes may be missing, because the record of the archive's end is unreadable ({damage}): put back that file"
            )
        } else {
            return Ok(());
        };
        let alternative = self.coverage.periods().pop().map(|period| {
            let option = match request.restore_at {
                Some(_) => format!("--restore-at {}", format_time(period.last_time_ms)),
                None => format!("--rev {}", period.last),
            };
            format!(", or accept their loss with {option}")
        });
        bail!("{problem}{}", alternative.unwrap_or_default())
    }

    fn extract(&self, request: &Request<'_>) -> Result<Extracted> {
        if request.target == Target::Latest {
            self.check_end(request)?;
        }
        let (revision, span) = self.resolve(request.target, request.now_ms)?;
        let name = span.base;
        let (base, _) = self.open_base(name)?;
        let damaged = |error| self.damaged(name, error);
        let mut scan = scan_base(&base, revision).map_err(damaged)?;
        let records = base.unversioned_records().map_err(damaged)?;
        let lease_ttls = lease_ttls(&records)?;
        scan.position = Revision::end_of(name.revision);
        let segments = self
            .coverage
            .segments_of(span)
            .take_while(|it| it.first <= revision);
        let segments: Vec<SegmentName> = segments
            .filter(|it| it.has_revisions() && name.revision < revision)
            .collect();
        for segment in self.segments("scanning changes", segments.clone()) {
            segment?.for_each_change(|change| scan.apply_change(change))?;
        }

        let stamp = scan.stamp.map(|stamp| stamp.decode()).transpose()?;
        let time_ms = stamp.map(|stamp| stamp.time_ms);
        let mut until_ms = i64::MAX;
        if let Target::Time(requested) = request.target {
            self.check_time(requested, revision, time_ms)?;
            until_ms = requested;
        }
        let (auth, users) = self.users_at(span, users::from_records(&records)?, revision, until_ms)?;
        let mut live: Vec<Revision> = scan.live.into_values().collect();
        live.sort_unstable();

        // Deletions at the target revision are kept, as they are by a compaction.
        let mut remaining = live.iter().peekable();
        let mut is_kept = move |at: Revision| remaining.next_if_eq(&&at).is_some() || at.main == revision;
        let from_base = base.versions()?.map(|version| {
            let version = version.map_err(damaged)?;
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
        let id = self.timeline.id;
        let data_ms = match request.target {
            Target::Latest => self.timeline.complete_ms().max(name.time_ms),
            Target::Revision(_) => time_ms.unwrap_or(name.time_ms),
            Target::Time(requested) => requested,
        };
        let is_requested = request.target != Target::Latest;
        let of_base = base.source(name.revision).map_err(damaged)?.unwrap_or_default();
        // The first base may be older than the members' record of its own location.
        let mut locations = BTreeSet::from_iter(of_base.archive_locations);
        locations.extend(self.reader.archive.name.clone());
        let source = Parent {
            archive_locations: locations.into_iter().collect(),
            cluster_id: id.cluster.0,
            timeline: id.number,
            revision,
            restore_at: request.restore_at.unwrap_or_default().to_string(),
            details: Some(RestoreDetails {
                data_ms,
                is_requested,
                expects_newest: request.restore_at.is_some() && !is_requested && request.cluster.is_none(),
                ..RestoreDetails::default()
            }),
            ..Parent::default()
        };
        Ok(Extracted {
            database: write_database(self.reader.scratch, source, &users::to_records(&auth), versions)?,
            timeline: id,
            revision,
            time_ms,
            data_ms,
            keys: live.len(),
            users,
            members: etcd_members::listed_in(&base)
                .map_err(damaged)?
                .into_values()
                .collect(),
            damage: Vec::new(),
            is_unproven: false,
        })
    }

    /// Returns the versions in these segments that are newer than a revision.
    fn versions_of(&self, names: Vec<SegmentName>, after: i64) -> impl Iterator<Item = Result<Kept>> {
        let segments = self.segments("writing the backup", names);
        let batches = segments.flat_map(|segment| flatten(segment.map(|segment| segment.batches())));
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

/// Starts the first pass.
fn scan_base(base: &Backup, target: i64) -> std::io::Result<Scan> {
    let mut scan = Scan {
        target,
        live: HashMap::new(),
        position: Revision::default(),
        stamp: None,
    };
    for version in base.versions()? {
        let version = version?;
        if version.revision.main > target {
            break;
        }
        scan.apply(version);
    }
    Ok(scan)
}

fn lease_ttls(records: &[Pair]) -> Result<HashMap<i64, i64>> {
    let leases = records.iter().filter(|(key, _)| keys::leases().contains(key));
    let ttl = |(key, value): &Pair| {
        let id = keys::parse_lease(key).context("a lease has an invalid key")?;
        Ok((id, LeaseRecord::decode(value.clone())?.ttl))
    };
    leases.map(ttl).collect()
}

fn version_of(change: Change) -> Version {
    Version {
        revision: revision_of(&change),
        tombstone: change.deleted,
        kv: change.kv.unwrap_or_default(),
        stamp: change.stamp.as_ref().map(EncodedStamp::new),
    }
}
