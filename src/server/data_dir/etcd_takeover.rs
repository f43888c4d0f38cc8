//! Takes over the data directory of an etcd at the first start in it, so that whoever swaps the binary or the image
//! goes on with the same data. etcd's own files stay as they are, in `member/`.

use std::fs::{File, TryLockError};
use std::path::Path;

use anyhow::{Context, bail, ensure};

use super::DataDir;
use super::member_file::MemberFile;
use super::restore::Restore;
use crate::backup::Backup;
use crate::config::Config;

const DATABASE: &str = "member/snap/db";

/// Whether there is an etcd's data here that no member has taken over yet.
pub(super) fn is_pending(path: &Path) -> bool {
    !MemberFile::exists(path) && path.join("member/snap").exists()
}

/// Restores the state from etcd's database.
pub(super) fn run(path: &Path, name: &str) -> anyhow::Result<()> {
    take_over(path, name).with_context(|| {
        format!(
            "--data-dir {} holds the data of an etcd, which cannot be taken over",
            path.display()
        )
    })
}

/// Until the new cluster exists, its members are those that etcd's had in the end.
///
/// etcd ignores `initial-cluster` and its state once it has data, so they are often out of date: kubeadm's first member
/// names itself alone, and later ones say `existing`. Members that followed such settings would each found a cluster.
pub fn adopt_members(config: &mut Config, data_dir: &DataDir) -> anyhow::Result<()> {
    let file = data_dir.join(DATABASE);
    if data_dir.pending_restore().is_none() || !file.exists() {
        return Ok(());
    }
    let voters = Backup::open(&file, true).and_then(|database| Ok(database.voters()?));
    let voters = voters.with_context(|| file.display().to_string())?;
    let names = voters.keys().cloned().collect::<Vec<_>>().join(", ");
    if !voters.contains_key(&config.name) {
        // A lone member may have got another name.
        ensure!(
            voters.len() <= 1 && !config.initial_cluster_existing,
            "--name {} was no voter of the etcd in --data-dir: start those ({names}), then add this one with an empty \
             directory and --join",
            config.name
        );
        return Ok(());
    }
    config.initial_cluster_existing = false;
    if config.discovery.is_none() && !voters.keys().eq(config.initial_cluster.keys()) {
        tracing::info!(members = ?names, "--initial-cluster is out of date: going on with the members that etcd had");
        config.initial_cluster = voters;
    }
    Ok(())
}

fn take_over(path: &Path, name: &str) -> anyhow::Result<()> {
    let file = path.join(DATABASE);
    let database = File::open(&file).with_context(|| file.display().to_string())?;
    // Held while this member reads: a running etcd has it locked.
    match database.try_lock() {
        Ok(()) => {}
        Err(TryLockError::WouldBlock) => bail!("that etcd is running: stop it first"),
        Err(TryLockError::Error(error)) => return Err(error).context("cannot lock its database"),
    }
    if !path.join("member/wal").exists() {
        bail!(
            "its log is elsewhere, so it is unknown whether the database is whole; if that etcd was stopped in \
             good order, run\n  pontoon snapshot restore {} --skip-hash-check --name {name} --data-dir NEW",
            file.display()
        );
    }
    let restore = Restore {
        file,
        skip_hash_check: true,
        data_dir: path.to_path_buf(),
        name: name.to_string(),
        initial_cluster: String::new(),
        token: String::new(),
        bump_revision: 0,
        mark_compacted: false,
    };
    let summary = restore.run_in_place()?;
    tracing::info!(
        revision = summary.revision,
        versions = summary.versions,
        "took over the data of an etcd; its own files stay in member/ and are not needed any more"
    );
    Ok(())
}
