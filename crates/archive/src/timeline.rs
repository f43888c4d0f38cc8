//! The files of one timeline: their names, and the contents of its records and manifests.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;
use prost::Message;

use super::damage::Damage;
use super::files::if_intact;
use super::names::{BaseFile, BaseName, ClusterId, SegmentName, TimelineId, parse_mark, revision_prefix};
use super::records::{Manifest, Mark, Origin};
use super::segment::StoredSegment;
use super::{Archive, KeyMismatch};

#[derive(Clone)]
pub struct Timeline {
    pub id: TimelineId,
    /// The root of its family tree, and its place in the order of timelines. [`Location`] sets both.
    ///
    /// [`Location`]: super::location::Location
    pub family: ClusterId,
    pub sequence: u64,
    /// Format 1 has neither an origin nor a mark.
    pub origin: Option<Origin>,
    pub mark: Option<Mark>,
    /// The sessions that have a mark, in ascending order.
    pub sessions: Vec<u64>,
    /// The bases whose manifest is intact. A manifest of format 1 is empty without the key.
    pub bases: BTreeMap<BaseName, Manifest>,
    /// All manifests and parts, with their sizes in bytes.
    pub base_files: BTreeMap<BaseFile, u64>,
    /// The segments, with their sizes in bytes.
    pub segments: BTreeMap<SegmentName, u64>,
    /// The paths of parts and segments that are known to be damaged.
    pub damaged: BTreeSet<String>,
    /// The records and manifests that are damaged.
    pub damaged_records: Vec<Damage>,
    /// Set if the key does not fit a record, whose contents are then not authenticated.
    pub key_mismatch: Option<KeyMismatch>,
    /// Whether the key, or its absence, fits any record. A mismatch then means that a file was replaced.
    pub has_key_match: bool,
}

impl Timeline {
    pub fn empty(id: TimelineId) -> Timeline {
        Timeline {
            id,
            family: id.cluster,
            sequence: 0,
            origin: None,
            mark: None,
            sessions: Vec::new(),
            bases: BTreeMap::new(),
            base_files: BTreeMap::new(),
            segments: BTreeMap::new(),
            damaged: BTreeSet::new(),
            damaged_records: Vec::new(),
            key_mismatch: None,
            has_key_match: false,
        }
    }

    /// Lists everything again, except the segments before the newest known one. Each file is listed before
    /// those that it refers to, so a running archiver does not make any look missing. Manifests are immutable,
    /// so those in `bases` are not read again.
    pub(super) async fn refresh(&mut self, archive: &Archive) -> Result<()> {
        let mut known = std::mem::take(&mut self.bases);
        known.retain(|_, _| self.key_mismatch.is_none());
        self.load_records(archive).await?;
        let base_file = |name: &str, bytes: u64| Some((BaseFile::parse(name)?, bytes));
        let base_files = archive.list(&self.id.bases(), "", base_file).await?;
        for (file, bytes) in base_files.iter().filter(|(file, _)| file.part.is_none()) {
            let manifest = match known.remove(&file.base) {
                Some(manifest) if self.base_files.get(file) == Some(bytes) => Some(manifest),
                _ => self.read_record(archive, &file.path(self.id)).await?,
            };
            self.bases.extend(manifest.map(|manifest| (file.base, manifest)));
        }
        self.base_files = base_files.into_iter().collect();
        let newest = self.segments.keys().next_back();
        let after = newest.map(|name| revision_prefix(name.first)).unwrap_or_default();
        let segment = |name: &str, bytes: u64| Some((SegmentName::parse(name)?, bytes));
        let segments = archive.list(&self.id.changes(), &after, segment).await?;
        self.segments.extend(segments);
        Ok(())
    }

    /// Reads the origin and the newest intact mark.
    pub(super) async fn load_records(&mut self, archive: &Archive) -> Result<()> {
        self.damaged_records.clear();
        self.key_mismatch = None;
        self.sessions = archive
            .list(&self.id.records(), "", |name, _| parse_mark(name))
            .await?;
        self.mark = None;
        for session in self.sessions.clone().into_iter().rev() {
            self.mark = self.read_record(archive, &self.id.mark(session)).await?;
            if self.mark.is_some() {
                break;
            }
        }
        self.origin = self.read_record(archive, &self.id.origin()).await?;
        Ok(())
    }

    async fn read_record<T: Message + Default>(
        &mut self,
        archive: &Archive,
        path: &str,
    ) -> Result<Option<T>> {
        let downloaded = archive.download(path).await;
        if let Some(damage @ Damage::Corrupt(..)) = downloaded.as_ref().err().and_then(|e| e.downcast_ref()) {
            self.damaged_records.push(damage.clone());
        }
        let Some(file) = if_intact(downloaded)? else {
            return Ok(None);
        };
        let readable = file.readable();
        let contents = match archive.unseal(path, file) {
            Ok(file) => {
                self.has_key_match = true;
                file.contents
            }
            Err(error) => {
                self.key_mismatch = Some(error.downcast()?);
                readable.unwrap_or_default()
            }
        };
        let record = T::decode(contents).map_err(|error| Damage::corrupt(path, error));
        Ok(record.map_err(|damage| self.damaged_records.push(damage)).ok())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.base_files.is_empty() && self.segments.is_empty() && self.origin.is_none() && self.mark.is_none()
    }

