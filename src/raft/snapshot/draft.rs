//! A snapshot that is being written.
//!
//! Its blocks are always in value files, which an engine can hard-link instead of copying them. A snapshot of
//! this member's state links the engine's files. Any other snapshot writes its own.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use pontoon_store::state::{SnapshotRecord, SnapshotSource, stored_block};
use pontoon_store::storage::fs::Fs;
use pontoon_store::storage::{self, LinkTargets, ValueFileWriter};

use super::file::{TempFile, verify};
use super::format::{Format, SnapshotWriter};
use super::names::{ValueFileNumbers, value_file_name};
use crate::raft::{Snapshot, SnapshotMeta};

/// Where a draft is written.
pub struct Destination {
    pub fs: Arc<dyn Fs>,
    /// The temporary file. The value files are in the same directory.
    pub path: PathBuf,
    pub numbers: ValueFileNumbers,
    /// The size of a full value file.
    pub value_file_bytes: u64,
}

/// Dropping a draft removes all its files.
pub struct Draft {
    writer: SnapshotWriter,
    /// The value file that is being filled.
    values: Option<ValueFileWriter>,
    value_file_bytes: u64,
    files: Files,
}

struct Files {
    meta: SnapshotMeta,
    numbers: ValueFileNumbers,
    temp: TempFile,
}

impl Files {
    /// Names another value file.
    fn add(&mut self) -> (u32, PathBuf) {
        let number = self.numbers.next();
        let path = self.temp.path.with_file_name(value_file_name(&self.meta, number));
        self.temp.value_files.push(path.clone());
        (number, path)
    }
}

impl Draft {
    pub fn create(to: Destination, format: Format, meta: SnapshotMeta) -> io::Result<Draft> {
        let temp = TempFile {
            fs: to.fs,
            path: to.path,
            value_files: Vec::new(),
        };
        Ok(Draft {
            writer: SnapshotWriter::create(&*temp.fs, &temp.path, format, &meta)?,
            values: None,
            value_file_bytes: to.value_file_bytes,
            files: Files {
                meta,
                numbers: to.numbers,
                temp,
            },
        })
    }

    /// Adds the next record.
    pub fn add(&mut self, record: &Bytes) -> io::Result<()> {
        let Some((key, block)) = stored_block(record).map_err(io::Error::other)? else {
            return self.writer.record(record);
        };
        let mut values = match self.values.take() {
            Some(values) => values,
            None => {
                let (number, path) = self.files.add();
                ValueFileWriter::new(self.files.temp.fs.create(&path)?, number)
            }
        };
        let pointer = values.append(&key, &block)?;
        if pointer.end() >= self.value_file_bytes {
            values.finish()?;
        } else {
            self.values = Some(values);
        }
        self.writer.linked(record[0], &pointer)
    }

    /// Adds all records of a state. Fails with `StorageFull` once the disk no longer `has_space`.
    pub fn link(&mut self, source: &SnapshotSource, has_space: impl Fn() -> bool) -> io::Result<()> {
        let fs = self.files.temp.fs.clone();
        let names = RefCell::new((&mut self.files, BTreeMap::new()));
        let link_of = |engine_number: u32| -> (u32, PathBuf) {
            let (files, links) = &mut *names.borrow_mut();
            links.entry(engine_number).or_insert_with(|| files.add()).clone()
        };
        let targets = LinkTargets {
            fs: &*fs,
            of: &|number| link_of(number).1,
        };
        let writer = &mut self.writer;
        let exported = source.export_records(&targets, |record| {
            let written = writer.written();
            match record {
                SnapshotRecord::Inline(record) => writer.record(&record)?,
                SnapshotRecord::Linked(kind, pointer) => {
                    writer.linked(kind, &pointer.in_file(link_of(pointer.file()).0))?;
                }
            }
            // The check measures the disk, so it runs only when the writer has written more.
            if writer.written() > written && !has_space() {
                return Err(io::Error::from(io::ErrorKind::StorageFull).into());
            }
            Ok(())
        });
        exported.map_err(|error| match error {
            storage::Error::DiskFull(why) => io::Error::new(io::ErrorKind::StorageFull, why),
            error => io::Error::other(error),
        })
    }

    /// When this returns, the snapshot is durable under its temporary name, and has been read back.
    pub fn finish(self) -> io::Result<Snapshot> {
        let temp = self.files.temp;
        self.values.map_or(Ok(()), ValueFileWriter::finish)?;
        self.writer.finish()?;
        // The names of the value files must be durable before the snapshot is renamed.
        temp.fs.sync_dir(temp.path.parent().unwrap_or(Path::new(".")))?;
        let mut written = verify(&temp.fs, &temp.path)?;
        written.snapshot.temp_file = Some(Arc::new(temp));
        Ok(written)
    }
}
