//! Takes over etcd's data directory, so that operators only need to swap the binary or the image.
//!
//! A voter converts etcd's database into a restored state, and records in `member.toml` its etcd member id,
//! its last log position, and the other members. The voters use that record to bootstrap one cluster
//! (`bootstrap::takeover`). A learner converts nothing, and joins that cluster.
//!
//! etcd's files are only read. Until the member has a cluster, etcd can run on them again, so every start
//! repeats the takeover ([`layout`](super::layout)). After that, [`etcd_fence`](super::etcd_fence) prevents
//! etcd from starting.
//!
//! Members get new ids. A takeover can be repeated from old files, and a member that reused its id would then
//! have forgotten its votes and its log.

use std::fs::{File, TryLockError};
use std::path::Path;

use anyhow::{Context, bail};
use pontoon_archive::backup::Backup;
use pontoon_archive::backup::etcd_members;
use pontoon_archive::backup::etcd_wal::{self, EtcdWal};
use pontoon_proto::message;

use super::DataDir;
use super::durable_fs::cannot_write;
use super::etcd_fence::{DATABASE, EtcdFence, SNAP_DIR, WAL_DIR};
use super::initial_state::{RestoreSummary, write_state};
use super::member_file::{MemberFile, RestoreOrigin};
use super::takeover_record::{Hex, Takeover};
use crate::config::Config;

/// Creates a member in the empty directory `own` from etcd's data in `root`. Returns the fence, which is not
/// raised yet.
pub(super) fn run(root: &Path, own: &Path, name: &str, wal_dir: Option<&Path>) -> anyhow::Result<EtcdFence> {
    let take_over = || -> anyhow::Result<File> {
        let database = lock_database(root)?;
        convert(root, own, name, wal_dir)?.write(own)?;
        Ok(database)
    };
    let database = take_over().with_context(|| message::takeover_failed(root.display()))?;
    Ok(EtcdFence::new(root, Some(database)))
}

fn lock_database(root: &Path) -> anyhow::Result<File> {
    let file = root.join(DATABASE);
    let database = File::open(&file).with_context(|| format!("cannot open {}", file.display()))?;
    match database.try_lock() {
        Ok(()) => Ok(database),
        Err(TryLockError::WouldBlock) => bail!(message::etcd_running()),
        Err(TryLockError::Error(error)) => Err(error).context("cannot lock etcd's database"),
    }
}

fn convert(root: &Path, own: &Path, name: &str, wal_dir: Option<&Path>) -> anyhow::Result<MemberFile> {
    let file = root.join(DATABASE);
    let default_wal_dir = root.join(WAL_DIR);
    let mut wal_dirs = wal_dir.into_iter().chain([default_wal_dir.as_path()]);
    let Some(wal_dir) = wal_dirs.find(|dir| etcd_wal::exists(dir)) else {
        bail!(message::etcd_wal_missing(file.display(), name));
    };
    let database = Backup::open(&file, true).with_context(|| file.display().to_string())?;
    let wal = EtcdWal::read(wal_dir, database.consistent_index()?)?;
    wal.check_applied()?;
    let members = etcd_members::read(&root.join(SNAP_DIR), &wal, &database)?;
    let Some(me) = members.get(&wal.member_id) else {
        bail!(message::not_an_etcd_member(
            wal.member_id,
            root.join("member").display()
        ));
    };
    let summary = RestoreSummary::of(&database)?;
    let mut member = MemberFile::new(name, None);
    if !me.is_learner {
        // Members with empty directories see this hash, and so don't bootstrap a cluster without the data.
        member.restored = Some(RestoreOrigin {
            hash: write_state(&database, summary, own)?,
            initial_cluster: String::new(),
            token: String::new(),
        });
    }
    tracing::info!(
        etcd_member_id = %Hex(wal.member_id),
        is_learner = me.is_learner,
        members = members.len(),
        index = wal.last.index,
        revision = summary.revision,
        "took over etcd's data"
    );
    member.takeover = Some(Takeover {
        cluster_id: Hex(wal.cluster_id),
        member_id: Hex(wal.member_id),
        term: wal.last.term,
        index: wal.last.index,
        revision: summary.revision,
        digest: Hex(database.digest()?),
        peer_urls_setting: None,
        members: members
            .into_iter()
            .map(|(id, member)| (Hex(id), member))
            .collect(),
    });
    Ok(member)
}

/// Replaces the `--initial-*` settings with what etcd stored.
///
/// etcd ignores those settings once it has data, so they are often out of date: kubeadm's first member names
/// only itself, later members have the state `existing`, and `member update` changes a peer URL without them.
/// Pontoon publishes `--initial-advertise-peer-urls` at every start, so etcd's URLs replace that setting
/// until the operator changes it.
pub fn override_settings(config: &mut Config, data_dir: &DataDir) -> anyhow::Result<()> {
    let mut member = data_dir.member();
    let has_cluster = member.has_cluster();
    let Some(etcd) = &mut member.takeover else {
        return Ok(());
    };
    let me = etcd.members.get(&etcd.member_id);
    let me = me.context("member.toml is damaged: [takeover] lacks this member")?;
    let is_first_start = etcd.peer_urls_setting.is_none();
    let urls = &mut config.initial_advertise_peer_urls;
    if etcd.peer_urls_setting.get_or_insert_with(|| urls.clone()) == urls && me.peer_urls != *urls {
        tracing::warn!(
            setting = urls.join(","),
            stored = me.peer_urls.join(","),
            "ignored --initial-advertise-peer-urls, which differs from the URLs that etcd stored"
        );
        urls.clone_from(&me.peer_urls);
    }
    if !has_cluster {
        let members = etcd.members.iter();
        config.initial_cluster = members
            .map(|(id, member)| (id.to_string(), member.peer_urls.clone()))
            .collect();
        config.initial_cluster_existing = me.is_learner;
        config.discovery = None;
        config.join.clear();
    }
    if is_first_start {
        member
            .write(&data_dir.path)
            .with_context(|| cannot_write(&data_dir.root))?;
    }
    Ok(())
}
