//! Stores the sources of a member's unconfirmed copies, as empty files `wal/ID.source`. Otherwise a restart would
//! turn a copy into an independent vote.

use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use pontoon_store::storage::fs::Fs;

use crate::raft::recovery::open::Options;

const SUFFIX: &str = ".source";

/// All methods block on the disk.
pub(in crate::raft::recovery::repair) struct SourceFiles {
    fs: Arc<dyn Fs>,
    dir: PathBuf,
}

impl SourceFiles {
    pub fn of(options: &Options) -> SourceFiles {
        SourceFiles {
            fs: options.fs.clone(),
            dir: options.wal_dir.clone(),
        }
    }

    pub fn read(&self) -> io::Result<BTreeSet<u64>> {
        let parse = |name: &String| u64::from_str_radix(name.strip_suffix(SUFFIX)?, 16).ok();
        Ok(self.fs.list(&self.dir)?.iter().filter_map(parse).collect())
    }

    pub fn add(&self, source: u64) -> io::Result<()> {
        let mut sources = self.read()?;
        sources.insert(source);
        self.write(&sources)
    }

    pub fn write(&self, sources: &BTreeSet<u64>) -> io::Result<()> {
        let path = |id: &u64| self.dir.join(format!("{id:016x}{SUFFIX}"));
        let stored = self.read()?;
        for id in stored.difference(sources) {
            // Not synced: a source that a crash brings back is only confirmed again.
            self.fs.remove(&path(id))?;
        }
        for id in sources.difference(&stored) {
            self.fs.create(&path(id))?;
            self.fs.sync_dir(&self.dir)?;
        }
        Ok(())
    }
}
