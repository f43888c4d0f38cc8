//! What a member has observed: its own directory and settings, and every place that may hold data.
//!
//! As on the wire, a cluster id of 0 means none.

/// The member that decides.
#[derive(Debug, Clone)]
pub struct Member {
    pub name: String,
    pub data: Data,
    /// `--statefulset`. The image has no shell, so a pod moves its own files.
    pub is_pod: bool,
    /// `--recover`.
    pub recover: Option<Volume>,
}

impl Member {
    /// Whether the operator has given up `cluster`, to continue from one of its volumes.
    pub(super) fn recovers(&self, cluster: u64) -> bool {
        self.recover.as_ref().is_some_and(|from| from.cluster == cluster)
    }

    pub(super) fn volume(&self, cluster: u64) -> Volume {
        Volume {
            name: self.name.clone(),
            cluster,
        }
    }
}

/// The content of a data directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Data {
    /// It has neither voted nor accepted a write.
    Empty,
    /// It began to create this cluster, and was interrupted.
    Bootstrapping(u64),
    Member {
        cluster: u64,
        /// Whether it has contact with a quorum.
        has_quorum: bool,
    },
    /// Its cluster removed it.
    Removed,
    /// It has lost votes or writes, or has writes that its cluster has lost.
    RolledBack,
    /// It belongs to this cluster, of another Helm release.
    Foreign(u64),
}

/// A member's name, and the cluster that its data belongs to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Volume {
    pub name: String,
    pub cluster: u64,
}

/// Data that a member has set aside.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Aside {
    pub cluster: u64,
    pub is_rolled_back: bool,
    /// Whether the current state records the removal of its member.
    pub is_removed: bool,
    /// Whether the current log contradicts its last entry, as it does after a rollback of all voters.
    pub is_contradicted: bool,
}

/// The result of one round of queries.
#[derive(Debug, Clone, Default)]
pub struct Survey {
    /// Includes the deciding member.
    pub places: Vec<Place>,
    /// Why `places` may be incomplete or wrong, such as an unreachable API server.
    pub obstacle: Option<String>,
}

/// A member in the settings, a pod, or a volume claim without a pod.
#[derive(Debug, Clone)]
pub struct Place {
    pub name: String,
    /// Whether it would be an initial member of a new cluster.
    pub is_voter: bool,
    /// False only if it is known to have no volume, or if the operator is deleting the volume.
    pub may_have_data: bool,
    /// The cluster that is recorded on its volume claim.
    pub recorded_cluster: u64,
    /// Its response, or why there is none.
    pub report: Result<Report, String>,
}

impl Place {
    /// The name and the error, if it did not respond.
    pub(super) fn silence(&self) -> Option<(String, String)> {
        let problem = self.report.as_ref().err()?;
        Some((self.name.clone(), problem.clone()))
    }
}

/// The response of a member.
#[derive(Debug, Clone, Default)]
pub struct Report {
    pub name: String,
    pub url: String,
    pub member_id: u64,
    pub cluster: u64,
    /// Whether it has contact with a quorum of `cluster`.
    pub has_quorum: bool,
    /// Whether the voters in its membership that responded form a quorum.
    pub quorum_responds: bool,
    /// The term and index of its last entry, or `None` if it has nothing to recover.
    pub last_entry: Option<(u64, u64)>,
    pub seed: Seed,
    /// The cluster of the data that a pod last set aside, or one that another kind of member has seen.
    pub earlier_cluster: u64,
    /// The last entry of the data that was set aside.
    pub earlier_last_entry: Option<(u64, u64)>,
    pub sought: Option<Sought>,
}

impl Report {
    pub(super) fn newest_cluster(&self) -> u64 {
        if self.cluster == 0 {
            self.earlier_cluster
        } else {
            self.cluster
        }
    }

    /// The last entry that a recovery of `cluster` from this member's volume would keep.
    pub(super) fn recoverable(&self, cluster: u64) -> Option<(u64, u64)> {
        let earlier = self
            .earlier_last_entry
            .filter(|_| self.earlier_cluster == cluster);
        self.last_entry
            .max(earlier)
            .filter(|_| self.newest_cluster() == cluster)
    }

    pub(super) fn volume(&self) -> Volume {
        Volume {
            name: self.name.clone(),
            cluster: self.newest_cluster(),
        }
    }
}

/// The data with which a member would start a cluster, in order of precedence.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Seed {
    /// `pontoon snapshot restore`, with the hash of the state.
    Backup(String),
    /// `--restore-from`.
    Archive,
    #[default]
    Empty,
}

/// A running cluster recently expected one of its members at an address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Sought {
    pub cluster: u64,
    /// The name or id of the member that made contact.
    pub by: String,
}

impl Survey {
    /// The members that responded.
    pub fn reports(&self) -> impl Iterator<Item = &Report> {
        self.places.iter().filter_map(|place| place.report.as_ref().ok())
    }

    /// The initial members of a new cluster that responded.
    pub fn voters(&self) -> impl Iterator<Item = &Report> {
        let places = self.places.iter().filter(|place| place.is_voter);
        places.filter_map(|place| place.report.as_ref().ok())
    }

    pub(super) fn report(&self, name: &str) -> Option<&Report> {
        self.reports().find(|report| report.name == name)
    }

    /// The members that have a quorum.
    pub(super) fn serving(&self) -> impl Iterator<Item = &Report> {
        let reports = self.reports();
        reports.filter(|report| report.cluster != 0 && report.has_quorum)
    }

    /// A member of any cluster but `cluster`, preferably one that has a quorum.
    pub(super) fn member_outside(&self, cluster: u64) -> Option<Volume> {
        let mut reports = self.serving().chain(self.reports());
        let other = reports.find(|report| report.cluster != 0 && report.cluster != cluster);
        other.map(Report::volume)
    }

    /// The volume with the most up-to-date data of `cluster`.
    pub(super) fn newest_volume(&self, cluster: u64) -> Option<Volume> {
        let copies = self
            .reports()
            .filter(|report| report.recoverable(cluster).is_some());
        copies
            .max_by_key(|report| report.recoverable(cluster))
            .map(Report::volume)
    }

    /// Whether enough voters of `cluster` responded to elect a leader. Only the newest log can win an
    /// election, so its membership counts.
    pub(super) fn can_elect(&self, cluster: u64) -> bool {
        let members = self.reports().filter(|report| report.cluster == cluster);
        let newest = members.max_by_key(|report| report.last_entry);
        newest.is_some_and(|report| report.quorum_responds)
    }

    /// Whether more than half of the voters' places responded as members of `cluster`.
    pub(super) fn has_most_voters(&self, cluster: u64) -> bool {
        let voters = || self.places.iter().filter(|place| place.is_voter);
        let is_member = |place: &&Place| {
            place
                .report
                .as_ref()
                .is_ok_and(|report| report.cluster == cluster)
        };
        2 * voters().filter(is_member).count() > voters().count()
    }
}
