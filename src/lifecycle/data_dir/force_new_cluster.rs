//! Recovers from a loss of quorum: one surviving member becomes a new cluster with its data.
//!
//! There are four steps, each durable before the next. First, the directory gets a new cluster id and
//! records that the recovery has begun. Second, the log gets a membership that contains only this member
//! ([`crate::raft::recovery::force_new_cluster`]). Third, the state moves to a revision that the old cluster never used
//! ([`skip_revisions`]); etcd's `--force-new-cluster` omits that, and so does Pontoon under etcd's name.
//! Fourth, the directory records that the recovery is done. A member that is stopped after the first step
//! cannot communicate with any other member, and finishes the recovery at its next start.
//!
//! `serve --force-new-cluster` does this only once per directory. Otherwise, if the flag were left in a unit
//! file, a later start would evict the members that have joined since. A start that ignores the flag counts
//! too. `pontoon recover` handles any later loss of quorum.
//! That command also accepts a member that was removed from its cluster, which the flag
//! rejects so that a removed member cannot return by mistake. If a pod has set data aside and has not caught
//! up since, the command and `--recover` use that data.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Context;
use pontoon_archive::names::ClusterId;
use pontoon_store::storage::fs::{Fs, ReadOnlyFs, RealFs};
use pontoon_store::storage::{DiskBudget, EngineDirs, Sizes, sled_trees};

use super::aside::OldMember;
use super::durable_fs::{cannot_write, remove_dir, rename_dir, sync_dir};
use super::member_file::{MemberFile, parse_id};
use super::skip_revisions::{self, SkippedRevisions};
use super::{DataDir, Recovery, aside, diverged, history_id, running_marker};
use crate::config::{Config, Dialect};
use crate::raft::recovery::force_new_cluster::{
    LogSummary, MemberStorage, UnusableSnapshot, force_single_voter, inspect, is_snapshot_intact,
    snapshot_state, unusable_snapshot,
};

const CANNOT_RECOVER: &str = "cannot recover from this member's log";
/// The cache for reading the applied state once.
const CACHE_BYTES: u64 = 16 << 20;

/// The result of `pontoon recover`, with or without `--dry-run`.
pub struct Report {
    /// The member's name.
    pub name: String,
    pub member_id: u64,
    /// The cluster that the member belonged to.
    pub old_cluster_id: u64,
    /// The new cluster; `None` after a dry run.
    pub new_cluster_id: Option<u64>,
    /// Whether the cluster had removed the member, or was about to.
    pub was_removed: bool,
    /// How the member's data differs from that of the majority, if it was outvoted.
    pub divergence: Option<String>,
    /// Whether the applied state may stand in for damaged files. A power loss rules that out.
    pub is_state_trusted: bool,
    /// After a dry run, damage that makes the recovery fail unless the applied state is intact. After a
    /// recovery, the damage that it skipped.
    pub unusable_snapshot: Option<UnusableSnapshot>,
    /// A summary of the member's log.
    pub findings: LogSummary,
    /// `None` after a dry run.
    pub skipped: Option<SkippedRevisions>,
}

/// `pontoon recover`: turns a stopped member into a new cluster. With `dry_run` it changes nothing. `backup`
/// receives the history, instead of a file in the member's directory.
pub fn recover(
    path: &Path,
    dry_run: bool,
    skip_damaged: bool,
    backup: Option<&Path>,
) -> anyhow::Result<Report> {
    let data_dir = DataDir::open_offline(path, dry_run)?;
    backup.map_or(Ok(()), |file| check_backup_path(file, data_dir.path()))?;
    let dir = newest_data(&data_dir)?;
    let member = MemberFile::read(&dir)?;
    let divergence = match diverged::read(&dir) {
        Ok(found) => found.map(|divergence| divergence.what),
        Err(error) => Some(error.to_string()),
    };
    let (_, is_trusted) = running_marker::last_run(&dir);
    let is_state_trusted = is_trusted && history_id::matches(&dir);
    let mut unusable = None;
    let (findings, skipped, new_cluster_id) = if dry_run {
        let disk = disk(&dir, Arc::new(ReadOnlyFs))?;
        let findings = inspect(&disk).context("cannot read the log")?;
        unusable = unusable_snapshot(&disk)?;
        (findings, None, None)
    } else {
        if is_state_trusted {
            preserve_state(&dir)?;
        }
        if skip_damaged {
            unusable = unusable_snapshot(&disk(&dir, Arc::new(ReadOnlyFs))?).context(CANNOT_RECOVER)?;
        }
        let cluster_id = begin(&data_dir, true, skip_damaged)?;
        aside::finish_recovery(path)?;
        let findings = evict_others(&data_dir)?;
        let skipped = renumber(&data_dir, backup)?;
        MemberFile::read(data_dir.path())?.set_recovery(cluster_id, Recovery::Done, data_dir.path())?;
        (findings, Some(skipped), Some(cluster_id))
    };
    let left = member
        .recovered_from
        .filter(|_| member.recovery == Recovery::Begun);
    Ok(Report {
        member_id: parse_id(&member.member_id)?,
        old_cluster_id: parse_id(&left.unwrap_or(member.cluster_id))?,
        new_cluster_id,
        was_removed: member.removed || findings.is_removed,
        divergence,
        is_state_trusted,
        unusable_snapshot: unusable,
        name: member.name,
        findings,
        skipped,
    })
}

