//! `member.toml`, which identifies the member that a data directory belongs to.
//!
//! No other member can replace it, so it has a checksum and, once the member has a log, a second copy. Files
//! of 0.2.0 and earlier have neither, and get both at the next start.

use std::io;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};
use pontoon_store::state::TOKEN_LEVEL;
use serde::{Deserialize, Serialize};

use super::durable_fs::{cannot_write, ignore_missing, replace_file};
use super::takeover_record::Takeover;
use crate::raft::identity::random_id;

/// The format of the previous release. A directory keeps it while the member can still be downgraded.
const PREVIOUS_FORMAT: u32 = 5;
/// The newest format, whose state has tokens. A member rejects anything newer.
const FORMAT: u32 = 6;

pub(super) const COPY: &str = "member.copy";
/// Begins the first line, which has the CRC-32C of all further lines.
const CHECKSUM: &str = "# checksum ";

/// The content of `member.toml`. Ids are hexadecimal, as etcdctl prints them.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct MemberFile {
    format: u32,
    pub member_id: String,
    /// 0 if the member has no cluster.
    pub cluster_id: String,
    pub name: String,
    /// The release that created the member, from 0.5.0 on. The choice of the data directory depends on it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    created_by: Option<String>,
    /// The cluster removed this member: it must not run again.
    #[serde(default)]
    pub removed: bool,
    /// The directory is an older copy, so the member may have forgotten votes: it must not run again.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub rolled_back: bool,
    #[serde(default)]
    pub recovery: Recovery,
    /// The peer URLs of the members that a recovery left behind. Set until this member first serves.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub former_peers: Option<Vec<String>>,
    /// The cluster that the last recovery left, from 0.7.0 on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recovered_from: Option<String>,
    /// `--force-new-cluster` was ignored after a restore, and must not take effect at a later start.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub ignored_force_new_cluster: bool,
    /// A log must exist. Without it the member would forget its votes.
    #[serde(default)]
    pub has_log: bool,
    /// Set if the member was restored from a backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restored: Option<RestoreOrigin>,
    /// Set if the member took over etcd's data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub takeover: Option<Takeover>,
    /// The `--initial-cluster-token` of the StatefulSet that the volume belongs to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub release: Option<String>,
}

/// The progress of turning this member into a new single-member cluster (see `force_new_cluster`).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Recovery {
    /// No recovery has started.
    #[default]
    None,
    /// The directory has a new cluster id, and the log may still have the old membership.
    Begun,
    /// The recovery is complete.
    Done,
}

/// The backup that a member was restored from.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreOrigin {
    /// SHA-256 of the restored state, which members compare to check that they restored the same backup.
    /// It has the prefix `skip-` if the cluster skips to a new revision.
    pub hash: String,
    /// The cluster that the backup was restored for. Empty means any cluster.
    pub initial_cluster: String,
    /// That cluster's token.
    pub token: String,
}

impl MemberFile {
    /// A new member with a random id.
    pub fn new(name: &str, restored: Option<RestoreOrigin>) -> MemberFile {
        MemberFile {
            format: PREVIOUS_FORMAT,
            member_id: format!("{:x}", random_id()),
            cluster_id: "0".to_string(),
            name: name.to_string(),
            created_by: Some(env!("CARGO_PKG_VERSION").to_string()),
            removed: false,
            rolled_back: false,
            recovery: Recovery::None,
            former_peers: None,
            recovered_from: None,
            ignored_force_new_cluster: false,
            has_log: false,
            restored,
            takeover: None,
            release: None,
        }
    }

    /// Writes the file of a new member.
    pub fn create(dir: &Path, name: &str) -> anyhow::Result<MemberFile> {
        // An error is no evidence that the directory is empty.
        if dir.join("wal").try_exists()? || file(dir).try_exists()? {
            bail!(log_without_member(dir));
        }
        let member = MemberFile::new(name, None);
        member.write(dir).with_context(|| cannot_write(dir))?;
        Ok(member)
    }

    pub fn exists(dir: &Path) -> bool {
        file(dir).exists()
    }

    /// Reads the file and stores `name` in it. As in etcd, the id identifies a member, and its name may
    /// change.
    pub fn read_for(dir: &Path, name: &str) -> anyhow::Result<MemberFile> {
        let mut member = MemberFile::read(dir)?;
        if member.name != name {
            let old = std::mem::replace(&mut member.name, name.to_string());
            member.write(dir).with_context(|| cannot_write(dir))?;
            tracing::warn!(old, new = name, "renamed the member in --data-dir");
        }
        let text = member.encode()?;
        let is_current = |path| std::fs::read_to_string(path).is_ok_and(|stored| stored == text);
        // The member can run without the copy, for example on a full disk.
        if member.has_log
            && ![file(dir), dir.join(COPY)].into_iter().all(is_current)
            && let Err(error) = member.write(dir)
        {
            tracing::warn!(%error, "cannot write member.toml and its copy");
        }
        Ok(member)
    }

