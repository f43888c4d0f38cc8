//! What an operator does to a release, at random or on the advice of its pods.

use std::collections::HashSet;

use super::world::{
    Directory, FIRST_CLUSTER, OLD_WRITE, Outage, PODS, Pod, REPLICA, Rule, Standing, Violation, World,
    index_of,
};
use crate::lifecycle::decision::{Decision, Volume, Wait};

/// The most steps that an operator may need to make a release ready.
const MAX_ADVICE: usize = 8;

#[derive(Debug, Clone, Copy)]
pub enum Action {
    Scale(u8),
    AddReplica,
    /// Deletes the pod and its claim.
    LoseVolume(usize),
    /// Empties the volume, but keeps its claim.
    WipeVolume(usize),
    RollBackVolume(usize),
    /// Moves the release to clones of its volumes in another namespace.
    CloneVolumes,
    /// The pod starts again at any later step, or never.
    Restart(usize),
    Reinstall,
    /// Each pod gets the value when it next starts.
    SetRestore,
    /// Sets `recover` to this pod and its data, and deletes the pods.
    SetRecover(usize),
    /// Starts this outage, and ends any other.
    Outage(Outage),
}

pub const ACTIONS: [Action; 24] = {
    use Action::*;
    [
        Scale(0),
        Scale(1),
        Scale(3),
        AddReplica,
        LoseVolume(0),
        LoseVolume(1),
        LoseVolume(2),
        LoseVolume(REPLICA),
        WipeVolume(0),
        RollBackVolume(0),
        RollBackVolume(1),
        RollBackVolume(2),
        CloneVolumes,
        Restart(0),
        Restart(1),
        Restart(2),
        Restart(REPLICA),
        Reinstall,
        SetRestore,
        SetRecover(0),
        SetRecover(1),
        Outage(self::Outage::None),
        Outage(self::Outage::Api),
        Outage(self::Outage::Network),
    ]
};

impl Action {
    /// Returns `None` if the action is impossible.
    pub fn apply(self, mut world: World) -> Option<World> {
        match self {
            Action::Scale(voters) => world.voters = voters,
            Action::AddReplica => world.has_replica = true,
            Action::LoseVolume(pod) => world.pods[pod] = Pod::default(),
            Action::WipeVolume(pod) => {
                world.stop(pod);
                world.pods[pod].active = None;
                world.pods[pod].aside = None;
            }
            Action::RollBackVolume(pod) => {
                let mut members = (0..PODS).filter_map(|pod| world.member(pod, FIRST_CLUSTER));
                let voters = members.next().map_or(0b111, |dir| dir.voters);
                world.stop(pod);
                world.pods[pod].has_claim = true;
                world.pods[pod].aside = None;
                world.pods[pod].active = Some(Directory {
                    cluster: FIRST_CLUSTER,
                    standing: if voters & 1 << pod == 0 {
                        Standing::Dropped
                    } else {
                        Standing::Member
                    },
                    voters,
                    writes: OLD_WRITE,
                });
            }
            Action::CloneVolumes => {
                world = Action::Reinstall.apply(world)?;
                for pod in &mut world.pods {
                    pod.has_record = false;
                    if let Some(dir) = &mut pod.active
                        && matches!(dir.standing, Standing::Member | Standing::Dropped)
                    {
                        dir.standing = Standing::Foreign;
                    }
                }
            }
            Action::Restart(pod) => world.stop(pod),
            Action::Reinstall => {
                (0..PODS).for_each(|pod| world.stop(pod));
                world.pods[REPLICA] = Pod::default();
            }
            Action::SetRestore if world.restore => {}
            Action::SetRestore => {
                world.restore = true;
                for pod in &mut world.pods[..REPLICA] {
                    pod.lacks_restore = pod.is_running && pod.active.is_none();
                }
            }
            Action::SetRecover(pod) => {
                let dir = world.pods[pod].active.or(world.pods[pod].aside)?;
                world.recover = Some((pod as u8, dir.cluster));
                (0..PODS).for_each(|pod| world.stop(pod));
            }
            Action::Outage(outage) => world.outage = outage,
        }
        Some(world)
    }
}

/// Ends the outage, starts all pods, and follows their advice until they are ready. `healed` has the states
/// for which this has succeeded.
pub fn heal(mut world: World, without: Option<Rule>, healed: &mut HashSet<World>) -> Result<(), Violation> {
    world.outage = Outage::None;
    if world.voters == 0 {
        world.voters = 3;
    }
    let mut path = Vec::new();
    while path.len() < MAX_ADVICE {
        world = (0..PODS).fold(world, |world, pod| world.with_started(pod).unwrap_or(world));
        if healed.contains(&world) {
            healed.extend(path);
            return Ok(());
        }
        path.push(world);
        world.settle(without)?;
        let pods = (0..PODS).filter(|pod| world.is_desired(*pod));
        let decisions = pods.map(|pod| (pod, world.decision(pod, without)));
        let unready = Vec::from_iter(decisions.filter(|(pod, decision)| !world.is_ready(*pod, decision)));
        if unready.is_empty() {
            healed.extend(path);
            return Ok(());
        }
        let next = unready.iter().find_map(|(_, decision)| match decision {
            Decision::Wait(wait) => follow(wait, world),
            _ => None,
        });
        world = next.ok_or(Violation::Stuck)?;
    }
    Err(Violation::Stuck)
}

/// Takes the step that [`Wait::describe`] names. Returns `None` if it points to another pod.
fn follow(wait: &Wait, world: World) -> Option<World> {
    let recover = |volume: &Volume| Action::SetRecover(index_of(&volume.name)).apply(world);
    let is_stopped = |pod: &Pod| pod.has_claim && !pod.is_running;
    match wait {
        Wait::SilentVolume { .. } | Wait::NoQuorum(_) if world.pods.iter().any(is_stopped) => {
            Action::Scale(3).apply(world)
        }
        Wait::Foreign(volume) if (0..PODS).any(|pod| world.is_ready(pod, &Decision::Resume)) => {
            Action::LoseVolume(index_of(&volume.name)).apply(world)
        }
        Wait::NoQuorum(volume) | Wait::EarlierData(volume) | Wait::Foreign(volume) => recover(volume),
        Wait::EarlierRecord(_) => Action::Reinstall.apply(Action::SetRestore.apply(world)?),
        Wait::TwoClusters(_, other) => {
            let is_other = |dir: Directory| u64::from(dir.cluster) == other.cluster;
            let pods = world.pods.map(|pod| match pod.active {
                Some(dir) if is_other(dir) => Pod::default(),
                _ => pod,
            });
            Some(World { pods, ..world })
        }
        _ => None,
    }
}