/// Rejects a wrong `--backup` before the member has left its cluster.
fn check_backup_path(file: &Path, own_dir: &Path) -> anyhow::Result<()> {
    let name = file.display();
    anyhow::ensure!(
        std::fs::symlink_metadata(file).is_err(),
        "--backup {name} exists: choose another name"
    );
    let dir = std::fs::canonicalize(std::path::absolute(file)?.parent().unwrap_or(file));
    let dir = dir.with_context(|| format!("--backup {name}: its directory does not exist"))?;
    anyhow::ensure!(
        !dir.starts_with(own_dir.canonicalize()?),
        "--backup {name} is among the member's own files, which the recovery replaces: choose another directory"
    );
    Ok(())
}

/// Runs at startup: applies `--force-new-cluster`, and finishes an interrupted recovery.
pub fn run_at_start(data_dir: &DataDir, config: &Config) -> anyhow::Result<()> {
    let forced = config.force_new_cluster;
    let was_ignored = data_dir.member().ignored_force_new_cluster;
    match data_dir.recovery() {
        recovery @ (Recovery::None | Recovery::Done)
            if forced && (was_ignored || recovery == Recovery::Done) =>
        {
            tracing::warn!(
                "ignored --force-new-cluster, which was already used with this data directory: remove the \
                 flag. To recover from another loss of quorum, stop this member and run `pontoon recover`"
            );
        }
        Recovery::None if !forced => {}
        Recovery::Done => {}
        // etcd's recovery scripts pass the flag after a restore, which has already made a new cluster.
        Recovery::None
            if data_dir.cluster_id()? == 0
                && data_dir.takeover().is_none()
                && data_dir
                    .restore_origin()
                    .is_some_and(|it| !it.initial_cluster.trim_end_matches(',').contains(',')) =>
        {
            let mut member = data_dir.member();
            member.ignored_force_new_cluster = true;
            member
                .write(data_dir.path())
                .with_context(|| cannot_write(data_dir.path()))?;
            tracing::warn!(
                "ignored --force-new-cluster, because this member was just restored: remove the flag"
            );
        }
        Recovery::None if data_dir.cluster_id()? == 0 => anyhow::bail!(
            "--force-new-cluster: this data directory does not belong to a Pontoon cluster yet. Remove the \
             flag if it is left over from an earlier recovery. To recover from a loss of quorum, run \
             `pontoon recover` on a surviving member; for etcd's data, run `pontoon snapshot restore` on \
             member/snap/db"
        ),
        recovery @ (Recovery::None | Recovery::Begun) => {
            if data_dir.trust_state() {
                preserve_state(data_dir.path())?;
            }
            let cluster_id = begin(data_dir, recovery == Recovery::Begun, false)?;
            let findings = evict_others(data_dir)?;
            if recovery == Recovery::Begun || config.dialect == Dialect::Pontoon {
                let SkippedRevisions { from, to, backup } = renumber(data_dir, None)?;
                let backup = backup.map(|file| file.display().to_string());
                tracing::info!(
                    from,
                    to,
                    backup,
                    "skipped the revisions that the old cluster may have used"
                );
            }
            data_dir.set_recovery(cluster_id, Recovery::Done)?;
            tracing::warn!(
                cluster_id = format!("{cluster_id:x}"),
                left_behind = findings.members.len().saturating_sub(1),
                uncertain_entries = findings.possibly_uncommitted(),
                lost = findings.loss(),
                "forced a new cluster with this member as its only member"
            );
        }
    }
    Ok(())
}