    pub fn files(&self) -> usize {
        self.base_files.len() + self.segments.len()
    }

    pub fn bytes(&self) -> u64 {
        self.base_files.values().chain(self.segments.values()).sum()
    }

    /// The paths of parts and segments whose size alone shows that they are damaged.
    pub(super) fn empty_files(&self) -> impl Iterator<Item = String> {
        let parts = self
            .base_files
            .iter()
            .filter(|(file, bytes)| file.part.is_some() && **bytes == 0);
        let segments = self.segments.iter().filter(|(_, bytes)| **bytes == 0);
        let segments = segments.map(|(segment, _)| segment.path(self.id));
        parts.map(|(file, _)| file.path(self.id)).chain(segments)
    }

    /// The newest revision that any file mentions, even if it cannot be restored.
    pub(super) fn newest_revision(&self) -> i64 {
        let bases = self.base_files.keys().map(|file| file.base.revision);
        let marked = self.mark.as_ref().and_then(Mark::tip);
        let segments = self.segments.keys().chain(&marked).map(|segment| segment.last);
        let started = self.origin.as_ref().map(|origin| origin.start_revision);
        bases.chain(segments).chain(started).max().unwrap_or(0)
    }

    /// When archiving started, if that is recorded.
    pub(super) fn start_ms(&self) -> i64 {
        self.origin.as_ref().map_or(i64::MIN, |origin| origin.start_ms)
    }

    /// The time up to which every change was archived. A stamp proves that for all earlier times.
    pub fn complete_ms(&self) -> i64 {
        let marked = self.mark.as_ref().map_or(0, |mark| mark.complete_ms);
        self.stamped_ms().max(marked)
    }

    /// The time of the newest revision, or 0 if it is unknown.
    pub(super) fn stamped_ms(&self) -> i64 {
        let has_expired = |marked: &SegmentName| self.segments.keys().next() > Some(marked);
        let marked = self
            .mark
            .as_ref()
            .and_then(Mark::tip)
            .filter(|it| !has_expired(it));
        let segments: Vec<SegmentName> = match marked {
            // The mark can be behind. A segment that does not follow it is on another branch.
            Some(marked) => std::iter::successors(Some(marked), |tip| self.successor(*tip)).collect(),
            None => self.segments.keys().copied().collect(),
        };
        let newest = segments
            .into_iter()
            .filter(|it| it.has_revisions())
            .max_by_key(|it| it.last);
        newest.map_or(0, |segment| segment.time_ms)
    }

    fn successor(&self, segment: SegmentName) -> Option<SegmentName> {
        let later = self.segments.range(segment..).map(|(name, _)| *name);
        later
            .take_while(|it| it.first <= segment.last + 1)
            .find(|it| it.previous == Some(segment.random) && it.position() > segment.position())
    }

    /// The newest segment that the mark names, if it is ahead of all files. Those after them were lost, were
    /// not copied, or are missing from the listing.
    pub(super) fn missing_end(&self) -> Option<SegmentName> {
        let marked = self.mark.as_ref()?.tip()?;
        let reaches_mark = |(name, base): (&BaseName, &Manifest)| {
            name.revision > marked.last || base.anchor == marked.to_string() && base.includes_anchor
        };
        let is_ahead = self.segments.keys().all(|it| it.position() < marked.position())
            && !self.bases.iter().any(reaches_mark);
        is_ahead.then_some(marked)
    }

    /// The damage of the newest mark. An earlier one, or none, then stands in for it and can hide a missing end.
    pub(super) fn damaged_mark(&self) -> Option<&Damage> {
        let path = self.id.mark(*self.sessions.last()?);
        self.damaged_records.iter().find(|damage| damage.path() == path)
    }

    /// The bases that have parts but no manifest.
    pub(super) fn unfinished_bases(&self) -> Vec<BaseName> {
        let mut bases: Vec<BaseName> = self.base_files.keys().map(|file| file.base).collect();
        bases.dedup();
        bases.retain(|base| !self.base_files.contains_key(&base.manifest()));
        bases
    }

    /// The parts that a base must have.
    pub(super) fn parts(&self, base: BaseName) -> impl Iterator<Item = BaseFile> + use<> {
        let listed = self.base_files.range(base.part(0)..=base.part(u32::MAX)).count() as u32;
        // One more than are listed is enough to show that a part is missing.
        let parts = match self.bases.get(&base).map_or(0, |manifest| manifest.parts) {
            0 => listed.max(1),
            parts => parts.min(listed + 1),
        };
        (0..parts).map(move |part| base.part(part))
    }

    /// A name of format 1 has no link to its predecessor. So only a segment's contents show that a segment
    /// before it is lost, if that one held only users and roles.
    pub(super) fn check_predecessor(&self, segment: &StoredSegment) -> Result<(), Damage> {
        let oldest = self.bases.keys().next().map_or(0, |base| base.revision);
        match segment.previous.filter(|_| segment.name.previous.is_none()) {
            Some(lost)
                if !lost.has_revisions() && lost.last >= oldest && !self.segments.contains_key(&lost) =>
            {
                let cause = Damage::Missing(lost.path(self.id));
                Err(Damage::corrupt(&segment.name.path(self.id), cause))
            }
            _ => Ok(()),
        }
    }
}
