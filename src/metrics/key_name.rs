//! The names under which the keys of a request are counted.

/// Longer names are truncated.
const MAX_NAME_CHARS: usize = 96;
/// A key counts for this many of its folders, such as `/registry/` and `/registry/pods/`.
const FOLDER_DEPTH: usize = 2;
/// Ends the name of a prefix.
pub const WILDCARD: char = '*';

/// A key, or all keys with a prefix.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct KeyName<'a> {
    bytes: &'a [u8],
    is_prefix: bool,
}

impl<'a> KeyName<'a> {
    /// A range is named after the longest prefix that contains it, so that all pages of a list count together.
    pub fn of(key: &'a [u8], range_end: &[u8]) -> KeyName<'a> {
        if range_end.is_empty() {
            return KeyName {
                bytes: key,
                is_prefix: false,
            };
        }
        // This end means that the range has none.
        if range_end == b"\0" {
            return KeyName {
                bytes: &[],
                is_prefix: true,
            };
        }
        let common = key.iter().zip(range_end).take_while(|(a, b)| a == b).count();
        // The end of a prefix's range is that prefix, with its last byte increased.
        let ends_prefix = key
            .get(common)
            .and_then(|byte| byte.checked_add(1))
            .is_some_and(|next| range_end[common..] == [next]);
        KeyName {
            bytes: &key[..common + usize::from(ends_prefix)],
            is_prefix: true,
        }
    }

    /// The outermost folders that contain the name, and then the name itself.
    pub fn with_folders(self) -> impl Iterator<Item = KeyName<'a>> {
        let slashes = (1..self.bytes.len()).filter(move |at| self.bytes[*at] == b'/');
        let folder = move |at: usize| KeyName {
            bytes: &self.bytes[..=at],
            is_prefix: true,
        };
        let folders = slashes.take(FOLDER_DEPTH).map(folder);
        folders.filter(move |folder| *folder != self).chain([self])
    }

    pub fn text(self) -> String {
        let mut text = key_text(self.bytes);
        if let Some((end, _)) = text.char_indices().nth(MAX_NAME_CHARS) {
            text.replace_range(end.., "…");
        }
        if self.is_prefix {
            text.push(WILDCARD);
        }
        text
    }
}

/// Escapes the bytes that are not UTF-8. Whatever displays the text escapes its control characters.
pub fn key_text(key: &[u8]) -> String {
    let chunks = key.utf8_chunks();
    String::from_iter(chunks.map(|chunk| format!("{}{}", chunk.valid(), chunk.invalid().escape_ascii())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_counts_for_its_key_or_prefix_and_two_folders() {
        for (key, range_end, expected) in [
            (&b"name"[..], &b""[..], "name"),
            (b"a/b/c/d", b"", "a/* a/b/* a/b/c/d"),
            (b"/r/pods/", b"/r/pods0", "/r/* /r/pods/*"),
            (b"/r/pods/web\0", b"/r/pods0", "/r/* /r/pods/*"),
            (b"job10", b"job30", "job*"),
            (b"\0", b"\0", "*"),
            (b"k", b"\0", "*"),
            (b"\xff/\xfe", b"", r"\xff/* \xff/\xfe"),
        ] {
            let names = KeyName::of(key, range_end).with_folders().map(KeyName::text);
            assert_eq!(Vec::from_iter(names).join(" "), expected);
        }
    }
}
