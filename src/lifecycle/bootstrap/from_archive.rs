//! `--restore-from`: a new cluster starts with the data of an archive.
//!
//! Only the bootstrapping member restores, at the moment when it creates the cluster. So the setting can stay
//! in place: a member that loses its disk later rejoins as usual, and needs no access to the archive.
//!
//! Nobody watches this restore. A time or a cluster that was set for an earlier one would discard every write
//! since, so that needs a confirmation. It names the cluster to discard, and so cannot apply a second time.
//!
//! The same goes for a member that lost only its own disk, and whose settings do not name its stopped peers. Its
//! restored cluster would be archived as their successor, and be their rival once they return.

use std::path::PathBuf;

use anyhow::{bail, ensure};
use pontoon_archive::backup::etcd_members::EtcdMember;
use pontoon_archive::files::READ_PATIENCE;
use pontoon_archive::location::Location;
use pontoon_archive::names::{Selector, TimelineId};
use pontoon_archive::read::{Output, Reader, Request, Target};
use pontoon_archive::timeline::Timeline;
use pontoon_archive::{Archive, format_time, now_ms};
use pontoon_store::threads;

use super::config::BootstrapConfig;
use crate::config::ArchiveSource;
use crate::lifecycle::data_dir::DataDir;

/// The options of `pontoon archive` that its errors name, and what replaces them for a member. A member's
/// `--key-file` is its TLS key.
const OPTIONS: [(&str, &str); 3] = [
    ("--key-file", "--restore-key-file"),
    ("--instance-credentials", "--restore-instance-credentials"),
    ("--rev", "pontoon archive extract --rev"),
];

/// Extracts the archive into the data directory, and returns the file with the initial state.
pub(super) async fn extract(
    source: &ArchiveSource,
    config: &BootstrapConfig,
    data_dir: &DataDir,
) -> anyhow::Result<PathBuf> {
    extract_state(source, config, data_dir).await.map_err(|error| {
        let replace = |text: String, (theirs, ours)| text.replace::<&str>(theirs, ours);
        anyhow::Error::msg(OPTIONS.into_iter().fold(format!("{error:#}"), replace))
    })
}

async fn extract_state(
    source: &ArchiveSource,
    config: &BootstrapConfig,
    data_dir: &DataDir,
) -> anyhow::Result<PathBuf> {
    let archive = Archive::open(
        &source.location,
        source.key_file.as_deref(),
        source.instance_credentials,
    )?;
    let report = |error: &anyhow::Error| {
        tracing::warn!(
            error = format!("{error:#}"),
            "failed to read the archive; retrying"
        )
    };
    let archive = archive.with_retries(READ_PATIENCE, report);
    let location = Location::load(&archive).await?;
    threads::block_in_place(|| {
        let spool = data_dir.empty_spool()?;
        let reader = Reader {
            archive: &archive,
            location: &location,
            progress: &|_, _, _| {},
            scratch: &spool,
        };
        let extracted = reader.extract(&Request {
            target: source.at_ms.map_or(Target::Latest, Target::Time),
            cluster: source.cluster.map(|it| Selector::new(it.id, it.timeline)),
            cluster_flag: "--restore-cluster",
            restore_at: Some(&source.at_text),
            now_ms: now_ms(),
        })?;
        let unqueried = unqueried_quorum(&extracted.members, config);
        check_discarded(&location, extracted.timeline, source, unqueried)?;
        let backup = spool.join("restored.db");
        Output::new(&backup)?.publish(&extracted.database)?;
        let state = data_dir.prepare_restore(&backup, location.newest_revision().unwrap_or(0))?;
        data_dir.empty_spool()?;
        for warning in extracted.warnings() {
            tracing::warn!(warning, "restored the archive with a warning");
        }
        tracing::info!(
            timeline = %extracted.timeline,
            revision = extracted.revision,
            time = %format_time(extracted.data_ms),
            keys = extracted.keys,
            "restored the archive"
        );
        Ok(state)
    })
}

/// The names of the archived cluster's voters that this member has not queried, if it was one of that cluster's
/// members and they can form a quorum without it. A pod has checked every volume.
fn unqueried_quorum(members: &[EtcdMember], config: &BootstrapConfig) -> Option<String> {
    let me = &config.peer_info;
    let has_url =
        |member: &EtcdMember, urls: &[String]| member.peer_urls.iter().any(|url| urls.contains(url));
    let is_me =
        |member: &EtcdMember| has_url(member, &me.peer_urls) || me.are_urls_guessed && member.name == me.name;
    let is_queried = |member: &EtcdMember| {
        let mut initial = config.members.iter();
        is_me(member) || initial.any(|(name, urls)| *name == member.name || has_url(member, urls))
    };
    let voters = members.iter().filter(|member| !member.is_learner);
    let others = voters.clone().filter(|member| !is_queried(member));
    let names = Vec::from_iter(others.map(|member| member.name.as_str()));
    let may_return = config.pod.is_none() && members.iter().any(is_me) && 2 * names.len() > voters.count();
    may_return.then(|| names.join(", "))
}

/// Fails if the restore may discard a cluster, unless the operator has confirmed that.
fn check_discarded(
    location: &Location,
    restored: TimelineId,
    source: &ArchiveSource,
    unqueried_quorum: Option<String>,
) -> anyhow::Result<()> {
    let Some(restored) = location.get(restored) else {
        return Ok(());
    };
    let is_rival = |timeline: &Timeline| location.rivals(timeline).any(|rival| rival.id == restored.id);
    let family = location
        .family(restored.family)
        .filter(|timeline| !is_rival(timeline));
    let newest = family.clone().next_back().unwrap_or(restored).id.cluster;
    if source.discard == Some(newest.0) {
        return Ok(());
    }
    // A time such as `15m` selects another point at every start.
    let has_same_setting = |timeline: &Timeline| {
        let origin = timeline.origin.as_ref();
        source.at_ms.is_some() && origin.is_some_and(|origin| origin.restore_at == source.at_text)
    };
    let is_repeated = newest != restored.id.cluster || family.clone().any(has_same_setting);
    ensure!(
        !is_repeated,
        "the store was already restored, and continued as cluster {newest}: remove --restore-at and \
         --restore-cluster to restore its newest data, or confirm the loss of its writes with --restore-discard \
         {newest}"
    );
    if let Some(names) = unqueried_quorum {
        bail!(
            "cluster {newest} also has the voters {names}, which are not in --initial-cluster and may only be \
             stopped: start them, and start this member with --join. If their data is lost too, confirm that with \
             --restore-discard {newest}"
        );
    }
    Ok(())
}
