//! `pontoon recover`: starts a new cluster from one surviving member after a permanent loss of quorum.

use std::path::{Path, PathBuf};

use crate::lifecycle::data_dir::force_new_cluster;
use crate::lifecycle::data_dir::force_new_cluster::Report;

/// Turn a surviving member into a single-member cluster after a permanent loss of quorum.
///
/// Stop the member first. It keeps its data and gets a new cluster ID. Afterwards, start it with its usual
/// command, then add members. Entries that never reached its disk are lost, so run --dry-run on every
/// surviving data directory, choose the one whose last entry has the highest term (then the highest index),
/// and recover only that member. The other old members must not run again: move their data directories aside.
///
/// The new cluster starts at a revision above all that the old one can have used, and is compacted there, so
/// watchers resynchronize and fencing tokens keep increasing. The earlier history is first saved as a backup.
///
/// If the log is corrupt, the applied state or the snapshot is used instead, with all entries that continue
/// it.
#[derive(clap::Args)]
pub struct Args {
    /// The member's data directory
    #[arg(long, value_name = "DIR")]
    data_dir: String,
    /// Report what would be done and what would be lost, without changing anything
    #[arg(long)]
    dry_run: bool,
    /// Omit the damaged versions whose keys are lost too. Those keys silently return to an earlier state
    #[arg(long)]
    skip_damaged: bool,
    /// The file for the backup of the history [default: before-recovery-CLUSTER.db, inside the data
    /// directory]
    #[arg(long, value_name = "FILE")]
    backup: Option<PathBuf>,
}

pub fn run(args: Args) -> anyhow::Result<()> {
    let report = force_new_cluster::recover(
        Path::new(&args.data_dir),
        args.dry_run,
        args.skip_damaged,
        args.backup.as_deref(),
    )?;
    super::print(summary(&report))
}

fn summary(report: &Report) -> String {
    let found = &report.findings;
    let other_members = found.members.iter().filter(|(id, _)| **id != report.member_id);
    let mut other_members: Vec<String> = other_members
        .map(|(id, (node, votes))| {
            // A member that was added but never started has no name.
            let name = if node.name.is_empty() {
                node.peer_urls.join(",")
            } else {
                node.name.to_string()
            };
            let learner = if *votes { "" } else { ", learner" };
            format!("{name} ({id:x}{learner})")
        })
        .collect();
    other_members.sort();
    let other_members = if other_members.is_empty() {
        "none".to_string()
    } else {
        other_members.join(", ")
    };
    let (term, index) = found.last.unwrap_or_default();
    let mut lines = vec![
        format!(
            "member:       {} ({:x}) of cluster {:x}",
            report.name, report.member_id, report.old_cluster_id
        ),
        format!("left behind:  {other_members}"),
        format!("last entry:   term {term}, index {index}"),
        format!(
            "committed:    up to index {}, according to this member",
            found.committed
        ),
        format!(
            "uncertain:    {} later entries; they may have been acknowledged, so all are kept",
            found.possibly_uncommitted()
        ),
        "lost:         entries that never reached this disk; a disk with a later last entry (term first, \
         then index) has more"
            .to_string(),
    ];
    if let Some(damage) = &found.damage {
        lines.push(format!("damage:       {}", damage.what));
        lines.push(match (found.loss(), report.new_cluster_id) {
            (None, _) => "destroyed:    no entries".to_string(),
            (Some(loss), None) if !report.is_state_trusted => format!(
                "destroyed:    {loss}; the applied state is missing, or cannot be trusted after a crash"
            ),
            (Some(loss), None) => {
                format!(
                    "destroyed:    {loss}, unless the applied state has them, which a dry run does not open"
                )
            }
            (Some(loss), Some(_)) => {
                format!("destroyed:    {loss}; the old files were kept as wal/*.damaged and state.damaged")
            }
        });
    }
    if let Some(damage) = &report.unusable_snapshot {
        lines.push(match (&damage.skippable, report.new_cluster_id) {
            (Some(revisions), Some(_)) => format!(
                "skipped:      damaged versions in revisions {revisions}, so their keys have an earlier state: {}",
                damage.what
            ),
            _ => format!("damage:       {damage}; the recovery fails unless the applied state is intact"),
        });
    }
    if let Some(divergence) = &report.divergence {
        lines.push(format!(
            "warning:      {divergence}; recover a member of that majority if one has survived"
        ));
    }
    if report.was_removed {
        lines.push(
            "warning:      this member was removed from its cluster, or was being removed; if that cluster \
             is still running, this data is stale"
                .to_string(),
        );
    }
    if let Some(skipped) = &report.skipped {
        lines.push(format!(
            "revision:     advanced from {} to {}, and compacted there",
            skipped.from, skipped.to
        ));
        lines.push(match &skipped.backup {
            Some(file) => format!("history:      saved in {}", file.display()),
            None => "history:      none to save, because it was already compacted".to_string(),
        });
    }
    lines.push(match report.new_cluster_id {
        None => "nothing was changed".to_string(),
        Some(id) => format!(
            "cluster {id:x} now consists of this member alone: start it with its usual command, then add \
             members; move the data directories of the old members aside"
        ),
    });
    lines.join("\n") + "\n"
}
