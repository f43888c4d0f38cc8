//! Finds the keys that a revert or an apply affects, and gathers the facts that the [`policy`] needs about each.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::path::PathBuf;

use bytes::Bytes;
use pontoon_client::Client;
use pontoon_proto::pb::etcdserverpb::{LeaseTimeToLiveRequest, LeaseTimeToLiveResponse};
use pontoon_proto::pb::mvccpb::KeyValue;
use pontoon_proto::pb::pontoon::client::Change;
use pontoon_proto::pb::pontoon::client::stamp::Cause;

use super::bounds::Revisions;
use super::history::{self, Archived, History, Records, key_of, keys_request, revision_of};
use super::policy::{self, Action, Facts, Leases, Reason};
use super::selection::{Matches, Selection};
use super::trace::{Tracer, Traces};
use crate::commands::history::differences::{Difference, Differences};
use crate::commands::history::key_file::{KeyFile, is_drift};
use crate::commands::history::key_span;
use crate::commands::history::pairs::Pairs;
use crate::commands::{KeyRange, LocalData};
use crate::terminal::error::CommandError;
use crate::terminal::format::quote;
use crate::terminal::time::Time;

/// Steps are planned in groups, which end when they reach one of these sizes.
const GROUP_STEPS: usize = 500;
const GROUP_BYTES: usize = 4 << 20;
/// A step names this many of the writers whose changes it discards.
const MAX_WRITERS: usize = 10;

/// The options that determine a plan.
pub struct Scope {
    pub range: KeyRange,
    pub target: Target,
    pub keep_after: Option<i64>,
    pub selection: Selection,
    pub leases: Leases,
    pub records: Records,
    pub is_resumed: bool,
}

/// The state to restore.
pub enum Target {
    Revision(i64),
    Backup(PathBuf),
    Archive(Archived),
    /// The file of `apply`. With `prunes`, the other keys of its prefix are deleted.
    File {
        file: KeyFile,
        prunes: bool,
    },
}

/// The words for a run in its messages.
pub struct Words {
    pub noun: &'static str,
    pub doing: &'static str,
    pub done: &'static str,
}

impl Scope {
    pub fn is_file(&self) -> bool {
        matches!(self.target, Target::File { .. })
    }

    pub fn words(&self) -> Words {
        let (noun, doing, done) = if self.is_file() {
            ("deployment", "Applying", "Applied")
        } else {
            ("revert", "Reverting", "Reverted")
        };
        Words { noun, doing, done }
    }
}

pub struct Step {
    pub action: Action,
    pub difference: Difference,
    /// The writers whose changes the step discards, unless they are the selected ones, or that make it a skip.
    pub writers: BTreeSet<String>,
    /// The last revision at which the state to restore is known to have been current.
    pub current_until: i64,
}

/// The state that a plan changes.
pub struct Current {
    /// 0 for the newest revision.
    pub revision: i64,
    /// The cluster that the endpoints must belong to.
    pub cluster_id: Option<u64>,
}

impl Current {
    pub async fn pairs<'a>(&self, client: &'a Client, range: &KeyRange) -> Result<Pairs<'a>, CommandError> {
        let pairs = Pairs::at(client, range, self.revision).await?;
        match self.cluster_id.zip(pairs.cluster_id()) {
            Some((expected, found)) if expected != found => Err(CommandError::other(format!(
                "the plan is for cluster {expected:x}, but the endpoints belong to cluster {found:x}, so nothing \
                 was written: set --endpoints"
            ))),
            _ => Ok(pairs),
        }
    }
}

/// A key that differs from the state to restore.
struct Candidate {
    difference: Difference,
    conflict: Option<Reason>,
    current_until: i64,
}

