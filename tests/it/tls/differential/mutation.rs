//! Changes one element of a DER structure, and corrects the lengths of the elements around it.

use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;

use super::x509::{NULL, der};

const CONSTRUCTED: u8 = 0x20;
const OCTET_STRING: u8 = 4;
/// Tags that mean something elsewhere in a certificate, and some that mean nothing.
const TAGS: &[u8] = &[
    0, 1, 2, 3, 4, 5, 6, 0x0c, 0x13, 0x14, 0x16, 0x17, 0x18, 0x1c, 0x1e, 0x30, 0x31, 0x80, 0x81, 0x82, 0x86,
    0x87, 0x89, 0xa0, 0xa1, 0xa3, 0xa4,
];
/// Bytes that are special in integers, booleans, object identifiers, host names or URIs.
const BYTES: &[u8] = b"\x00\x01\x7f\x80\xff .*%:@/[#0A";

struct Element<'a> {
    tag: u8,
    content: &'a [u8],
}

type Mutation = (&'static str, fn(&Element<'_>, &mut StdRng) -> Vec<u8>);

#[rustfmt::skip]
const MUTATIONS: &[Mutation] = &[
    ("removed", |_, _| Vec::new()),
    ("repeated", |e, _| e.encode().repeat(2)),
    ("emptied", |e, _| der(e.tag, &[])),
    ("wrapped", |e, _| der(e.tag | CONSTRUCTED, &e.encode())),
    ("unwrapped", |e, _| e.content.to_vec()),
    ("empty sibling before", |e, _| [der(e.tag, &[]), e.encode()].concat()),
    ("junk before", |e, rng| [junk(rng), e.encode()].concat()),
    ("junk after", |e, rng| [e.encode(), junk(rng)].concat()),
    ("other tag", |e, rng| der(*TAGS.choose(rng).unwrap(), e.content)),
    ("other class", |e, rng| der(e.tag ^ (rng.random_range(1..4) << 6), e.content)),
    ("constructed bit", |e, _| der(e.tag ^ CONSTRUCTED, e.content)),
    ("long tag", |e, _| [&[e.tag | 0x1f], &der(e.tag & 0x1f, e.content)[..]].concat()),
    ("long length", |e, _| [&[e.tag, 0x84], &(e.content.len() as u32).to_be_bytes()[..], e.content].concat()),
    ("indefinite length", |e, _| [&[e.tag, 0x80], e.content, &[0, 0]].concat()),
    ("truncated", |e, _| der(e.tag, &e.content[..e.content.len().saturating_sub(1)])),
    ("byte inserted", |e, rng| e.splice(0, rng)),
    ("byte replaced", |e, rng| e.splice(1, rng)),
    ("children reversed", |e, _| {
        let children: Vec<u8> = e.children().iter().rev().flat_map(Element::encode).collect();
        der(e.tag, &children)
    }),
];

impl<'a> Element<'a> {
    /// None unless `bytes` consists of whole elements.
    fn parse_all(mut bytes: &'a [u8]) -> Option<Vec<Self>> {
        let mut elements = Vec::new();
        while !bytes.is_empty() {
            let (tag, length, rest) = match bytes {
                [tag, length @ 0..=0x7f, rest @ ..] | [tag, 0x81, length, rest @ ..] => {
                    (tag, [0, *length], rest)
                }
                [tag, 0x82, high, low, rest @ ..] => (tag, [*high, *low], rest),
                _ => return None,
            };
            let (content, rest) = rest.split_at_checked(u16::from_be_bytes(length).into())?;
            elements.push(Element { tag: *tag, content });
            bytes = rest;
        }
        Some(elements)
    }

    /// The value of an extension is an octet string that contains more elements.
    fn children(&self) -> Vec<Self> {
        let is_container = self.tag & CONSTRUCTED != 0 || self.tag == OCTET_STRING;
        Element::parse_all(self.content)
            .filter(|_| is_container)
            .unwrap_or_default()
    }

    fn encode(&self) -> Vec<u8> {
        der(self.tag, self.content)
    }

    /// Replaces `count` bytes of the content with one.
    fn splice(&self, count: usize, rng: &mut StdRng) -> Vec<u8> {
        let (before, after) = self
            .content
            .split_at(rng.random_range(0..=self.content.len().saturating_sub(count)));
        let byte = *BYTES.choose(rng).unwrap();
        der(
            self.tag,
            &[before, &[byte], after.get(count..).unwrap_or_default()].concat(),
        )
    }

    /// The child indexes that lead to each descendant.
    fn paths(&self) -> Vec<Vec<usize>> {
        let mut paths = Vec::new();
        for (at, child) in self.children().iter().enumerate() {
            paths.push(vec![at]);
            paths.extend(child.paths().iter().map(|path| [&[at], &path[..]].concat()));
        }
        paths
    }

    fn replace(&self, path: &[usize], change: &mut dyn FnMut(&Element<'_>) -> Vec<u8>) -> Vec<u8> {
        let Some((at, path)) = path.split_first() else {
            return change(self);
        };
        let children = self.children();
        let mut encoded: Vec<_> = children.iter().map(Element::encode).collect();
        encoded[*at] = children[*at].replace(path, change);
        der(self.tag, &encoded.concat())
    }
}

fn junk(rng: &mut StdRng) -> Vec<u8> {
    match rng.random_range(0..3) {
        0 => NULL.to_vec(),
        1 => vec![rng.random()],
        _ => der(*TAGS.choose(rng).unwrap(), &[*BYTES.choose(rng).unwrap()]),
    }
}

/// Applies a random mutation to a random element inside `original`. Returns the result and a description.
pub fn mutate(original: &[u8], rng: &mut StdRng) -> (Vec<u8>, String) {
    let root = &Element::parse_all(original).unwrap()[0];
    let paths = root.paths();
    let path = paths.choose(rng).unwrap();
    let (name, mutation) = MUTATIONS.choose(rng).unwrap();
    let mut description = String::new();
    let mutated = root.replace(path, &mut |element| {
        let replacement = mutation(element, rng);
        description = format!("{name} at {path:?}, giving {}", replacement.escape_ascii());
        replacement
    });
    (mutated, description)
}
