//! Finds the keys that a revert affects, and gathers the facts that the [`policy`] needs about each.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::path::PathBuf;

use bytes::Bytes;
use pontoon_client::Client;
use pontoon_proto::pb::etcdserverpb::{LeaseTimeToLiveRequest, LeaseTimeToLiveResponse};

use super::changes;
use super::policy::{self, Action, Facts, Leases, Reason};
use super::selection::{Trace, selected_keys};
use crate::commands::history::differences::{Difference, Differences};
use crate::commands::history::key_span;
use crate::commands::history::pairs::Pairs;
use crate::commands::{KeyRange, LocalData};
use crate::terminal::error::CommandError;
use crate::terminal::time::Time;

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
    /// Whether the most recently seen leases have ended.
    ended_leases: HashMap<i64, bool>,
    /// With `--regrant-leases`, the first to expire of the leases that are alive with a shorter TTL.
    pub short_lease: Option<ShortLease>,
}

pub struct ShortLease {
    pub id: i64,
    pub granted_ttl: i64,
    pub expiry: Time,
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
        let mut plan = Plan {
            client,
            differences: Differences { then, now },
            reviewed,
            selected: None,
            group: VecDeque::new(),
            leases: scope.leases,
            ended_leases: HashMap::new(),
            short_lease: None,
        };
        if let Some(author) = &scope.author {
            plan.selected = Some(selected_keys(client, range, author, plan.revisions()).await?);
        }
        Ok(plan)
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
        let mut bytes = 0;
        while self.group.len() < GROUP_STEPS
            && bytes < GROUP_BYTES
            && let Some((difference, trace)) = self.next_difference().await?
        {
            let pairs = difference.then.iter().chain(&difference.now);
            bytes += pairs.map(|pair| pair.key.len() + pair.value.len()).sum::<usize>();
            let overwritten_at = trace.overwritten_at(self.client, &difference.key).await?;
            let lease = difference.then.as_ref().map_or(0, |pair| pair.lease);
            let facts = Facts {
                has_changed: match self.selected {
                    Some(_) => overwritten_at > Some(self.revisions().keep_after),
                    None => self.has_changed(&difference).await?,
                },
                is_overwritten: overwritten_at.is_some(),
                is_by_author: self.selected.is_some(),
                has_lease_ended: self.has_lease_ended(lease).await?,
            };
            let action = policy::decide(&difference, facts, self.leases);
            self.group.push_back(Step { action, difference });
        }
        if self.reviewed.is_some() && self.selected.is_none() {
            self.skip_keys_deleted_again().await?;
        }
        Ok(())
    }

    async fn next_difference(&mut self) -> Result<Option<(Difference, Trace)>, CommandError> {
        while let Some((key, trace)) = self.next_key().await? {
            let then = match trace.base_revision {
                Some(revision) => {
                    let mut base = Pairs::at(self.client, &key_span(&key, &key), revision).await?;
                    base.take(&key).await?
                }
                None => self.differences.then.take(&key).await?,
            };
            let now = self.differences.now.take(&key).await?;
            // A key that an earlier run restored is not in the plan, but its lease may be too short.
            if let (Leases::Regrant(_), Some(then), Some(now)) = (self.leases, &then, &now)
                && then.mod_revision != now.mod_revision
            {
                self.has_lease_ended(then.lease).await?;
            }
            if let Some(difference) = Difference::between(key, then, now) {
                return Ok(Some((difference, trace)));
            }
        }
        Ok(None)
    }

    async fn next_key(&mut self) -> Result<Option<(Bytes, Trace)>, CommandError> {
        Ok(match &mut self.selected {
            Some(selected) => selected.pop_first(),
            None => self
                .differences
                .next_key()
                .await?
                .map(|key| (key, Trace::default())),
        })
    }

    async fn has_changed(&mut self, difference: &Difference) -> Result<bool, CommandError> {
        let Some(reviewed) = &mut self.reviewed else {
            return Ok(false);
        };
        let before = reviewed.take(&difference.key).await?;
        Ok(before.map(|pair| pair.mod_revision) != difference.now.as_ref().map(|pair| pair.mod_revision))
    }

    /// Also updates `short_lease`.
    async fn has_lease_ended(&mut self, id: i64) -> Result<bool, CommandError> {
        if id == 0 {
            return Ok(false);
        }
        if let Some(has_ended) = self.ended_leases.get(&id) {
            return Ok(*has_ended);
        }
        let request = LeaseTimeToLiveRequest { id, keys: false };
        let LeaseTimeToLiveResponse { ttl, granted_ttl, .. } =
            self.client.lease_time_to_live(request).await?;
        if matches!(self.leases, Leases::Regrant(wanted) if ttl >= 0 && granted_ttl < wanted) {
            let expiry = Time {
                millis: Time::now().millis + ttl * 1000,
            };
            if self
                .short_lease
                .as_ref()
                .is_none_or(|known| expiry < known.expiry)
            {
                self.short_lease = Some(ShortLease {
                    id,
                    granted_ttl,
                    expiry,
                });
            }
        }
        if self.ended_leases.len() == GROUP_STEPS {
            self.ended_leases.clear();
        }
        self.ended_leases.insert(id, ttl < 0);
        Ok(ttl < 0)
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
