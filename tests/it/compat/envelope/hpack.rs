//! An HPACK encoder (RFC 7541) that chooses at random among the representations of each field.

use std::collections::VecDeque;

use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;

pub type Field = (String, Vec<u8>);

/// The entries of the static table that requests use.
const STATIC: [(usize, &str, &str); 8] = [
    (1, ":authority", ""),
    (3, ":method", "POST"),
    (4, ":path", "/"),
    (6, ":scheme", "http"),
    (7, ":scheme", "https"),
    (31, "content-type", ""),
    (38, "host", ""),
    (58, "user-agent", ""),
];
const NEWEST: usize = 62;

pub struct Encoder {
    table: VecDeque<Field>,
    capacity: usize,
}

impl Encoder {
    pub fn new() -> Encoder {
        Encoder {
            table: VecDeque::new(),
            capacity: 4096,
        }
    }

    pub fn block(&mut self, fields: &[Field], rng: &mut StdRng) -> Vec<u8> {
        let mut block = Vec::new();
        if rng.random_bool(0.1) {
            self.capacity = *[0, 100, 300, 4096].choose(rng).unwrap();
            self.evict();
            integer(&mut block, 0x20, 5, self.capacity);
        }
        for field in fields {
            self.field(field, &mut block, rng);
        }
        block
    }

    fn field(&mut self, field: &Field, block: &mut Vec<u8>, rng: &mut StdRng) {
        let (name, value) = field;
        let fixed = STATIC.map(|(index, name, value)| (index, name, value.as_bytes()));
        let dynamic = (NEWEST..).zip(&self.table);
        let dynamic = dynamic.map(|(index, (name, value))| (index, name.as_str(), &value[..]));
        let named = Vec::from_iter(fixed.into_iter().chain(dynamic).filter(|entry| entry.1 == name));
        if let Some(equal) = named.iter().find(|entry| entry.2 == value)
            && rng.random_bool(0.8)
        {
            return integer(block, 0x80, 7, equal.0);
        }
        let entry = named.choose(rng).filter(|_| rng.random_bool(0.7));
        let index = entry.map_or(0, |entry| entry.0);
        // With indexing, without it, or never indexed.
        let (flags, bits) = *[(0x40, 6), (0x40, 6), (0, 4), (0x10, 4)].choose(rng).unwrap();
        integer(block, flags, bits, index);
        if index == 0 {
            string(block, name.as_bytes(), rng.random());
        }
        string(block, value, rng.random());
        if flags == 0x40 {
            self.table.push_front(field.clone());
            self.evict();
        }
    }

    fn evict(&mut self) {
        let size = |(name, value): &Field| name.len() + value.len() + 32;
        while self.table.iter().map(size).sum::<usize>() > self.capacity {
            self.table.pop_back();
        }
    }
}

fn string(block: &mut Vec<u8>, text: &[u8], is_huffman: bool) {
    let mut encoded = Vec::new();
    if is_huffman {
        httlib_huffman::encode(text, &mut encoded).unwrap();
    } else {
        encoded.extend(text);
    }
    integer(block, u8::from(is_huffman) << 7, 7, encoded.len());
    block.extend(encoded);
}

fn integer(block: &mut Vec<u8>, flags: u8, bits: u32, value: usize) {
    let most = (1 << bits) - 1;
    block.push(flags | value.min(most) as u8);
    if let Some(rest) = value.checked_sub(most) {
        prost::encode_length_delimiter(rest, block).unwrap();
    }
}
