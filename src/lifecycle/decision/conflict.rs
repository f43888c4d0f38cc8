//! Decides what a member does about another cluster that overlaps with its own.
//!
//! A bootstrap and a recovery cannot see members that are stopped, so they can create a second cluster. If both
//! kept serving, clients would get different answers to linearizable reads. A member *yields*, and refuses clients,
//! only if that cannot stop the original cluster:
//!
//! * It is the only member that its cluster ever had, apart from read replicas. It has probably lost its disk, or
//!   run once before it was configured for a cluster.
//! * It was recovered, and has not served since, so no client has used its cluster yet.
//!
//! Any other member has shared acknowledged writes with peers or replaced them on purpose. Only the operator can
//! choose between such clusters, so both raise an alert. Pods follow [`decide`](super::decide) instead.

/// The past of this member and its cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Standing {
    /// It never had another member, apart from its current read replicas.
    pub is_alone: bool,
    /// A recovery created it, and it has not served since.
    pub is_newly_recovered: bool,
    /// The last resolution in this run was to yield.
    pub is_yielding: bool,
}

impl Standing {
    pub fn may_yield(self) -> bool {
        self.is_alone || self.is_newly_recovered
    }
}

/// How another cluster overlaps with this one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Overlap {
    /// It has a member with this member's name and peer URL.
    ListsThisMember,
    /// It has a member with this member's peer URL, but another name.
    ListsThisUrl,
    /// Its member is in this member's `--initial-cluster` or `--join`. A clone's original does not count.
    ConfiguredPeer,
    /// Its member responds at the peer URL of a member of this cluster.
    AtMemberUrl,
    /// It claims to list this member, but anybody can make that claim, and this store is protected.
    Unverified,
}

/// A member of another cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Outsider {
    pub cluster: u64,
    pub name: String,
    pub url: String,
    pub has_quorum: bool,
    pub overlap: Overlap,
}

/// The result of [`resolve`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Resolution<'a> {
    Serve,
    /// Serve, and report the other cluster.
    Alert(&'a Outsider),
    /// Refuse clients and new members, but keep the data.
    Yield(&'a Outsider),
}

/// Decides on the current evidence. The caller repeats this for as long as the member runs.
pub fn resolve(me: Standing, outsiders: &[Outsider]) -> Resolution<'_> {
    // The other cluster lacks this member, so a restart of one more can cost its quorum. That must not send its
    // clients to the wrong store.
    let prevails = |other: &&Outsider| {
        (other.has_quorum || me.is_yielding)
            && match other.overlap {
                Overlap::ListsThisMember | Overlap::ConfiguredPeer => me.may_yield(),
                Overlap::ListsThisUrl => me.is_newly_recovered,
                Overlap::AtMemberUrl | Overlap::Unverified => false,
            }
    };
    if let Some(other) = outsiders.iter().find(prevails) {
        Resolution::Yield(other)
    } else if let Some(other) = outsiders.first() {
        Resolution::Alert(other)
    } else {
        Resolution::Serve
    }
}

impl Outsider {
    /// The cause of an alert, and the next step.
    pub fn describe_alert(&self) -> String {
        format!(
            "{}. Choose the cluster to keep, and restart the members of the other with their --data-dir moved \
             aside and with --join. If the clusters are unrelated, correct the URL in the settings or the member list",
            self.describe()
        )
    }

    /// Why a member yields, and the next step.
    pub fn describe_yield(&self, me: Standing) -> String {
        let cause = self.describe();
        // The advice names no URL, because anybody can send an announcement.
        if self.overlap == Overlap::ConfiguredPeer {
            format!(
                "{cause}, but this member has its own store. Choose one store to keep, and restart its member \
                 without --initial-cluster and --join. Restart the others with their --data-dir moved aside, and \
                 with --join and that member's URL"
            )
        } else if me.is_newly_recovered {
            format!(
                "{cause}, and is still running. To rejoin it, restart this member with its --data-dir moved \
                 aside and with --join. To replace it, stop all its members. To run a clone, set another \
                 --initial-advertise-peer-urls"
            )
        } else {
            format!(
                "{cause}, but this member has its own store. To rejoin that cluster, restart this member with \
                 its --data-dir moved aside and with --join. To keep this store, remove this member from \
                 that cluster"
            )
        }
    }

    fn describe(&self) -> String {
        // Both come from an unauthenticated message.
        let (name, url) = (self.name.escape_debug(), self.url.escape_debug());
        let overlap = match self.overlap {
            Overlap::ListsThisMember => "lists this member's name and peer URL",
            Overlap::ListsThisUrl => "lists this member's peer URL",
            Overlap::ConfiguredPeer => "is in this member's --initial-cluster or --join",
            Overlap::AtMemberUrl => "responds at the peer URL of a member of this cluster",
            Overlap::Unverified => "claims without credentials that it lists this member's peer URL",
        };
        format!("another cluster, {:x} ({name} at {url}), {overlap}", self.cluster)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn outsider(overlap: Overlap, has_quorum: bool) -> Outsider {
        Outsider {
            cluster: 7,
            name: "n2".to_string(),
            url: "http://n2".to_string(),
            has_quorum,
            overlap,
        }
    }

    /// The resolutions for a member that is established, alone, newly recovered, and both.
    fn resolutions(outsiders: &[Outsider], is_yielding: bool) -> [&'static str; 4] {
        [(false, false), (true, false), (false, true), (true, true)].map(|(is_alone, is_newly_recovered)| {
            let me = Standing {
                is_alone,
                is_newly_recovered,
                is_yielding,
            };
            match resolve(me, outsiders) {
                Resolution::Serve => "serve",
                Resolution::Alert(_) => "alert",
                Resolution::Yield(_) => "yield",
            }
        })
    }

    #[test]
    fn only_a_lone_or_newly_recovered_member_yields_and_begins_only_with_a_quorum() {
        for (overlap, expected) in [
            (Overlap::ListsThisMember, ["alert", "yield", "yield", "yield"]),
            (Overlap::ListsThisUrl, ["alert", "alert", "yield", "yield"]),
            (Overlap::ConfiguredPeer, ["alert", "yield", "yield", "yield"]),
            (Overlap::AtMemberUrl, ["alert"; 4]),
            (Overlap::Unverified, ["alert"; 4]),
        ] {
            let outsiders = [false, true].map(|has_quorum| outsider(overlap, has_quorum));
            let minority = &outsiders[..1];
            assert_eq!(resolutions(&outsiders, false), expected, "{overlap:?}");
            assert_eq!(resolutions(minority, false), ["alert"; 4], "{overlap:?}");
            assert_eq!(resolutions(minority, true), expected, "{overlap:?}");
        }
        assert_eq!(resolutions(&[], true), ["serve"; 4]);
    }

    #[test]
    fn outsider_cannot_put_control_characters_in_the_log() {
        let other = Outsider {
            name: "\x1b[2J".to_string(),
            url: "\n".to_string(),
            ..outsider(Overlap::ListsThisMember, true)
        };
        let me = Standing {
            is_alone: true,
            is_newly_recovered: false,
            is_yielding: false,
        };
        assert!(!(other.describe_alert() + &other.describe_yield(me)).contains(char::is_control));
    }
}
