//! Subject alternative names and name constraints, which both consist of `GeneralName`s.

use std::net::IpAddr;

use super::reader::{Reader, constructed, primitive};
use super::uri;

const EMAIL: u8 = primitive(1);
const DNS: u8 = primitive(2);
const URI: u8 = primitive(6);
const IP: u8 = primitive(7);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GeneralName<'a> {
    Email(&'a str),
    Dns(&'a str),
    Uri(&'a str),
    /// An address. In a name constraint, an address and a mask.
    Ip(&'a [u8]),
    /// The encoding of a name with any other tag, including the constructed variants of those above. Go
    /// ignores it.
    Other(&'a [u8]),
}

impl<'a> GeneralName<'a> {
    /// Reads a subject alternative name.
    pub fn read_alternative(reader: &mut Reader<'a>) -> Option<Self> {
        GeneralName::read(reader).filter(|name| match name {
            GeneralName::Uri(text) => uri::host(text).is_some(),
            GeneralName::Ip(address) => matches!(address.len(), 4 | 16),
            _ => true,
        })
    }

    /// Reads the content of a `GeneralSubtree`.
    fn read_subtree(reader: &mut Reader<'a>) -> Option<Self> {
        let base = GeneralName::read(reader)?;
        // The minimum and the maximum, which Go ignores.
        reader.optional_count(primitive(0))?;
        reader.optional_count(primitive(1))?;
        let is_suffix = |text: &str| text.is_empty() || is_domain(text.trim_prefix('.'));
        let is_valid = match base {
            GeneralName::Email(mailbox) if mailbox.contains('@') => is_mailbox(mailbox),
            GeneralName::Email(domain) | GeneralName::Dns(domain) => is_suffix(domain),
            GeneralName::Uri(domain) => is_suffix(domain) && domain.parse::<IpAddr>().is_err(),
            GeneralName::Ip(range) => matches!(range.len(), 8 | 32) && is_mask(&range[range.len() / 2..]),
            GeneralName::Other(_) => true,
        };
        is_valid.then_some(base)
    }

    fn read(reader: &mut Reader<'a>) -> Option<Self> {
        let element = reader.element()?;
        let text = || {
            str::from_utf8(element.content)
                .ok()
                .filter(|text| text.is_ascii())
        };
        match element.tag {
            EMAIL => text().map(GeneralName::Email),
            DNS => text().map(GeneralName::Dns),
            URI => text().map(GeneralName::Uri),
            IP => Some(GeneralName::Ip(element.content)),
            _ => Some(GeneralName::Other(element.encoded)),
        }
    }

    /// Whether Go evaluates this kind of name.
    pub fn is_supported(&self) -> bool {
        !matches!(self, GeneralName::Other(_))
    }
}

pub struct NameConstraints<'a> {
    pub permitted: Vec<GeneralName<'a>>,
    pub excluded: Vec<GeneralName<'a>>,
}

impl<'a> NameConstraints<'a> {
    /// Reads the content of the extension's sequence.
    pub fn read(reader: &mut Reader<'a>) -> Option<Self> {
        let subtrees = |list: &mut Reader<'a>| list.sequences(GeneralName::read_subtree);
        let constraints = NameConstraints {
            permitted: reader.optional(constructed(0), subtrees)?.unwrap_or_default(),
            excluded: reader.optional(constructed(1), subtrees)?.unwrap_or_default(),
        };
        Some(constraints).filter(|constraints| constraints.all().count() > 0)
    }

    pub fn all(&self) -> impl Iterator<Item = &GeneralName<'a>> {
        self.permitted.iter().chain(&self.excluded)
    }
}

/// Whether all labels are non-empty, printable ASCII.
pub fn is_domain(name: &str) -> bool {
    let is_label = |label: &str| !label.is_empty() && label.bytes().all(|byte| byte.is_ascii_graphic());
    name.split('.').all(is_label)
}

/// Whether this is an email address without quotes or escapes.
pub fn is_mailbox(mailbox: &str) -> bool {
    mailbox.split_once('@').is_some_and(|(local, domain)| {
        is_domain(local) && is_domain(domain) && !local.contains(|c| "\"(),:;<>[\\]".contains(c))
    })
}

/// Whether all ones precede all zeros.
fn is_mask(mask: &[u8]) -> bool {
    let bits = mask
        .iter()
        .flat_map(|byte| (0..8).rev().map(move |bit| byte >> bit & 1));
    bits.is_sorted_by(|high, low| high >= low)
}