/// The steps of a revert, in key order.
pub struct Plan<'a> {
    client: &'a Client,
    scope: &'a Scope,
    history: History<'a>,
    revisions: Revisions,
    differences: Differences<'a>,
    /// Without `traces`, the state at `--keep-after`, if there have been writes since.
    reviewed: Option<Pairs<'a>>,
    /// If the plan follows the history, the keys that remain to be planned.
    traces: Option<Traces>,
    group: VecDeque<Step>,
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
        local_data: &dyn LocalData,
        scope: &'a Scope,
        current: Current,
    ) -> Result<Plan<'a>, CommandError> {
        let range = &scope.range;
        let then = match &scope.target {
            Target::Revision(revision) => Pairs::at(client, range, *revision).await,
            Target::Backup(file) => Ok(Pairs::of_backup(
                local_data.backup_pairs(file, &|key| range.contains(key))?,
            )),
            Target::Archive(archived) => Ok(Pairs::of_backup(archived.pairs())),
            Target::File { file, .. } => Ok(Pairs::of_backup(file.state())),
        };
        let now = current.pairs(client, range).await?;
        // Another cluster may lack that revision, which would be a misleading error.
        let then = then?;
        let keep_after = scope.keep_after.unwrap_or(now.revision());
        let revisions = Revisions {
            // A file has no revision. It replaces the state that the user has reviewed.
            target: if scope.is_file() {
                keep_after
            } else {
                then.revision()
            },
            now: now.revision(),
            keep_after,
        };
        let mut plan = Plan {
            client,
            scope,
            history: match &scope.target {
                Target::Archive(archived) => History::Archived(archived),
                _ => History::Cluster(client),
            },
            revisions,
            differences: Differences { then, now },
            reviewed: None,
            traces: None,
            group: VecDeque::new(),
            ended_leases: HashMap::new(),
            short_lease: None,
        };
        let uses_history = match scope.target {
            // Only the history shows that an interrupted run was taken back, so that its keys must be restored again.
            Target::Revision(_) => !scope.selection.is_everything() || scope.is_resumed,
            Target::Archive(_) => true,
            Target::Backup(_) | Target::File { .. } => false,
        };
        // A revision in the future fails here in either case.
        if revisions.keep_after > revisions.now || (revisions.keep_after < revisions.now && !uses_history) {
            let reviewed = Pairs::at(client, range, revisions.keep_after).await;
            plan.reviewed = Some(reviewed.map_err(|mut error| {
                error.message = format!(
                    "cannot read the keys at --keep-after {}: {}\n\
                     To review a new plan, omit --keep-after and --yes.",
                    revisions.keep_after, error.message
                );
                error
            })?);
        }
        if uses_history {
            plan.traces = Some(plan.tracer().traces(range).await?);
        }
        Ok(plan)
    }

    fn tracer(&self) -> Tracer<'a> {
        Tracer {
            history: self.history,
            selection: &self.scope.selection,
            revisions: self.revisions,
        }
    }

    /// What the selection has matched, if there is one.
    pub fn matches(&self) -> Option<&Matches> {
        let traces = self
            .traces
            .as_ref()
            .filter(|_| !self.scope.selection.is_everything());
        traces.map(|traces| &traces.matches)
    }

    pub fn cluster_id(&self) -> u64 {
        self.differences.now.cluster_id().unwrap_or_default()
    }

    /// The cluster that the state to restore is from, if that is known.
    pub fn source_cluster_id(&self) -> Option<u64> {
        self.differences.then.cluster_id()
    }

    pub fn revisions(&self) -> Revisions {
        self.revisions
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
            && let Some(candidate) = self.next_candidate().await?
        {
            let difference = candidate.difference;
            let pairs = difference.then.iter().chain(&difference.now);
            bytes += pairs.map(|pair| pair.key.len() + pair.value.len()).sum::<usize>();
            let lease = difference.then.as_ref().map_or(0, |pair| pair.lease);
            let facts = Facts {
                conflict: candidate.conflict,
                is_selected: !self.scope.selection.is_everything(),
                has_lease_ended: self.has_lease_ended(lease).await?,
            };
            self.group.push_back(Step {
                action: policy::decide(&difference, facts, self.scope.leases),
                difference,
                writers: BTreeSet::new(),
                current_until: candidate.current_until,
            });
        }
        if self.reviewed.is_some() {
            self.skip_keys_deleted_again().await?;
        }
        self.name_writers().await
    }

    async fn next_candidate(&mut self) -> Result<Option<Candidate>, CommandError> {
        if self.traces.is_some() {
            return self.next_selected().await;
        }
        while let Some(key) = self.differences.next_key().await? {
            let then = self.differences.then.take(&key).await?;
            let now = self.differences.now.take(&key).await?;
            if let Some(difference) = self.difference(key, then, now).await? {
                return Ok(Some(Candidate {
                    conflict: self.has_changed(&difference).await?.then_some(Reason::Changed),
                    difference,
                    current_until: self.revisions.target,
                }));
            }
        }
        Ok(None)
    }

    async fn next_selected(&mut self) -> Result<Option<Candidate>, CommandError> {
        let Revisions {
            target, keep_after, ..
        } = self.revisions;
        let tracer = self.tracer();
        while let Some(traces) = &mut self.traces
            && let Some((key, trace)) = traces.keys.pop_first()
        {
            let complete_after = traces.complete_after;
            let at_target = self.differences.then.take(&key).await?;
            let now = self.differences.now.take(&key).await?;
            if !trace.ends_with(now.as_ref()) {
                return Err(CommandError::other(format!(
                    "the history of {} does not lead to its current value, so the archive is not this cluster's",
                    quote(&key)
                )));
            }
            let pair_at = async |base| {
                if base <= target {
                    Ok(at_target.clone())
                } else {
                    tracer.history.pair_at(&key, base).await
                }
            };
            let mut outcome = trace.outcome(target);
            let mut difference = self
                .difference(key.clone(), pair_at(outcome.base).await?, now.clone())
                .await?;
            // A resumed undo needs no second look at the keys that it has restored.
            if (difference.is_some() || trace.follows_undo)
                && let Some(exact) = tracer
                    .outcome_with_undos(&key, &trace, at_target.as_ref(), complete_after)
                    .await?
            {
                outcome = exact;
                difference = self
                    .difference(key.clone(), pair_at(outcome.base).await?, now)
                    .await?;
            }
            if let Some(difference) = difference {
                let reason = if trace.latest > keep_after {
                    Reason::Changed
                } else {
                    Reason::Overwritten
                };
                let conflict = outcome.is_overwritten.then_some(reason);
                return Ok(Some(Candidate {
                    difference,
                    conflict,
                    current_until: outcome.base_until,
                }));
            }
        }
        Ok(None)
    }

    async fn difference(
        &mut self,
        key: Bytes,
        then: Option<KeyValue>,
        now: Option<KeyValue>,
    ) -> Result<Option<Difference>, CommandError> {
        // A key that an earlier run restored is not in the plan. Its lease may be too short, or a replacement.
        if let (Leases::Regrant(_), Some(then), Some(now)) = (self.scope.leases, &then, &now)
            && then.mod_revision != now.mod_revision
            && self.has_lease_ended(then.lease).await?
            && then.value == now.value
            && now.lease != 0
        {
            self.has_lease_ended(now.lease).await?;
            return Ok(None);
        }
        let difference = Difference::between(key, then, now);
        Ok(match self.scope.target {
            Target::File { prunes, .. } => difference.filter(|difference| is_drift(difference, prunes)),
            _ => difference,
        })
    }

    /// Fills in the `writers` of the group's steps.
    async fn name_writers(&mut self) -> Result<(), CommandError> {
        // Replacing earlier values is the purpose of a deployment, and no reason for a note.
        let discards_anyones = self.scope.selection.is_everything() && !self.scope.is_file();
        let is_named = |step: &&mut Step| match step.action {
            Action::Skip(reason) => matches!(reason, Reason::Changed | Reason::Overwritten),
            _ => discards_anyones,
        };
        let mut steps = Vec::from_iter(self.group.iter_mut().filter(is_named));
        let Some((first, last)) = steps
            .first()
            .zip(steps.last())
            .filter(|_| self.scope.records != Records::Nothing)
        else {
            return Ok(());
        };
        let range = key_span(&first.difference.key, &last.difference.key);
        let Revisions { target, now, .. } = self.revisions;
        // The current value can be older than a backup of another cluster.
        let current = steps.iter().filter_map(|step| step.difference.now.as_ref());
        let start = current.fold(target + 1, |start, pair| start.min(pair.mod_revision));
        let add = |change: &Change| {
            let Ok(at) = steps.binary_search_by(|step| step.difference.key.cmp(key_of(change))) else {
                return;
            };
            let step = &mut steps[at];
            let is_discarded = revision_of(change) > target && !matches!(step.action, Action::Skip(_));
            if step.writers.is_empty() || (is_discarded && step.writers.len() < MAX_WRITERS) {
                step.writers.insert(writer_of(change));
            }
        };
        self.history
            .for_each(keys_request(&range, start..now + 1), add)
            .await?;
        Ok(())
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
        if matches!(self.scope.leases, Leases::Regrant(wanted) if ttl >= 0 && granted_ttl < wanted) {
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
        let Revisions { keep_after, now, .. } = self.revisions;
        let created = self.group.iter().filter(|step| step.action == Action::Create);
        let keys = created.map(|step| step.difference.key.clone()).collect();
        let changed = history::changed_among(self.client, keys, keep_after + 1..now + 1).await?;
        for step in &mut self.group {
            if changed.contains(&step.difference.key) {
                step.action = Action::Skip(Reason::Changed);
            }
        }
        Ok(())
    }
}

/// Such as "deploy@10.0.0.7 with the label v2".
fn writer_of(change: &Change) -> String {
    let unknown = Default::default();
    let stamp = change.stamp.as_ref().unwrap_or(&unknown);
    let author = match stamp.author() {
        Some(author) => author,
        None if change.author_hidden => "another user".to_string(),
        None if stamp.cause() == Cause::LeaseExpired => "a lease expiry".to_string(),
        None => "an unknown author".to_string(),
    };
    match stamp.label.as_str() {
        "" => author,
        label => format!("{author} with the label {label}"),
    }
}
