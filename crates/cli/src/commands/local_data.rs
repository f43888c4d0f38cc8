//! The interface to backups and archives, for `snapshot`, `revert` and `history`.
//!
//! Reading those files needs the storage code, which this crate does not depend on. The `pontoon` binary
//! implements [`LocalData`] and passes it to [`Command::run`](super::Command::run).

use std::path::{Path, PathBuf};

use bytes::Bytes;
use pontoon_proto::input::ClusterSelector;
use pontoon_proto::pb::mvccpb::KeyValue;
use pontoon_proto::pb::pontoon::client::Change;

use super::snapshot;
use crate::terminal::args::prefix_range;
use crate::terminal::error::CommandError;
use crate::terminal::global_options::GlobalOptions;
use crate::terminal::time::Time;

/// Reads data that is stored outside the cluster.
#[tonic::async_trait(?Send)]
pub trait LocalData {
    /// Runs a subcommand of `snapshot`.
    async fn snapshot(&self, global: &GlobalOptions, command: snapshot::Command) -> Result<(), CommandError>;

    /// Returns the live key-value pairs with the selected keys in a backup file.
    fn backup_pairs(&self, file: &Path, keys: KeyFilter<'_>) -> Result<BackupPairs, CommandError>;

    /// Returns the newest changes in an archive that match `query`.
    async fn archived_changes(&self, query: &ArchiveQuery<'_>) -> Result<ArchivedChanges, CommandError>;

    /// Returns the pairs with the selected keys at the start of `query`.
    async fn archived_pairs(
        &self,
        query: &IntervalQuery<'_>,
        keys: KeyFilter<'_>,
    ) -> Result<BackupPairs, CommandError>;

    /// Returns the state of a range at a point in an archive, and its changes since.
    async fn archived_interval(&self, query: &IntervalQuery<'_>) -> Result<ArchivedInterval, CommandError>;
}

/// Selects keys. The selected pairs are held in memory.
pub type KeyFilter<'a> = &'a (dyn Fn(&[u8]) -> bool + Sync);

/// A key or a range of keys, as in a `RangeRequest`.
#[derive(Clone, Debug)]
pub struct KeyRange {
    pub key: Bytes,
    /// Empty for the single key `key`, and `\0` for all keys from `key` on.
    pub range_end: Bytes,
}

impl KeyRange {
    pub fn of_prefix(prefix: Bytes) -> KeyRange {
        let (key, range_end) = prefix_range(prefix);
        KeyRange { key, range_end }
    }

    pub fn contains(&self, key: &[u8]) -> bool {
        match &self.range_end[..] {
            b"" => *key == self.key,
            b"\0" => key >= &self.key[..],
            end => key >= &self.key[..] && key < end,
        }
    }
}

/// A range of keys in a backup.
pub struct BackupPairs {
    /// The revision of the backup.
    pub revision: i64,
    /// The cluster that the backup was taken from, if it records that.
    pub cluster_id: Option<u64>,
    /// The pairs in key order, with their values and leases.
    pub pairs: Box<dyn Iterator<Item = Result<KeyValue, CommandError>>>,
}

/// Selects changes in an archive.
pub struct ArchiveQuery<'a> {
    /// A directory, or `s3://BUCKET/PREFIX`.
    pub location: &'a str,
    pub options: &'a ArchiveOptions,
    pub range: &'a KeyRange,
    /// The maximum number of changes; at least 1.
    pub limit: usize,
    /// If set, selects only changes whose stamp is not earlier. In milliseconds since the Unix epoch.
    pub min_time_ms: Option<i64>,
    /// Other changes do not count towards the limit.
    pub is_selected: &'a (dyn Fn(&Change) -> bool + Sync),
}

pub struct ArchivedChanges {
    /// Newest first.
    pub changes: Vec<Change>,
    /// The first and last revisions that the archive lacks. The last gap has no end.
    pub gaps: Vec<(i64, i64)>,
}

/// Selects the history of a range in an archive, from one point on.
pub struct IntervalQuery<'a> {
    pub location: &'a str,
    pub options: &'a ArchiveOptions,
    pub range: &'a KeyRange,
    pub start: Point,
    /// The cluster that the history must belong to.
    pub cluster_id: u64,
}

#[derive(Clone, Copy)]
pub enum Point {
    Revision(i64),
    Time(Time),
}

/// A part of an archive that has no gap.
pub struct ArchivedInterval {
    pub start: BackupPairs,
    /// All changes after `start`, up to `last_revision`, newest first.
    pub changes: Vec<Change>,
    pub last_revision: i64,
}

// The options of every command that reads an archive. A doc comment would replace those commands' help.
#[derive(clap::Args, Clone, Debug, Default, PartialEq)]
pub struct ArchiveOptions {
    /// File with the archive's encryption key
    // The global option `--key` has the ID `key_file`.
    #[arg(id = "archive_key_file", long = "key-file", value_name = "FILE")]
    pub key_file: Option<PathBuf>,
    /// Cluster ID in hexadecimal, or ID.N for one of its timelines [default: the newest timeline]
    #[arg(id = "archive_cluster", long = "cluster", value_name = "ID")]
    pub cluster: Option<ClusterSelector>,
    /// S3: get credentials from the metadata service of this instance or container
    #[arg(long)]
    pub instance_credentials: bool,
}

impl ArchiveOptions {
    /// Fails if an option is set, for a command that has no `--archive`.
    pub(super) fn reject(&self) -> Result<(), CommandError> {
        if *self == ArchiveOptions::default() {
            return Ok(());
        }
        Err(CommandError::bad_arguments(
            "the options for reading an archive require --archive",
        ))
    }
}
