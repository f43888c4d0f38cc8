//! Finds the keys that a revert affects, and gathers the facts that the [`policy`] needs about each.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap, VecDeque};
use std::path::PathBuf;

use bytes::Bytes;
use pontoon_client::Client;
use pontoon_proto::pb::etcdserverpb::LeaseTimeToLiveRequest;

use super::changes;
use super::policy::{self, Action, Facts, Leases, Reason};
use super::selection::{Trace, selected_keys};
use crate::commands::history::differences::{Difference, Differences};
use crate::commands::history::key_span;
use crate::commands::history::pairs::Pairs;
use crate::commands::{KeyRange, LocalData};
use crate::terminal::error::CommandError;

/// Steps are planned in groups, which end when they reach one of these sizes.
const GROUP_STEPS: usize = 500;
const GROUP_BYTES: usize = 4 << 20;

/// The options that determine a plan.
pub struct Scope {
    pub range: KeyRange,
    pub target: Target,
    pub keep_after: Option<i64>,
    pub author: Option<String>,
    pub leases: Leases,
}

/// The state to restore.
pub enum Target {
    Revision(i64),
    Backup(PathBuf),
}

/// The revisions that determine a plan.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Revisions {
    pub target: i64,
    /// The revision at which the current state is read.
    pub now: i64,
    /// Changes after this revision are kept. Equal to `now`, unless `--keep-after` is given.
    pub keep_after: i64,
}

pub struct Step {
    pub action: Action,
    pub difference: Difference,
}

/// The state that a plan changes.
pub struct Current {
    /// 0 for the newest revision.
    pub revision: i64,
    /// The cluster that the endpoints must belong to.
    pub cluster_id: Option<u64>,
}

/// The steps of a revert, in key order.
pub struct Plan<'a> {
    client: &'a Client,
    differences: Differences<'a>,
    /// The state at `--keep-after`, if there have been writes since.
    reviewed: Option<Pairs<'a>>,
    /// With `--author`, the keys that remain to be planned.
    selected: Option<BTreeMap<Bytes, Trace>>,
    group: VecDeque<Step>,
    leases: Leases,
    /// Whether the leases of the current group have ended.
    ended_leases: HashMap<i64, bool>,
}