/// Takes the first step, and returns the new cluster id. The log must be closed.
pub fn begin(data_dir: &DataDir, allow_removed: bool, skip_damaged: bool) -> anyhow::Result<u64> {
    let dir = newest_data(data_dir)?;
    let disk = disk(&dir, Arc::new(ReadOnlyFs))?;
    // Before changing anything, reject a log that is unreadable or has no membership.
    let found = inspect(&disk).context(CANNOT_RECOVER)?;
    anyhow::ensure!(
        found.members.contains_key(&disk.member_id),
        "--data-dir belongs to no cluster: there is nothing to recover"
    );
    anyhow::ensure!(
        allow_removed || !found.is_removed,
        "this member was removed from its cluster, or was about to be: if it is the last one, use `pontoon \
         recover`"
    );
    // With a new cluster id, no other member could repair this one any more.
    if let Some(damage) = unusable_snapshot(&disk).context(CANNOT_RECOVER)?
        && !(skip_damaged && damage.skippable.is_some())
    {
        anyhow::bail!(
            "{damage}; this member could not start alone: recover another member, or restore a backup"
        );
    }
    if found.loss().is_some() {
        keep_state(&dir).context("cannot move the applied state aside")?;
    }
    let mut member = MemberFile::read(&dir)?;
    let others = found.members.iter().filter(|(id, _)| **id != disk.member_id);
    let others = others.flat_map(|(_, (node, _))| node.peer_urls.to_vec());
    // A repeated recovery finds no other members in the log.
    member.former_peers.get_or_insert_default().extend(others);
    let cluster_id = match parse_id(&member.cluster_id)? {
        // An earlier step has already chosen the new ID.
        chosen if member.recovery == Recovery::Begun => chosen,
        old => ClusterId(old).recovered(rand::random_range(1..=u32::MAX)).0,
    };
    // The operator has chosen this member's data over the majority's.
    diverged::clear(&dir)?;
    member.set_recovery(cluster_id, Recovery::Begun, &dir)?;
    if dir == data_dir.path() {
        *data_dir.member() = member;
    }
    Ok(cluster_id)
}

/// Takes the second step.
fn evict_others(data_dir: &DataDir) -> anyhow::Result<LogSummary> {
    force_single_voter(&disk(data_dir.path(), Arc::new(RealFs))?).context(CANNOT_RECOVER)
}

/// Takes the third step.
fn renumber(data_dir: &DataDir, backup: Option<&Path>) -> anyhow::Result<SkippedRevisions> {
    let dir = data_dir.path();
    let member = MemberFile::read(dir)?;
    let old_cluster_id = member.recovered_from.as_deref().map(parse_id).transpose()?;
    let default_backup = dir.join(format!("before-recovery-{}.db", member.cluster_id));
    let storage = disk(dir, Arc::new(RealFs))?;
    if !is_snapshot_intact(&storage) {
        keep_state(dir).context("cannot move the applied state aside")?;
    }
    // The log and the snapshot have everything that the applied state has, and replaying them needs its space.
    remove_dir(&dir.join("state")).with_context(|| cannot_write(dir))?;
    let spool = data_dir.empty_spool()?;
    let scratch = engines(spool.clone());
    let skipped = skip_revisions::run(
        &storage,
        &scratch,
        old_cluster_id,
        backup.unwrap_or(&default_backup),
    );
    let cleaned = remove_dir(&spool);
    let skipped = skipped?;
    cleaned.with_context(|| cannot_write(dir))?;
    Ok(skipped)
}

/// The term and index of the last entry of the member in `dir`, or `None` if it cannot be recovered.
pub fn last_entry(dir: &Path) -> Option<(u64, u64)> {
    let disk = disk(dir, Arc::new(ReadOnlyFs)).ok()?;
    let found = inspect(&disk).ok()?;
    found.last.filter(|_| found.members.contains_key(&disk.member_id))
}

/// The directory to recover: the member's own, unless the data that it last set aside is newer.
fn newest_data(data_dir: &DataDir) -> anyhow::Result<PathBuf> {
    let own = data_dir.path();
    let cluster_id = data_dir.cluster_id()?;
    let is_newer = |old: &OldMember| {
        cluster_id == 0 || cluster_id == old.cluster_id && last_entry(&old.path) > last_entry(own)
    };
    let old = aside::list(&data_dir.root)?.pop().filter(is_newer);
    Ok(old.map_or_else(|| own.to_path_buf(), |old| old.path))
}

/// The next start would delete the applied state, which may have the last traces of lost data.
fn keep_state(dir: &Path) -> std::io::Result<()> {
    let [state, kept] = ["state", "state.damaged"].map(|name| dir.join(name));
    if state.exists() {
        remove_dir(&kept)?;
        rename_dir(&state, &kept)?;
    }
    sync_dir(dir)
}

/// If the log or the snapshot in `dir` is corrupt, writes a snapshot of the applied state, which must be
/// trustworthy.
fn preserve_state(dir: &Path) -> anyhow::Result<()> {
    let read_only = disk(dir, Arc::new(ReadOnlyFs))?;
    if inspect(&read_only).is_ok_and(|found| found.damage.is_none()) && is_snapshot_intact(&read_only) {
        return Ok(());
    }
    snapshot_state(&disk(dir, Arc::new(RealFs))?, &engines(dir.join("state"))).context(CANNOT_RECOVER)
}

fn engines(dir: PathBuf) -> EngineDirs {
    EngineDirs {
        fs: Arc::new(RealFs),
        dir,
        open_tree: sled_trees(CACHE_BYTES),
        budget: DiskBudget::default(),
        sizes: Sizes::REAL,
    }
}

fn disk(dir: &Path, fs: Arc<dyn Fs>) -> anyhow::Result<MemberStorage> {
    Ok(MemberStorage {
        fs,
        wal_dir: dir.join("wal"),
        snapshot_dir: dir.join("snapshots"),
        member_id: parse_id(&MemberFile::read(dir)?.member_id)?,
    })
}
