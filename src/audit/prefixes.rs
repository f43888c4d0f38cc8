//! `--audit-reads`: the prefixes whose reads are logged.

use std::sync::Arc;

/// Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct Prefixes(Arc<[String]>);

impl Prefixes {
    /// `*` stands for all keys.
    pub fn new(prefixes: &[String]) -> Prefixes {
        Prefixes(prefixes.into())
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Is the same for the same prefixes in any order.
    pub fn checksum(&self) -> Option<u32> {
        let checksums = self.0.iter().map(|prefix| crc32c::crc32c(prefix.as_bytes()));
        checksums.reduce(u32::wrapping_add)
    }

    /// The prefixes that have a key within a range.
    pub fn overlapping(&self, key: &[u8], range_end: &[u8]) -> impl Iterator<Item = &str> {
        let overlaps = move |prefix: &&str| {
            let prefix = prefix.as_bytes();
            let spans_prefix = key < prefix && (range_end == [0] || range_end > prefix);
            prefix == b"*" || key.starts_with(prefix) || spans_prefix
        };
        self.0.iter().map(String::as_str).filter(overlaps)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn range_overlaps_a_prefix_if_it_could_return_one_of_its_keys() {
        let prefixes = Prefixes::new(&["s/".to_string()]);
        for (key, range_end, expected) in [
            ("s/", "", true),
            ("s/a", "z", true),
            ("\0", "\0", true),
            ("a", "s/\0", true),
            ("a", "s/", false),
            ("s", "", false),
            ("s0", "\0", false),
        ] {
            let found = prefixes.overlapping(key.as_bytes(), range_end.as_bytes()).count();
            assert_eq!(found == 1, expected, "{key:?} to {range_end:?}");
        }
        assert_eq!(
            Prefixes::new(&["*".to_string()]).overlapping(b"a", b"").count(),
            1
        );
    }
}
