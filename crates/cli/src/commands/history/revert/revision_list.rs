//! A list of revisions, such as `5,7-9`.

use std::fmt;
use std::str::FromStr;

/// Disjoint ranges of revisions, each with its first and its last one, in ascending order.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RevisionList(Vec<(i64, i64)>);

impl RevisionList {
    /// Adds a revision that is above all others.
    pub fn push(&mut self, revision: i64) {
        match self.0.last_mut() {
            Some((_, last)) if *last + 1 == revision => *last = revision,
            _ => self.0.push((revision, revision)),
        }
    }

    pub fn contains(&self, revision: i64) -> bool {
        let next = self.0.partition_point(|(_, last)| *last < revision);
        self.0.get(next).is_some_and(|(first, _)| *first <= revision)
    }

    /// The first and the last revision.
    pub fn bounds(&self) -> Option<(i64, i64)> {
        Some((self.0.first()?.0, self.0.last()?.1))
    }

    pub fn has_gaps(&self) -> bool {
        self.0.len() > 1
    }
}

impl FromStr for RevisionList {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<RevisionList, Self::Err> {
        let range = |text: &str| {
            let (first, last) = text.split_once('-').unwrap_or((text, text));
            let (first, last) = (first.trim().parse().ok()?, last.trim().parse().ok()?);
            (1..=last).contains(&first).then_some((first, last))
        };
        let ranges: Option<Vec<(i64, i64)>> = text.split(',').map(range).collect();
        let ranges = ranges.filter(|ranges| ranges.array_windows().all(|[a, b]| a.1 < b.0));
        ranges
            .map(RevisionList)
            .ok_or("expected revisions in ascending order, such as 5,7-9")
    }
}

impl fmt::Display for RevisionList {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let range = |(first, last): &(i64, i64)| {
            if first == last {
                first.to_string()
            } else {
                format!("{first}-{last}")
            }
        };
        f.write_str(&Vec::from_iter(self.0.iter().map(range)).join(","))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn list_round_trips_and_contains_only_its_revisions() {
        let mut list = RevisionList::default();
        [5, 7, 8, 9].into_iter().for_each(|revision| list.push(revision));
        assert_eq!(list.to_string(), "5,7-9");
        assert_eq!("5,7-9".parse(), Ok(list.clone()));
        assert_eq!(
            Vec::from_iter((0..12).filter(|revision| list.contains(*revision))),
            [5, 7, 8, 9]
        );
        for invalid in ["", "0", "9-7", "7,5", "5-7,7", "5,", "-5"] {
            assert!(invalid.parse::<RevisionList>().is_err(), "{invalid}");
        }
    }
}
