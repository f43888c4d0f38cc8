//! Parses user input that both a member's settings and the command line accept.

use std::io;
use std::str::FromStr;

/// Decodes a text file: UTF-8, or UTF-16 with a byte-order mark, as PowerShell's `>` writes it.
pub fn decode_text(bytes: &[u8]) -> io::Result<String> {
    let utf16 = |bytes: &[u8], unit: fn([u8; 2]) -> u16| {
        let (units, rest) = bytes.as_chunks::<2>();
        let text = String::from_utf16(&units.iter().map(|pair| unit(*pair)).collect::<Vec<_>>());
        text.ok().filter(|_| rest.is_empty())
    };
    let text = match bytes {
        [0xff, 0xfe, rest @ ..] => utf16(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => utf16(rest, u16::from_be_bytes),
        [0xef, 0xbb, 0xbf, rest @ ..] => String::from_utf8(rest.to_vec()).ok(),
        _ => String::from_utf8(bytes.to_vec()).ok(),
    };
    text.ok_or_else(|| {
        io::Error::other("the file is neither UTF-8 nor UTF-16 with a byte-order mark: save it as UTF-8")
    })
}

/// A cluster in an archive, and optionally one of its timelines.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClusterSelector {
    /// The cluster ID.
    pub id: u64,
    /// The timeline's number; `None` selects the newest.
    pub timeline: Option<u32>,
}

impl FromStr for ClusterSelector {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<ClusterSelector, &'static str> {
        const EXPECTED: &str =
            "expected a hexadecimal cluster ID, optionally followed by a timeline such as .2";
        let (id, timeline) = text
            .split_once('.')
            .map_or((text, None), |(id, number)| (id, Some(number)));
        Ok(ClusterSelector {
            id: u64::from_str_radix(id, 16).map_err(|_| EXPECTED)?,
            timeline: timeline.map(str::parse).transpose().map_err(|_| EXPECTED)?,
        })
    }
}
