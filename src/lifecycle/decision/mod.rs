//! Decides what a member does with its data directory: resume, join, bootstrap, restore, recover, set aside
//! or wait.
//!
//! A member sees only part of the world, and only for a moment. [`decide`] therefore acts on evidence, never
//! on silence, and is called again until the member serves. It has no I/O and no clock. The rules are:
//!
//! 1. **Nothing automatic destroys the last copy.** Data that must not run again is set aside. It is deleted
//!    only when this member has caught up with a history that contains it ([`may_delete`]).
//! 2. **A cluster is bootstrapped once.** A new cluster id is created only after every volume that may hold
//!    data has responded, and none belongs to another cluster. Any evidence of an earlier cluster, and any
//!    configured archive, rules out an empty one. Pods that find two clusters are unready, and other members
//!    follow [`conflict`].
//! 3. **A copy never harms the original.** A volume of another release does not run until the operator adopts
//!    it. `raft::replica::duplicates` refuses a new address for a member that responds at its old one.
//! 4. **Only voters can stop a member, and only for a real loss.** `raft::rollback` decides that, and the
//!    result arrives here as [`Data::RolledBack`].
//! 5. **A directory holds one history.** `data_dir::history_id` ties the state to its log. A member of one
//!    cluster never joins another with its data, and never joins a cluster that would discard its backup.
//!
//! Every [`Wait`] names the operator's next step. The tests in `model` check all of this against every short
//! sequence of operator actions.
//!
//! Two starts have no choice to make, and do not come here: an empty member with `--join` or
//! `--initial-cluster-state existing` can only join, and one with etcd's data follows etcd's member list.

pub mod conflict;
mod inputs;
#[cfg(test)]
mod model;
#[cfg(test)]
mod tests;
mod wait;

pub use self::inputs::{Aside, Data, Member, Place, Report, Seed, Sought, Survey, Volume};
pub use self::wait::Wait;

/// What a member does next.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Decision {
    /// Run as a member of its cluster.
    Resume,
    /// Request admission through these peer URLs.
    Join(Vec<String>),
    /// Create a cluster, which is empty unless this member was restored from a backup.
    Bootstrap,
    /// Create a cluster with the data of `--restore-from`.
    Restore,
    /// Create a cluster with this member's data, or with the data that it set aside, as `pontoon recover`
    /// does.
    Recover,
    /// Keep the data, but continue with an empty directory.
    SetAside,
    /// Exit, because only the operator may move the data.
    Refuse,
    /// Stay unready, and decide again later. A member of a cluster keeps running Raft.
    Wait(Wait),
}

impl Decision {
    /// Whether this creates a cluster id. The caller must get such a decision repeatedly for
    /// `--founding-wait` before it acts, so that an existing cluster has time to elect a leader and to make
    /// contact.
    pub fn creates_cluster(&self) -> bool {
        matches!(self, Decision::Bootstrap | Decision::Restore | Decision::Recover)
    }
}

/// Decides what `me` does next. Data that cannot run needs no survey.
pub fn decide(me: &Member, survey: &Survey) -> Decision {
    let decision = match me.data {
        Data::Removed | Data::RolledBack if me.is_pod => Ok(Decision::SetAside),
        Data::Removed | Data::RolledBack => Ok(Decision::Refuse),
        Data::Foreign(cluster) if me.recovers(cluster) => Ok(Decision::SetAside),
        Data::Foreign(cluster) => Err(Wait::Foreign(me.volume(cluster))),
        Data::Member { cluster, has_quorum } => resume(me, cluster, has_quorum, survey),
        Data::Empty => join(me, survey).unwrap_or_else(|| create(me, 0, survey)),
        Data::Bootstrapping(cluster) => create(me, cluster, survey),
    };
    decision.unwrap_or_else(Decision::Wait)
}

/// Whether a member that has caught up with `cluster` may delete data that it set aside. A log that removes
/// the old member has every entry that this member had committed, unless a rollback made the histories
/// diverge.
pub fn may_delete(aside: &Aside, cluster: u64) -> bool {
    aside.cluster == cluster && aside.is_removed && !aside.is_rolled_back && !aside.is_contradicted
}

/// The decision for a member of `cluster`.
fn resume(me: &Member, cluster: u64, has_quorum: bool, survey: &Survey) -> Result<Decision, Wait> {
    let has_quorum = has_quorum || survey.can_elect(cluster);
    if let Some(other) = survey.member_outside(cluster) {
        let is_other_serving = survey.serving().any(|report| report.cluster != cluster);
        if is_other_serving && !has_quorum && me.recovers(cluster) {
            return Ok(Decision::SetAside);
        }
        // One stale volume must not stop a healthy majority.
        if is_other_serving || !has_quorum || !survey.has_most_voters(cluster) {
            return Err(Wait::TwoClusters(me.volume(cluster), other));
        }
    }
    if has_quorum || survey.serving().next().is_some() {
        return Ok(Decision::Resume);
    }
    recover(me, survey).unwrap_or_else(|| Err(without_quorum(cluster, survey)))
}

/// The reason for waiting, if no member of `cluster` has a quorum.
fn without_quorum(cluster: u64, survey: &Survey) -> Wait {
    match survey.newest_volume(cluster) {
        _ if survey.can_elect(cluster) => Wait::Election(cluster),
        Some(survivor) => Wait::NoQuorum(survivor),
        None => Wait::NoData(cluster),
    }
}

