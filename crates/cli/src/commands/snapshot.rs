//! The arguments of `snapshot`. [`LocalData`](super::LocalData) runs it.

use std::path::PathBuf;

/// Save, verify and restore backups
#[derive(clap::Subcommand)]
pub enum Command {
    /// Save a backup that has all acknowledged writes
    Save {
        /// l: fail unless an endpoint is current; s: accept any member's data, as after a loss of quorum
        /// [default: l, or s under etcd's program names]
        #[arg(long, value_name = "VALUE", value_parser = ["l", "s"], hide_possible_values = true)]
        consistency: Option<String>,
        /// Save each damaged version that has no copy as a deletion of its key, and list those versions
        #[arg(long)]
        skip_damaged: bool,
        /// Backup file; - for standard output
        file: PathBuf,
    },
    /// Verify a backup, and show its revision, key count and size
    Status {
        /// Backup file; - for standard input
        file: PathBuf,
    },
    Hashkv(HashArgs),
    /// Restore a backup into the data directory of a member of a new cluster
    ///
    /// The new cluster starts at a revision above all that the old one can have used, and is compacted there,
    /// so watchers resynchronize and fencing tokens keep increasing. If the restore fails, no member starts
    /// on the directory until you have repeated it.
    Restore(RestoreArgs),
}

/// Show a backup's key-value hash, which matches endpoint hashkv at the same revision
#[derive(clap::Args)]
pub struct HashArgs {
    /// Hash up to this revision; the latest if omitted
    #[arg(long, value_name = "N", allow_negative_numbers = true)]
    pub rev: Option<i64>,
    /// Backup file; - for standard input
    pub file: PathBuf,
}

#[derive(clap::Args)]
pub struct RestoreArgs {
    /// The member's name
    #[arg(long, value_name = "VALUE", default_value = "default")]
    pub name: String,
    /// The directory to create [default: NAME.pontoon, or NAME.etcd under etcd's program names]
    #[arg(long, value_name = "VALUE")]
    pub data_dir: Option<String>,
    /// The directory for the member's WAL [default: inside the data directory]
    #[arg(long, value_name = "VALUE")]
    pub wal_dir: Option<String>,
    /// All members of the new cluster: name=url,name=url [default: the value that the member is started with]
    #[arg(long, value_name = "VALUE")]
    pub initial_cluster: Option<String>,
    /// Token of the new cluster [default: the value that the member is started with]
    #[arg(long, value_name = "VALUE")]
    pub initial_cluster_token: Option<String>,
    /// This member's peer URLs, as in --initial-cluster
    #[arg(long, value_name = "VALUE")]
    pub initial_advertise_peer_urls: Option<String>,
    /// Accept a file without a checksum, such as member/snap/db from an etcd data directory
    #[arg(long)]
    pub skip_hash_check: bool,
    /// Increase the latest revision by exactly this amount; 0 keeps the history, for a cluster without
    /// earlier clients [default: skip all revisions that may have been used, or 0 under etcd's program names]
    #[arg(long, value_name = "VALUE")]
    pub bump_revision: Option<u64>,
    /// With --bump-revision: mark all earlier revisions as compacted, so that watchers start over
    #[arg(long)]
    pub mark_compacted: bool,
    /// Accepted for compatibility with etcdutl; has no effect
    #[arg(long, value_name = "VALUE", hide = true)]
    pub initial_memory_map_size: Option<u64>,
    /// Backup file; - for standard input
    pub file: PathBuf,
}