impl<'a> Plan<'a> {
    pub async fn new(
        client: &'a Client,
        local_data: &impl LocalData,
        scope: &Scope,
        current: Current,
    ) -> Result<Plan<'a>, CommandError> {
        let range = &scope.range;
        let then = match &scope.target {
            Target::Revision(revision) => Pairs::at(client, range, *revision).await,
            Target::Backup(file) => Ok(Pairs::of_backup(local_data.backup_pairs(file, range)?)),
        };
        let now = Pairs::at(client, range, current.revision).await?;
        if let Some((expected, found)) = current.cluster_id.zip(now.cluster_id())
            && expected != found
        {
            return Err(CommandError::other(format!(
                "the plan is for cluster {expected:x}, but the endpoints belong to cluster {found:x}, so nothing \
                 was written: set --endpoints"
            )));
        }
        // Another cluster may lack that revision, which would be a misleading error.
        let then = then?;
        let reviewed = match scope.keep_after.filter(|revision| *revision != now.revision()) {
            Some(revision) => Some(Pairs::at(client, range, revision).await.map_err(|mut error| {
                error.message = format!(
                    "cannot read the keys at --keep-after {revision}: {}\n\
                     To review a new plan, omit --keep-after and --yes.",
                    error.message
                );
                error
            })?),
            None => None,
        };
        let last = scope.keep_after.unwrap_or(now.revision());
        let selected = match &scope.author {
            Some(author) => Some(selected_keys(client, range, author, then.revision(), last).await?),
            None => None,
        };
        Ok(Plan {
            client,
            differences: Differences { then, now },
            reviewed,
            selected,
            group: VecDeque::new(),
            leases: scope.leases,
            ended_leases: HashMap::new(),
        })
    }

    pub fn cluster_id(&self) -> u64 {
        self.differences.now.cluster_id().unwrap_or_default()
    }

    /// The IDs of the target's cluster and of the live one, if they differ.
    pub fn differing_clusters(&self) -> Option<(u64, u64)> {
        let Differences { then, now } = &self.differences;
        then.cluster_id()
            .zip(now.cluster_id())
            .filter(|(then, now)| then != now)
    }

    pub fn revisions(&self) -> Revisions {
        let now = self.differences.now.revision();
        Revisions {
            target: self.differences.then.revision(),
            now,
            keep_after: self.reviewed.as_ref().map_or(now, Pairs::revision),
        }
    }

    pub async fn next(&mut self) -> Result<Option<Step>, CommandError> {
        if self.group.is_empty() {
            self.plan_group().await?;
        }
        Ok(self.group.pop_front())
    }

    async fn plan_group(&mut self) -> Result<(), CommandError> {
        self.ended_leases.clear();
        let mut bytes = 0;
        while self.group.len() < GROUP_STEPS
            && bytes < GROUP_BYTES
            && let Some((difference, trace)) = self.next_difference().await?
        {
            let pairs = difference.then.iter().chain(&difference.now);
            bytes += pairs.map(|pair| pair.key.len() + pair.value.len()).sum::<usize>();
            let facts = Facts {
                has_changed: self.has_changed(&difference).await?,
                is_overwritten: trace.is_overwritten,
                is_by_author: self.selected.is_some(),
                has_lease_ended: self.has_lease_ended(&difference).await?,
            };
            let action = policy::decide(&difference, facts, self.leases);
            self.group.push_back(Step { action, difference });
        }
        if self.reviewed.is_some() {
            self.skip_keys_deleted_again().await?;
        }
        Ok(())
    }

    async fn next_difference(&mut self) -> Result<Option<(Difference, Trace)>, CommandError> {
        let Some(selected) = &mut self.selected else {
            let next = self.differences.next().await?;
            return Ok(next.map(|difference| (difference, Trace::default())));
        };
        while let Some((key, trace)) = selected.pop_first() {
            let then = match trace.base_revision {
                Some(revision) => {
                    let mut base = Pairs::at(self.client, &key_span(&key, &key), revision).await?;
                    base.take(&key).await?
                }
                None => self.differences.then.take(&key).await?,
            };
            let now = self.differences.now.take(&key).await?;
            if let Some(difference) = Difference::between(key, then, now) {
                return Ok(Some((difference, trace)));
            }
        }
        Ok(None)
    }

    async fn has_changed(&mut self, difference: &Difference) -> Result<bool, CommandError> {
        let Some(reviewed) = &mut self.reviewed else {
            return Ok(false);
        };
        let before = reviewed.take(&difference.key).await?;
        Ok(before.map(|pair| pair.mod_revision) != difference.now.as_ref().map(|pair| pair.mod_revision))
    }

    async fn has_lease_ended(&mut self, difference: &Difference) -> Result<bool, CommandError> {
        let id = difference.then.as_ref().map_or(0, |pair| pair.lease);
        if id == 0 {
            return Ok(false);
        }
        Ok(match self.ended_leases.entry(id) {
            Entry::Occupied(known) => *known.get(),
            Entry::Vacant(unknown) => {
                let request = LeaseTimeToLiveRequest { id, keys: false };
                *unknown.insert(self.client.lease_time_to_live(request).await?.ttl < 0)
            }
        })
    }

    /// A key that an interrupted run restored, and that a client then deleted, is absent at both revisions.
    async fn skip_keys_deleted_again(&mut self) -> Result<(), CommandError> {
        let Revisions { keep_after, now, .. } = self.revisions();
        let created = self.group.iter().filter(|step| step.action == Action::Create);
        let keys = created.map(|step| step.difference.key.clone()).collect();
        let changed = changes::changed_among(self.client, keys, keep_after + 1..now + 1).await?;
        for step in &mut self.group {
            if changed.contains(&step.difference.key) {
                step.action = Action::Skip(Reason::Changed);
            }
        }
        Ok(())
    }
}