/// The decision for an empty member, if a cluster has a quorum.
fn join(me: &Member, survey: &Survey) -> Option<Result<Decision, Wait>> {
    let first = survey.serving().next()?;
    if let Some(other) = survey.serving().find(|other| other.cluster != first.cluster) {
        return Some(Err(Wait::TwoClusters(first.volume(), other.volume())));
    }
    let backup = survey.report(&me.name).map(|own| &own.seed);
    let backup = backup.filter(|seed| matches!(seed, Seed::Backup(_)));
    let has_my_data = |report: &&Report| backup.is_none_or(|backup| report.seed == *backup);
    let members = survey.serving().filter(has_my_data);
    let urls = Vec::from_iter(members.map(|report| report.url.clone()));
    Some(if urls.is_empty() {
        Err(Wait::OtherData(first.url.clone()))
    } else {
        Ok(Decision::Join(urls))
    })
}

/// The decision if `--recover` names data that is present. No cluster has a quorum.
fn recover(me: &Member, survey: &Survey) -> Option<Result<Decision, Wait>> {
    let target = me.recover.as_ref()?;
    survey.report(&target.name)?.recoverable(target.cluster)?;
    if survey.can_elect(target.cluster) {
        return None;
    }
    Some(if let Some(other) = survey.member_outside(target.cluster) {
        Err(Wait::TwoClusters(target.clone(), other))
    } else if target.name != me.name {
        Err(Wait::Recovery(target.name.clone()))
    } else {
        check_volumes(survey).map(|()| Decision::Recover)
    })
}

/// The decision for a member that has no cluster to join. `mine` is the cluster that it began to bootstrap,
/// or 0.
fn create(me: &Member, mine: u64, survey: &Survey) -> Result<Decision, Wait> {
    if mine == 0
        && let Some(decision) = recover(me, survey)
    {
        return decision;
    }
    match survey.member_outside(mine) {
        Some(other) if mine != 0 => return Err(Wait::TwoClusters(me.volume(mine), other)),
        Some(other) => return Err(without_quorum(other.cluster, survey)),
        None => {}
    }
    check_initial_members(survey)?;
    check_volumes(survey)?;
    for report in survey.reports() {
        if let Some(sought) = report.sought.as_ref().filter(|sought| sought.cluster != mine) {
            return Err(Wait::Sought(report.url.clone(), sought.clone()));
        }
    }
    let source = choose_source(survey)?;
    if source.seed == Seed::Empty {
        check_no_earlier_cluster(survey, mine)?;
    }
    // Members may have adopted this member's cluster id already, so no other member could take over.
    let own = survey.report(&me.name);
    match own.filter(|own| own.name == source.name || mine != 0 && own.seed == source.seed) {
        Some(own) if own.seed == Seed::Archive => Ok(Decision::Restore),
        Some(_) => Ok(Decision::Bootstrap),
        None => Err(Wait::Bootstrap(source.name.clone())),
    }
}

fn check_initial_members(survey: &Survey) -> Result<(), Wait> {
    let voters = survey.places.iter().filter(|place| place.is_voter);
    let silent = Vec::from_iter(voters.filter_map(Place::silence));
    if silent.is_empty() {
        Ok(())
    } else {
        Err(Wait::InitialMembers(silent))
    }
}

/// Fails unless every volume that may hold data has responded.
fn check_volumes(survey: &Survey) -> Result<(), Wait> {
    if let Some(obstacle) = &survey.obstacle {
        return Err(Wait::Obstacle(obstacle.clone()));
    }
    let volumes = survey.places.iter().filter(|place| place.may_have_data);
    match volumes.filter_map(Place::silence).next() {
        Some((name, problem)) => Err(Wait::SilentVolume { name, problem }),
        None => Ok(()),
    }
}

fn check_no_earlier_cluster(survey: &Survey, mine: u64) -> Result<(), Wait> {
    let is_earlier = |cluster| cluster != 0 && cluster != mine;
    if let Some(report) = survey.reports().find(|report| is_earlier(report.earlier_cluster)) {
        let newest = survey.newest_volume(report.earlier_cluster);
        return Err(Wait::EarlierData(newest.unwrap_or_else(|| Volume {
            name: report.name.clone(),
            cluster: report.earlier_cluster,
        })));
    }
    match survey
        .places
        .iter()
        .find(|place| is_earlier(place.recorded_cluster))
    {
        Some(place) => Err(Wait::EarlierRecord(Volume {
            name: place.name.clone(),
            cluster: place.recorded_cluster,
        })),
        None => Ok(()),
    }
}

/// The voter that creates the cluster, and whose data the others receive: the first by name that has a
/// backup, or else an archive, or else nothing.
fn choose_source(survey: &Survey) -> Result<&Report, Wait> {
    let backups = Vec::from_iter(survey.voters().filter_map(|report| match &report.seed {
        Seed::Backup(hash) => Some((report.name.clone(), hash.clone())),
        Seed::Archive | Seed::Empty => None,
    }));
    if backups.iter().any(|(_, hash)| *hash != backups[0].1) {
        return Err(Wait::DifferentBackups(backups));
    }
    let source = survey.voters().min_by_key(|report| (&report.seed, &report.name));
    source.ok_or_else(|| Wait::Obstacle("there are no voters".to_string()))
}
