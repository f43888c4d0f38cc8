//! Decides what a revert does with each key that differs from the target.
//!
//! Two kinds of keys are skipped. Writing a key that had or has a lease could resurrect a released lock, or
//! remove a held one. And a key that changed after `--keep-after` was not in the plan that the user reviewed,
//! so a later or resumed run leaves it alone.
//!
//! With `--with-leases`, a key is restored with its former lease if that lease is still alive, so it still
//! expires with its owner. A key that now has another lease is always skipped.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, VecDeque};
use std::path::PathBuf;

use pontoon_client::Client;
use pontoon_proto::pb::etcdserverpb::LeaseTimeToLiveRequest;
use pontoon_proto::pb::pontoon::client::ListHistoryRequest;

use crate::commands::history::differences::{Difference, Differences};
use crate::commands::history::pairs::Pairs;
use crate::commands::history::search::continue_after;
use crate::commands::history::{is_unimplemented, key_after};
use crate::commands::{KeyRange, LocalData};
use crate::terminal::error::CommandError;

/// Steps are planned in groups, which end when they reach one of these sizes.
const GROUP_STEPS: usize = 500;
const GROUP_BYTES: usize = 4 << 20;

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

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Action {
    Create,
    Update,
    Delete,
    Skip(Reason),
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Reason {
    HasLease,
    HadLease,
    LeaseEnded,
    Changed,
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
    group: VecDeque<Step>,
    with_leases: bool,
    /// Whether the leases of the current group are alive.
    leases: HashMap<i64, bool>,
}

impl<'a> Plan<'a> {
    pub async fn new(
        client: &'a Client,
        local_data: &impl LocalData,
        range: &KeyRange,
        target: &Target,
        current: Current,
        keep_after: Option<i64>,
        with_leases: bool,
    ) -> Result<Plan<'a>, CommandError> {
        let then = match target {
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
        let reviewed = match keep_after.filter(|revision| *revision != now.revision()) {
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
        Ok(Plan {
            client,
            differences: Differences { then, now },
            reviewed,
            group: VecDeque::new(),
            with_leases,
            leases: HashMap::new(),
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
        self.leases.clear();
        let mut bytes = 0;
        while self.group.len() < GROUP_STEPS
            && bytes < GROUP_BYTES
            && let Some(difference) = self.differences.next().await?
        {
            let pairs = difference.then.iter().chain(&difference.now);
            bytes += pairs.map(|pair| pair.key.len() + pair.value.len()).sum::<usize>();
            let action = self.decide(&difference).await?;
            self.group.push_back(Step { action, difference });
        }
        if self.reviewed.is_some() {
            self.skip_keys_deleted_again().await?;
        }
        Ok(())
    }

    async fn decide(&mut self, difference: &Difference) -> Result<Action, CommandError> {
        let mut has_changed = false;
        if let Some(reviewed) = &mut self.reviewed {
            let before = reviewed
                .take(&difference.key)
                .await?
                .map(|pair| pair.mod_revision);
            has_changed = before != difference.now.as_ref().map(|pair| pair.mod_revision);
        }
        let lease_then = difference.then.as_ref().map_or(0, |pair| pair.lease);
        let lease_now = difference.now.as_ref().map_or(0, |pair| pair.lease);
        if let Some(reason) = self.check_leases(lease_then, lease_now).await? {
            return Ok(Action::Skip(reason));
        }
        Ok(match (&difference.then, &difference.now) {
            _ if has_changed => Action::Skip(Reason::Changed),
            (None, _) => Action::Delete,
            (_, None) => Action::Create,
            _ => Action::Update,
        })
    }

    /// Returns the reason to skip a key with these leases, if there is one.
    async fn check_leases(&mut self, then: i64, now: i64) -> Result<Option<Reason>, CommandError> {
        if now != 0 && !(self.with_leases && now == then) {
            return Ok(Some(Reason::HasLease));
        }
        if then == 0 {
            return Ok(None);
        }
        if !self.with_leases {
            return Ok(Some(Reason::HadLease));
        }
        let is_alive = match self.leases.entry(then) {
            Entry::Occupied(known) => *known.get(),
            Entry::Vacant(unknown) => {
                let request = LeaseTimeToLiveRequest {
                    id: then,
                    keys: false,
                };
                *unknown.insert(self.client.lease_time_to_live(request).await?.ttl >= 0)
            }
        };
        Ok((!is_alive).then_some(Reason::LeaseEnded))
    }

    /// A key that an interrupted run restored, and that a client then deleted, is absent at both revisions.
    /// Only the history shows that it changed. On etcd, which has none, the key stays in the plan.
    async fn skip_keys_deleted_again(&mut self) -> Result<(), CommandError> {
        let revisions = self.revisions();
        let mut created = self.group.iter().filter(|step| step.action == Action::Create);
        let Some(first) = created.next() else {
            return Ok(());
        };
        let mut request = ListHistoryRequest {
            key: first.difference.key.clone(),
            range_end: key_after(&created.next_back().unwrap_or(first).difference.key),
            min_revision: revisions.keep_after + 1,
            before_revision: revisions.now + 1,
            keys_only: true,
            ..ListHistoryRequest::default()
        };
        loop {
            let page = match self.client.history(request.clone()).await {
                Err(error) if is_unimplemented(&error) => return Ok(()),
                page => page?,
            };
            for pair in page.changes.iter().filter_map(|change| change.kv.as_ref()) {
                if let Ok(index) = self
                    .group
                    .binary_search_by(|step| step.difference.key.cmp(&pair.key))
                    && self.group[index].action == Action::Create
                {
                    self.group[index].action = Action::Skip(Reason::Changed);
                }
            }
            match page.changes.last() {
                Some(last) if page.more => continue_after(&mut request, last),
                _ => return Ok(()),
            }
        }
    }
}
