//! A Helm release: its pods and volumes, what each pod observes, and the effect of its decisions.

use crate::lifecycle::decision::{
    Aside, Data, Decision, Member, Place, Report, Seed, Survey, Volume, Wait, decide, may_delete,
};

pub const PODS: usize = 4;
/// The read replica's pod. The others are the voters'.
pub const REPLICA: usize = 3;
const NAMES: [&str; PODS] = ["db-0", "db-1", "db-2", "db-replica-0"];

/// The cluster that volume snapshots were taken of.
pub const FIRST_CLUSTER: u8 = 1;
/// Any other cluster has this id until the pods have settled.
const NEW_CLUSTER: u8 = u8::MAX;
/// A write that the archive and the volume snapshots have.
pub const OLD_WRITE: u8 = 1;
const RECENT_WRITE: u8 = 2;

/// A rule that a test removes, by hiding its evidence from the pods or by ignoring it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rule {
    KeepOldData,
    DeleteOnlyInTheSameCluster,
    KeepRolledBackData,
    CompareLogs,
    WaitForSilentVolumes,
    WaitForTheApiServer,
    ReportEarlierData,
    RecordOnClaims,
    ReportArchives,
    CompareClusters,
    RecoverOnlyWithoutQuorum,
    RefuseOtherReleases,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Violation {
    TwoClustersReady,
    SecondCluster,
    EmptyStore,
    LostLastCopy,
    CloneRuns,
    /// The pods never stop acting.
    Livelock,
    /// The reported next steps do not make the pods ready.
    Stuck,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Standing {
    Member,
    /// The cluster has removed it, but the directory does not record that yet.
    Dropped,
    Removed,
    RolledBack,
    Foreign,
}

/// A data directory that belongs to a cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Directory {
    pub cluster: u8,
    pub standing: Standing,
    /// One bit for each pod that is a voter. It is the same for all members of a cluster.
    pub voters: u8,
    /// One bit for each write.
    pub writes: u8,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct Pod {
    pub has_claim: bool,
    /// Whether the claim records a cluster.
    pub has_record: bool,
    pub active: Option<Directory>,
    pub aside: Option<Directory>,
    pub is_running: bool,
    /// Whether the running process is empty and predates the value `restore`.
    pub lacks_restore: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Outage {
    None,
    Api,
    Network,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct World {
    pub pods: [Pod; PODS],
    pub voters: u8,
    pub has_replica: bool,
    pub restore: bool,
    /// A pod, and a cluster.
    pub recover: Option<(u8, u8)>,
    pub outage: Outage,
}

pub fn index_of(name: &str) -> usize {
    NAMES.iter().position(|known| *known == name).unwrap()
}

impl World {
    /// A new release of three voters, before any pod has started.
    pub fn installed() -> World {
        World {
            pods: [Pod::default(); PODS],
            voters: 3,
            has_replica: false,
            restore: false,
            recover: None,
            outage: Outage::None,
        }
    }

    pub fn is_desired(&self, pod: usize) -> bool {
        match pod {
            REPLICA => self.has_replica,
            _ => pod < self.voters.into(),
        }
    }

    pub fn with_started(mut self, pod: usize) -> Option<World> {
        if self.pods[pod].is_running || !self.is_desired(pod) {
            return None;
        }
        self.pods[pod].has_claim = true;
        self.pods[pod].is_running = true;
        Some(self)
    }

    pub fn stop(&mut self, pod: usize) {
        self.pods[pod].is_running = false;
        self.pods[pod].lacks_restore = false;
    }

    /// Lets the running pods act until nothing changes. Surplus pods then exit.
    pub fn settle(&mut self, without: Option<Rule>) -> Result<(), Violation> {
        for _ in 0..16 {
            let before = *self;
            let mut ready = Vec::new();
            for pod in 0..PODS {
                if self.pods[pod].is_running {
                    self.run_raft(pod, without)?;
                    let decision = self.decision(pod, without);
                    if self.is_ready(pod, &decision) {
                        ready.extend(self.pods[pod].active.map(|dir| dir.cluster));
                    }
                    self.act(pod, decision, without)?;
                }
            }
            if *self != before {
                continue;
            }
            if ready.iter().any(|cluster| *cluster != ready[0]) {
                return Err(Violation::TwoClustersReady);
            }
            (0..PODS)
                .filter(|pod| !before.is_desired(*pod))
                .for_each(|pod| self.stop(pod));
            if *self == before {
                self.renumber_clusters();
                return Ok(());
            }
        }
        Err(Violation::Livelock)
    }

    pub fn is_ready(&self, pod: usize, decision: &Decision) -> bool {
        self.has_quorum(pod) && !matches!(decision, Decision::Wait(Wait::TwoClusters(..)))
    }

    fn restores(&self, pod: usize) -> bool {
        self.restore && pod != REPLICA && self.pods[pod].is_running && !self.pods[pod].lacks_restore
    }

    fn responds(&self, pod: usize, to: usize) -> bool {
        let is_open = |dir: Directory| matches!(dir.standing, Standing::Member | Standing::Dropped);
        self.pods[pod].is_running
            && self.pods[pod].active.is_none_or(is_open)
            && (pod == to || self.outage != Outage::Network)
    }

    /// The directory of `pod`, if it is a member of `cluster`.
    pub fn member(&self, pod: usize, cluster: u8) -> Option<Directory> {
        match self.pods[pod].active {
            Some(dir) if dir.cluster == cluster && dir.standing == Standing::Member => Some(dir),
            _ => None,
        }
    }

    /// The members of `cluster`, as bits. With `seen_by`, only those that respond to that pod.
    fn members(&self, cluster: u8, seen_by: Option<usize>) -> u8 {
        let mut members = 0;
        for pod in 0..PODS {
            if self.member(pod, cluster).is_some() && seen_by.is_none_or(|to| self.responds(pod, to)) {
                members |= 1 << pod;
            }
        }
        members
    }

    fn has_quorum(&self, pod: usize) -> bool {
        self.pods[pod].active.is_some_and(|dir| {
            dir.standing == Standing::Member && is_majority(self.members(dir.cluster, Some(pod)), dir.voters)
        })
    }

    fn set_voters(&mut self, cluster: u8, voters: u8) {
        for dir in self.pods.iter_mut().filter_map(|pod| pod.active.as_mut()) {
            if dir.cluster == cluster && dir.standing == Standing::Member {
                dir.voters = voters;
            }
        }
    }

    fn set_standing(&mut self, pod: usize, standing: Standing) {
        if let Some(dir) = &mut self.pods[pod].active {
            dir.standing = standing;
        }
    }

    /// Everything that a running member does besides [`decide`].
    fn run_raft(&mut self, pod: usize, without: Option<Rule>) -> Result<(), Violation> {
        let Some(own) = self.pods[pod].active.filter(|_| self.responds(pod, pod)) else {
            return Ok(());
        };
        self.pods[pod].lacks_restore = false;
        let peers = self.members(own.cluster, Some(pod));
        for peer in 0..PODS {
            let Some(other) = self.member(peer, own.cluster).filter(|_| peers & 1 << peer != 0) else {
                continue;
            };
            if own.standing == Standing::Dropped {
                self.set_standing(pod, Standing::Removed);
                return Ok(());
            }
            let is_voter = |pod: usize| own.voters & 1 << pod != 0;
            if is_voter(peer) && (own.writes < other.writes || !is_voter(pod) && own.writes > other.writes) {
                self.set_standing(pod, Standing::RolledBack);
                return Ok(());
            }
        }
        if self.outage != Outage::Api && pod != REPLICA {
            self.pods[pod].has_record = true;
        }
        if self.has_quorum(pod) {
            self.remove_surplus(own, peers);
            self.delete_aside(pod, own, without)?;
        }
        Ok(())
    }

    fn remove_surplus(&mut self, dir: Directory, running: u8) {
        let staying = dir.voters & ((1 << self.voters) - 1);
        let surplus = dir.voters & !staying;
        if surplus != 0 && self.outage != Outage::Api && is_majority(running, staying) {
            for pod in 0..PODS {
                if surplus & 1 << pod != 0 && self.member(pod, dir.cluster).is_some() {
                    self.set_standing(pod, Standing::Dropped);
                }
            }
            self.set_voters(dir.cluster, staying);
        }
    }

    fn delete_aside(&mut self, pod: usize, own: Directory, without: Option<Rule>) -> Result<(), Violation> {
        let Some(old) = self.pods[pod].aside else {
            return Ok(());
        };
        let is_comparable = old.standing != Standing::RolledBack && old.cluster == own.cluster;
        let aside = Aside {
            cluster: match without {
                Some(Rule::DeleteOnlyInTheSameCluster) => own.cluster.into(),
                _ => old.cluster.into(),
            },
            is_rolled_back: old.standing == Standing::RolledBack && without != Some(Rule::KeepRolledBackData),
            is_removed: true,
            is_contradicted: is_comparable && old.writes > own.writes && without != Some(Rule::CompareLogs),
        };
        if may_delete(&aside, own.cluster.into()) {
            self.pods[pod].aside = None;
            return self.check_not_last(old);
        }
        Ok(())
    }

    fn directories(&self) -> impl Iterator<Item = Directory> {
        self.pods.iter().flat_map(|pod| [pod.active, pod.aside]).flatten()
    }

    fn check_not_last(&self, deleted: Directory) -> Result<(), Violation> {
        let remaining = self.directories().fold(0, |writes, dir| writes | dir.writes);
        if deleted.writes & !remaining != 0 {
            return Err(Violation::LostLastCopy);
        }
        Ok(())
    }

    /// Calls the real [`decide`] with what `pod` observes.
    pub fn decision(&self, pod: usize, without: Option<Rule>) -> Decision {
        let data = match self.pods[pod].active {
            None => Data::Empty,
            Some(dir) => match dir.standing {
                Standing::Removed => Data::Removed,
                Standing::RolledBack => Data::RolledBack,
                Standing::Foreign if without != Some(Rule::RefuseOtherReleases) => {
                    Data::Foreign(dir.cluster.into())
                }
                _ => Data::Member {
                    cluster: dir.cluster.into(),
                    has_quorum: self.reports_quorum(pod, without),
                },
            },
        };
        let me = Member {
            name: NAMES[pod].to_string(),
            data,
            is_pod: true,
            recover: self.recover.map(|(pod, cluster)| Volume {
                name: NAMES[usize::from(pod)].to_string(),
                cluster: cluster.into(),
            }),
        };
        decide(&me, &self.survey(pod, without))
    }

    fn reports_quorum(&self, pod: usize, without: Option<Rule>) -> bool {
        self.has_quorum(pod) && (without != Some(Rule::RecoverOnlyWithoutQuorum) || self.recover.is_none())
    }

    fn survey(&self, me: usize, without: Option<Rule>) -> Survey {
        let own = self.pods[me].active;
        let has_api = self.outage != Outage::Api;
        let is_complete = self.is_desired(me) && (has_api || without == Some(Rule::WaitForTheApiServer));
        let mut places = Vec::new();
        for (pod, state) in self.pods.iter().enumerate() {
            let is_listed = match own {
                None if !is_complete => false,
                _ if has_api => self.is_desired(pod) || state.is_running,
                // The ordinals up to its own, and up to those of its cluster's voters.
                _ => pod <= me || own.is_some_and(|dir| (dir.voters & !(1 << REPLICA)) >> pod != 0),
            };
            let has_claim = has_api && is_complete && state.has_claim;
            let is_hidden = without == Some(Rule::CompareClusters) && own.is_some() && self.has_quorum(me);
            if is_hidden && pod != me || !is_listed && !has_claim {
                continue;
            }
            places.push(Place {
                name: NAMES[pod].to_string(),
                is_voter: is_listed && pod != REPLICA,
                may_have_data: state.has_claim && without != Some(Rule::WaitForSilentVolumes),
                recorded_cluster: (has_claim && state.has_record && without != Some(Rule::RecordOnClaims))
                    .into(),
                report: if self.responds(pod, me) {
                    Ok(self.report(pod, without))
                } else {
                    Err(String::new())
                },
            });
        }
        Survey {
            places,
            obstacle: (!is_complete).then(String::new),
        }
    }

    fn report(&self, pod: usize, without: Option<Rule>) -> Report {
        let state = &self.pods[pod];
        let cluster = |dir: Option<Directory>| dir.map_or(0, |dir| dir.cluster.into());
        let is_hidden = without == Some(Rule::ReportArchives) && pod != 0;
        Report {
            name: NAMES[pod].to_string(),
            url: NAMES[pod].to_string(),
            member_id: 0,
            cluster: cluster(state.active),
            has_quorum: self.reports_quorum(pod, without),
            quorum_responds: self.reports_quorum(pod, without),
            last_entry: state.active.map(|dir| (0, dir.writes.into())),
            earlier_last_entry: state.aside.map(|dir| (0, dir.writes.into())),
            seed: if self.restores(pod) && !is_hidden {
                Seed::Archive
            } else {
                Seed::Empty
            },
            earlier_cluster: cluster(state.aside.filter(|_| without != Some(Rule::ReportEarlierData))),
            sought: None,
        }
    }

    fn act(&mut self, pod: usize, decision: Decision, without: Option<Rule>) -> Result<(), Violation> {
        let Pod { active, aside, .. } = self.pods[pod];
        let is_foreign = active.is_some_and(|dir| dir.standing == Standing::Foreign);
        if is_foreign && !matches!(decision, Decision::SetAside | Decision::Wait(Wait::Foreign(_))) {
            return Err(Violation::CloneRuns);
        }
        if decision.creates_cluster() {
            let can_resume = |dir: Directory| {
                dir.standing == Standing::Member && is_majority(self.members(dir.cluster, None), dir.voters)
            };
            if self.pods.iter().filter_map(|pod| pod.active).any(can_resume) {
                return Err(Violation::SecondCluster);
            }
        }
        let all_voters = (1 << self.voters) - 1;
        match decision {
            Decision::Resume | Decision::Wait(_) => {}
            Decision::Refuse => return Err(Violation::Stuck),
            Decision::Join(urls) => {
                let dir = self.pods[index_of(&urls[0])].active.unwrap();
                self.pods[pod].active = Some(dir);
                if pod != REPLICA {
                    self.set_voters(dir.cluster, dir.voters | 1 << pod);
                }
            }
            Decision::Bootstrap => {
                let has_evidence = |pod: usize| self.pods[pod].has_record || self.restores(pod);
                if self.directories().next().is_some() || (0..PODS).any(has_evidence) {
                    return Err(Violation::EmptyStore);
                }
                // Nothing is left of any earlier cluster, so its id and writes can be reused.
                self.recover = None;
                self.create_cluster(FIRST_CLUSTER, all_voters, OLD_WRITE | RECENT_WRITE);
            }
            Decision::Restore => self.create_cluster(NEW_CLUSTER, all_voters, OLD_WRITE),
            Decision::Recover => {
                let is_newer = |old: &Directory| {
                    active.is_none_or(|own| own.cluster == old.cluster && own.writes < old.writes)
                };
                let source = aside.filter(is_newer);
                self.create_cluster(NEW_CLUSTER, 1 << pod, source.or(active).unwrap().writes);
                if source.is_some() {
                    self.pods[pod].aside = active;
                }
            }
            Decision::SetAside => {
                let mut old = self.pods[pod].active.take().unwrap();
                if without == Some(Rule::KeepOldData) {
                    return self.check_not_last(old);
                }
                old.standing = match old.standing {
                    Standing::Removed | Standing::Foreign => Standing::Removed,
                    _ => Standing::RolledBack,
                };
                self.pods[pod].aside = Some(Directory { voters: 0, ..old });
            }
        }
        Ok(())
    }

    fn create_cluster(&mut self, cluster: u8, voters: u8, writes: u8) {
        let dir = Directory {
            cluster,
            standing: Standing::Member,
            voters,
            writes,
        };
        for pod in (0..PODS).filter(|pod| voters & 1 << pod != 0) {
            self.pods[pod].active = Some(dir);
        }
    }

    /// Makes states equal that differ only in their cluster ids, and frees [`NEW_CLUSTER`].
    fn renumber_clusters(&mut self) {
        let mut known = vec![0, FIRST_CLUSTER];
        let dirs = self
            .pods
            .iter_mut()
            .flat_map(|pod| [&mut pod.active, &mut pod.aside]);
        let recovered = self.recover.as_mut().map(|(_, cluster)| cluster);
        for id in dirs.flatten().map(|dir| &mut dir.cluster).chain(recovered) {
            if !known.contains(id) {
                known.push(*id);
            }
            *id = known.iter().position(|known| known == id).unwrap() as u8;
        }
    }
}

fn is_majority(members: u8, voters: u8) -> bool {
    2 * (members & voters).count_ones() > voters.count_ones()
}
