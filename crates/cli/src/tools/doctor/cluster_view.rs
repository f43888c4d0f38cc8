//! The state of all members as seen from here. Every endpoint and every advertised URL is probed, because the
//! members may be unable to reach each other. A member that cannot be reached from here is taken from its peers'
//! reports.

use std::collections::BTreeSet;

use futures::future::join_all;
use pontoon_proto::error::Error;
use pontoon_proto::pb::etcdserverpb::{Member, StatusResponse};
use pontoon_proto::pb::pontoon::client::ArchivesRequest;
use pontoon_proto::status::alarm;
use pontoon_proto::status::cluster::{ClusterSnapshot, MemberSnapshot, Verbatim};
use pontoon_proto::status::event::Id;
use pontoon_proto::status::member::MemberStatus;

use super::probe::{MemberMetrics, Probe};
use crate::terminal::context::Context;
use crate::terminal::error::CommandError;
use crate::tools::events::journal::{Journal, headline};
use crate::tools::status;

#[derive(Default)]
pub struct ClusterView {
    /// The member list, with each member's report. Without a list, each endpoint counts as a voter.
    pub members: Vec<MemberSnapshot>,
    /// Whether `members` comes from the cluster's member list.
    pub is_listed: bool,
    /// Responses from any other cluster are ignored.
    pub cluster_id: Option<u64>,
    pub probes: Vec<Probe>,
}

impl ClusterView {
    pub async fn collect(context: &Context) -> ClusterView {
        let mut cluster = ClusterView::list(context).await.unwrap_or_default();
        let advertised = cluster.members.iter().flat_map(|member| &member.urls);
        let urls = BTreeSet::from_iter(context.client.endpoints().iter().chain(advertised));
        let probes = urls
            .into_iter()
            .map(|url| Probe::run(context, url, &cluster.members));
        let mut probes = join_all(probes).await;
        // A read on an unhealthy member takes seconds. The reports come after all reads, to show the same moment.
        join_all(probes.iter_mut().map(|probe| probe.fetch_reports(context))).await;
        if !cluster.is_listed {
            cluster.members = probes.iter().map(unlisted).collect();
        }
        cluster.probes = probes;
        cluster.add_reports();
        cluster
    }

    async fn list(context: &Context) -> Option<ClusterView> {
        // A serializable request also works without a quorum, and on a partitioned member.
        let (members, cluster_id) = match context.client.members(false).await {
            Ok(list) => (
                context.reachable(list.members).into_iter().map(listed).collect(),
                list.header.map(|header| header.cluster_id),
            ),
            // The login before the request does need a quorum.
            Err(_) => {
                let endpoints = context.client.endpoints().iter();
                let states = join_all(endpoints.map(|url| status::state_at(&context.options, url))).await;
                let state: ClusterSnapshot = states.into_iter().flatten().next()?;
                (state.members, None)
            }
        };
        Some(ClusterView {
            members,
            is_listed: true,
            cluster_id,
            probes: Vec::new(),
        })
    }

    pub fn add_reports(&mut self) {
        let with_report = |member: &MemberSnapshot| MemberSnapshot {
            age_ms: Some(0),
            poll_failed: false,
            status: self.report(member),
            ..member.clone()
        };
        self.members = self.members.iter().map(with_report).collect();
    }

    fn report(&self, member: &MemberSnapshot) -> Option<Verbatim<MemberStatus>> {
        let Some(probe) = self.probe_of(member) else {
            return self
                .relayed_report(member)
                .or_else(|| self.starting_report(member));
        };
        let own = probe
            .state
            .as_ref()
            .and_then(|state| state.here()?.status.clone());
        let mut report = own.or_else(|| Some(etcd_report(probe.status.as_ref().ok()?).into()))?;
        if let Ok(status) = &probe.status
            && report.version.is_none()
        {
            report.edit(|report| add_metrics(report, status, &probe.metrics));
        }
        if let Some(Err(error)) = &probe.read {
            report.edit(|status| _ = status.unavailable.get_or_insert_with(|| error.message.clone()));
        }
        Some(report)
    }

    fn relayed_report(&self, member: &MemberSnapshot) -> Option<Verbatim<MemberStatus>> {
        let seen = self.states().flat_map(|(_, state)| &state.members);
        let seen = seen.filter(|seen| seen.id == member.id && seen.running().is_some());
        seen.min_by_key(|seen| seen.age_ms)?.status.clone()
    }

    /// A member that has not joined yet has no ID to compare.
    fn starting_report(&self, member: &MemberSnapshot) -> Option<Verbatim<MemberStatus>> {
        let mut errors = self
            .advertised(member)
            .filter_map(|probe| probe.status.as_ref().err());
        let error = errors.find(|error| error.api_error == Some(Error::NotInCluster))?;
        let status = MemberStatus {
            unavailable: Some(error.message.clone()),
            ..MemberStatus::default()
        };
        Some(status.into())
    }

    /// Whether this member responded to a probe.
    pub fn is_reached(&self, member: &MemberSnapshot, probe: &Probe) -> bool {
        let clusters = self.cluster_id.zip(probe.cluster_id());
        probe.member_id() == Some(member.id) && clusters.is_none_or(|(listed, probed)| listed == probed)
    }

