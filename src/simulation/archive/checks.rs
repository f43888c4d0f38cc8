//! Compares what the archive claims and restores with the states that the cluster has held.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use anyhow::Result;
use pontoon_archive::Archive;
use pontoon_archive::backup::Backup;
use pontoon_archive::coverage::Coverage;
use pontoon_archive::location::Location;
use pontoon_archive::names::Selector;
use pontoon_archive::names::TimelineId;
use pontoon_archive::read::checkpoint::Checkpoint;
use pontoon_archive::read::verify::Kind;
use pontoon_archive::read::{Reader, Request, Target, Users};
use pontoon_proto::pb::mvccpb::KeyValue;
use pontoon_store::storage::keys;
use rand::RngExt;
use rand::rngs::StdRng;

use super::bucket::Bucket;
use super::store::Held;

/// The archive and the truth at one moment.
pub struct Frozen {
    archive: Archive,
    pub location: Location,
    /// The live history is last.
    histories: Vec<Vec<Held>>,
    /// The cluster's clock.
    now_ms: i64,
    /// Whether a clock has jumped.
    has_jumped: bool,
}

pub struct Restored {
    pub backup: Backup,
    pub timeline: TimelineId,
    pub revision: i64,
    pairs: Vec<KeyValue>,
    /// Unless the extraction warned that they may be from another revision.
    roles: Option<BTreeSet<String>>,
}

impl Restored {
    fn equals(&self, held: &Held, with_roles: bool) -> bool {
        let has_roles = !with_roles || self.roles.as_ref().is_none_or(|roles| *roles == held.roles);
        held.revision == self.revision && held.pairs == self.pairs && has_roles
    }
}

pub fn pin(timeline: TimelineId) -> Option<Selector> {
    Some(Selector::new(timeline.cluster.0, Some(timeline.number)))
}

impl Frozen {
    pub async fn new(bucket: Bucket, histories: Vec<Vec<Held>>, now_ms: i64, has_jumped: bool) -> Frozen {
        let archive = Archive::unencrypted(Arc::new(bucket));
        Frozen {
            location: Location::load(&archive).await.unwrap(),
            archive,
            histories,
            now_ms,
            has_jumped,
        }
    }

    fn live(&self) -> &[Held] {
        self.histories.last().unwrap()
    }

    fn read<T>(&self, work: impl FnOnce(Reader<'_>) -> T) -> T {
        let memory = Path::new("/dev/shm");
        let temporary = std::env::temp_dir();
        work(Reader {
            archive: &self.archive,
            location: &self.location,
            progress: &|_, _, _| {},
            scratch: if memory.is_dir() { memory } else { &temporary },
        })
    }

    /// Panics if the extraction succeeds with anything but a state that the cluster held at the target.
    pub fn extract(&self, cluster: Option<Selector>, target: Target) -> Result<Restored> {
        let request = Request {
            target,
            cluster,
            cluster_flag: "--cluster",
            restore_at: None,
            now_ms: self.now_ms,
        };
        let extracted = self.read(|reader| reader.extract(&request))?;
        let backup = Backup::from_file(extracted.database, true).unwrap();
        let mut pairs = BTreeMap::new();
        for version in backup.versions().unwrap().map(Result::unwrap) {
            pairs.insert(version.kv.key.clone(), (!version.tombstone).then_some(version.kv));
        }
        let records = backup.unversioned_records().unwrap();
        let roles = records.iter().filter(|(key, _)| keys::roles().contains(key));
        let roles = roles.map(|(key, _)| String::from_utf8_lossy(&key[1..]).into_owned());
        let restored = Restored {
            timeline: extracted.timeline,
            revision: extracted.revision,
            pairs: pairs.into_values().flatten().collect(),
            roles: matches!(extracted.users, Users::Newest | Users::Outdated).then(|| roles.collect()),
            backup,
        };
        let was_held = self.histories.iter().any(|history| match target {
            Target::Time(time_ms) => history.windows(2).any(|pair| {
                let is_current = (pair[0].time_ms..=pair[1].time_ms).contains(&time_ms);
                is_current && restored.equals(&pair[0], !self.has_jumped)
            }),
            _ => history.iter().any(|held| restored.equals(held, true)),
        });
        let Restored {
            timeline,
            revision,
            roles,
            ..
        } = &restored;
        assert!(
            was_held,
            "{target:?} restored a wrong state: revision {revision} of {timeline}, {roles:?}"
        );
        assert!(!matches!(target, Target::Revision(wanted) if wanted != *revision));
        Ok(restored)
    }

    pub fn random_target(&self, rng: &mut StdRng) -> Target {
        let history = &self.histories[rng.random_range(0..self.histories.len())];
        let held = &history[rng.random_range(0..history.len())];
        match rng.random_range(0..5) {
            0 => Target::Latest,
            1 | 2 => Target::Revision(held.revision),
            _ => Target::Time(held.time_ms + [0, 1, 700, 9000][rng.random_range(0..4)]),
        }
    }

    /// Extracts revisions that `status` lists as restorable.
    pub fn check_claims(&self, rng: &mut StdRng, has_unseen_damage: bool) {
        for timeline in &self.location.timelines {
            for period in Coverage::of(timeline).periods() {
                let inner = rng.random_range(period.first..=period.last);
                let revision = [period.first, inner, period.last][rng.random_range(0..3)];
                if let Err(error) = self.extract(pin(timeline.id), Target::Revision(revision)) {
                    assert!(
                        has_unseen_damage,
                        "revision {revision} of {} is listed: {error:#}",
                        timeline.id
                    );
                }
            }
        }
    }

    /// Checks an archive that has had time to catch up. With `has_tree`, no origin is lost.
    pub fn check_current(&self, rng: &mut StdRng, cluster: u64, has_tree: bool) {
        let head = self
            .location
            .timelines
            .iter()
            .rfind(|it| it.id.cluster.0 == cluster);
        let selector = pin(head.unwrap().id);
        let selector = selector.filter(|_| !has_tree || self.has_jumped);
        let newest = self.extract(selector, Target::Latest).unwrap();
        assert!(newest.roles.is_some() && newest.equals(self.live().last().unwrap(), true));
        let period = *Coverage::of(self.location.get(newest.timeline).unwrap())
            .periods()
            .last()
            .unwrap();
        let revision = rng.random_range(period.first..=period.last);
        let restored = self.extract(selector, Target::Revision(revision)).unwrap();
        assert!(
            self.live().iter().any(|held| restored.equals(held, true)),
            "{revision} is of another history"
        );
        if !self.has_jumped && newest.revision > 1 {
            let recent = self.extract(selector, Target::Time(self.now_ms - 5000)).unwrap();
            assert_eq!(recent.revision, newest.revision);
        }
    }

    /// Checks that an archive that nothing has damaged raises no alarm, and returns its next checkpoint.
    pub fn check_verification(&self, previous: Option<&Checkpoint>) -> Checkpoint {
        let verify = |timeline| self.read(|reader| reader.verify(timeline).unwrap());
        let verified = Vec::from_iter(self.location.timelines.iter().map(verify));
        let mut problems = Vec::from_iter(verified.iter().flat_map(|verified| verified.problems.clone()));
        problems.extend(
            previous
                .iter()
                .flat_map(|it| it.check(&self.location, &verified, self.now_ms)),
        );
        problems.retain(|problem| problem.kind != Kind::Gap);
        assert!(problems.is_empty(), "{problems:#?}");
        Checkpoint::of(&self.location, &verified, self.now_ms, previous)
    }
}