    /// Restores a missing file from its copy, if the member's log is still there.
    pub fn restore_if_missing(dir: &Path) -> anyhow::Result<()> {
        if !MemberFile::exists(dir)
            && dir.join("wal").exists()
            && let Ok(member) = MemberFile::read(dir)
        {
            member.write(dir).with_context(|| cannot_write(dir))?;
        }
        Ok(())
    }

    /// Raises the format to what the feature level needs. Older versions then refuse the directory, instead
    /// of mistaking its state for corruption.
    pub fn raise_format(&mut self, feature_level: u32, dir: &Path) -> io::Result<()> {
        let needed = match feature_level {
            ..TOKEN_LEVEL => PREVIOUS_FORMAT,
            TOKEN_LEVEL.. => FORMAT,
        };
        if self.format >= needed {
            return Ok(());
        }
        self.format = needed;
        self.write(dir)
    }

    /// A member without a cluster has neither voted nor accepted a write.
    pub fn has_cluster(&self) -> bool {
        self.cluster_id != "0"
    }

    /// Records the progress of a recovery, which starts a new cluster that any release may claim.
    pub fn set_recovery(&mut self, cluster_id: u64, recovery: Recovery, dir: &Path) -> anyhow::Result<()> {
        let old = std::mem::replace(&mut self.cluster_id, format!("{cluster_id:x}"));
        if old != self.cluster_id {
            self.recovered_from = Some(old);
        }
        self.recovery = recovery;
        self.removed = false;
        self.rolled_back = false;
        self.release = None;
        self.write(dir).with_context(|| cannot_write(dir))
    }

    /// Reads the file or, if that is damaged, its copy.
    pub fn read(dir: &Path) -> anyhow::Result<MemberFile> {
        let copy = read_verified(&dir.join(COPY))
            .ok()
            .filter(|text| text.starts_with(CHECKSUM));
        let text = match (read_verified(&file(dir)), copy) {
            (Err(error), Some(copy)) => {
                tracing::warn!(error = %error, "used {COPY} instead of member.toml");
                copy
            }
            (text, _) => text?,
        };
        let Format { format } = toml::from_str(&text)?;
        if format > FORMAT {
            bail!(
                "--data-dir {} has format {format}, but this version of pontoon supports up to {FORMAT}: \
                 use the newer version",
                dir.display()
            );
        }
        toml::from_str(&text).with_context(|| damaged(&file(dir)))
    }

    /// Writes the file durably, as a member must not participate under an id that it could forget.
    pub fn write(&self, dir: &Path) -> io::Result<()> {
        let text = self.encode()?;
        // The copy goes first, so that it is never the older of the two.
        if self.has_log {
            replace_file(&dir.join(COPY), text.as_bytes())?;
        } else {
            ignore_missing(std::fs::remove_file(dir.join(COPY)))?;
        }
        replace_file(&file(dir), text.as_bytes())
    }

    fn encode(&self) -> io::Result<String> {
        let body = toml::to_string(self).map_err(io::Error::other)?;
        Ok(format!("{CHECKSUM}{}\n{body}", checksum(&body)))
    }
}

/// The field that every release can read.
#[derive(Deserialize)]
struct Format {
    format: u32,
}

fn checksum(body: &str) -> String {
    format!("{:08x}", crc32c::crc32c(body.as_bytes()))
}

/// Reads a file that has a format, and matches its checksum if it has one.
fn read_verified(path: &Path) -> anyhow::Result<String> {
    let text = std::fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))?;
    let stored = text.strip_prefix(CHECKSUM).and_then(|rest| rest.split_once('\n'));
    ensure!(
        stored.is_none_or(|(stored, body)| stored == checksum(body)),
        damaged(path)
    );
    toml::from_str::<Format>(&text).with_context(|| damaged(path))?;
    Ok(text)
}

fn damaged(path: &Path) -> String {
    format!(
        "{} is damaged: restore that file, or move --data-dir aside to start a new member",
        path.display()
    )
}

pub(super) fn log_without_member(dir: &Path) -> String {
    format!(
        "--data-dir {} holds a log but no member.toml: restore that file, or move the directory aside to \
         start a new member",
        dir.display()
    )
}

fn file(dir: &Path) -> PathBuf {
    dir.join("member.toml")
}

pub(super) fn parse_id(text: &str) -> anyhow::Result<u64> {
    u64::from_str_radix(text, 16).with_context(|| format!("member.toml has an invalid id: {text:?}"))
}