    fn probe_of(&self, member: &MemberSnapshot) -> Option<&Probe> {
        self.probes.iter().find(|probe| self.is_reached(member, probe))
    }

    /// The probes of a member's advertised URLs.
    pub fn advertised(&self, member: &MemberSnapshot) -> impl Iterator<Item = &Probe> {
        self.probes
            .iter()
            .filter(|probe| member.urls.contains(&probe.url))
    }

    /// The name and probe of each member that returned its status.
    pub fn reachable(&self) -> impl Iterator<Item = (String, &Probe)> {
        let probes = self
            .members
            .iter()
            .filter_map(|member| Some((member.label(), self.probe_of(member)?)));
        probes.filter(|(_, probe)| probe.status.is_ok())
    }

    fn states(&self) -> impl Iterator<Item = (&Probe, &ClusterSnapshot)> {
        let probes = self.members.iter().filter_map(|member| self.probe_of(member));
        probes.filter_map(|probe| Some((probe, probe.state.as_ref()?)))
    }

    /// The last change of leader and its cause, from the member in the latest term that reaches the most others.
    pub fn last_election(&self) -> Option<String> {
        let (probe, state) = self.states().max_by_key(|(_, state)| {
            let term = state
                .here()
                .and_then(MemberSnapshot::running)
                .map(|status| status.term);
            (
                term,
                state.members.iter().filter_map(MemberSnapshot::running).count(),
            )
        })?;
        headline(state, &Journal::default().new_events(&probe.journal))
    }

    /// Replaces the aliases that members report for archives while authentication is enabled. After a failure,
    /// they stay.
    pub async fn resolve_archive_aliases(&mut self, context: &Context) {
        let reports = self
            .members
            .iter_mut()
            .filter_map(|member| member.status.as_mut());
        let reports = Vec::from_iter(reports.filter(|status| !status.archives.is_empty()));
        if reports.is_empty() {
            return;
        }
        let response = context.client.archives(ArchivesRequest {}).await;
        let locations = response.unwrap_or_default().locations;
        for report in reports {
            report.edit(|status| {
                for archive in &mut status.archives {
                    if let Some(location) = locations.get(&archive.location) {
                        archive.location.clone_from(location);
                    }
                }
            });
        }
    }

    fn errors(&self) -> impl Iterator<Item = &CommandError> {
        self.probes.iter().filter_map(|probe| probe.status.as_ref().err())
    }

    /// Whether members refuse the status request because no user was given.
    pub fn needs_login(&self) -> bool {
        self.errors()
            .any(|error| error.api_error == Some(Error::UserEmpty))
    }

    /// The error with which the credentials were rejected, unless another member has accepted them.
    pub fn rejected_login(&self) -> Option<&CommandError> {
        let mut errors = self.errors().filter(|_| self.reachable().next().is_none());
        errors.find(|error| matches!(error.api_error, Some(Error::AuthFailed | Error::InvalidAuthToken)))
    }

    /// The errors of members that have not joined a cluster yet.
    pub fn starting(&self) -> Vec<&str> {
        self.errors()
            .filter(|error| error.api_error == Some(Error::NotInCluster))
            .map(|error| error.message.as_str())
            .collect()
    }

    /// Whether no member responds.
    pub fn is_unreachable(&self) -> bool {
        self.probes.iter().all(|probe| probe.member_id().is_none())
    }
}

fn listed(member: Member) -> MemberSnapshot {
    MemberSnapshot {
        id: Id(member.id),
        name: member.name,
        urls: member.client_ur_ls,
        voter: !member.is_learner,
        read_replica: member.is_read_replica,
        ..MemberSnapshot::default()
    }
}

fn unlisted(probe: &Probe) -> MemberSnapshot {
    MemberSnapshot {
        id: probe.member_id().unwrap_or_default(),
        name: probe.url.clone(),
        urls: vec![probe.url.clone()],
        voter: true,
        ..MemberSnapshot::default()
    }
}

/// The part of a report that etcd's status has.
fn etcd_report(status: &StatusResponse) -> MemberStatus {
    let alarms = status.errors.iter().filter_map(|error| alarm::parse(error));
    MemberStatus {
        term: status.raft_term,
        applied: status.raft_applied_index,
        leader: (status.leader != 0).then_some(Id(status.leader)),
        alarms: alarms.map(|alarm| alarm.as_str_name().to_string()).collect(),
        ..MemberStatus::default()
    }
}

/// Completes the report of etcd, or of a member that a rolling upgrade has not reached yet.
fn add_metrics(report: &mut MemberStatus, status: &StatusResponse, metrics: &MemberMetrics) {
    report.version = Some(match &metrics.version {
        Some(version) => format!("pontoon {version}"),
        None => format!("etcd {}", status.version),
    });
    report.feature_level = status.feature_level;
    report.resources.max_feature_level = status.max_feature_level;
    report.open_files = metrics.open_files;
    report.fsync_p99_ms = metrics.fsync_p99_s.map(|seconds| (seconds * 1e3).round() as u64);
}
