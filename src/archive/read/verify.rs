//! Reads every file of a cluster, and reports all problems instead of stopping at the first.

use anyhow::Result;

use super::Reader;
use crate::archive::KeyMismatch;

impl Reader<'_> {
    /// Returns the damaged files, missing files and gaps. Fails only if the key is wrong.
    pub fn verify(&self) -> Result<Vec<String>> {
        let catalog = self.catalog;
        let mut problems: Vec<String> = Vec::new();
        let mut report = |result: Result<()>| match result {
            Err(error) if error.is::<KeyMismatch>() => Err(error),
            Err(error) => {
                problems.push(format!("{error:#}"));
                Ok(())
            }
            Ok(()) => Ok(()),
        };
        for base in &catalog.bases {
            report(self.copy_base(*base, &mut std::io::sink()))?;
        }
        // Earlier segments have expired, or are about to.
        let oldest = catalog.bases.first().map_or(0, |base| base.revision);
        for segment in self.segments("reading changes", catalog.segments.keys().copied().collect()) {
            report(segment.and_then(|segment| {
                let missing = self
                    .missing_predecessor(&segment)
                    .filter(|missing| missing.last > oldest);
                self.for_each_batch(segment, |_| Ok(()))?;
                missing.map_or(Ok(()), |missing| {
                    anyhow::bail!("{} is missing", self.path(missing))
                })
            }))?;
        }
        let mut uncovered: Vec<i64> = catalog.gaps().iter().map(|(first, _)| *first).collect();
        uncovered.extend(catalog.unfinished_bases().iter().map(|base| base.revision));
        if uncovered.is_empty() {
            uncovered.push(self.newest_revision());
        }
        for revision in uncovered
            .into_iter()
            .filter(|revision| !catalog.covers(*revision))
        {
            report(Err(self.explain(revision)))?;
        }
        Ok(problems)
    }
}
