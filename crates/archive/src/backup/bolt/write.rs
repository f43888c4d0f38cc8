//! Encodes a bbolt file in one pass. The key-value pairs of each bucket arrive in key order, and each page is
//! emitted when it is full. Pages of several buckets may be interleaved.
//!
//! A tree is built bottom-up, with one unfinished page per level in memory. When a page is written, its first
//! key and its number are added to the level above:
//!
//! ```text
//! level 1   [a→3 d→4 …          unfinished
//! level 0   3:[a b c] 4:[d e f] [g …
//! ```
//!
//! The first three pages, the [header](Layout::header), depend on all the others. A caller that cannot seek
//! therefore runs a [measuring](Writer::measuring) writer over the same contents first.

use std::collections::BTreeMap;
use std::io;

use bytes::{BufMut, Bytes, BytesMut};
use pontoon_store::storage::keys::MAX_NAME_BYTES;

use super::{BRANCH, ELEMENT, FREE_LIST, IS_BUCKET, LEAF, MAGIC, META_FLAG, PAGE, PAGE_HEAD, VERSION, fnv1a};

const MAX_KEY: usize = MAX_NAME_BYTES;
/// bbolt's limit on the size of a value.
const MAX_VALUE: usize = (1 << 31) - 2;
/// The first page after the meta pages and the free list.
const FIRST_PAGE: u64 = 3;
const FREE_LIST_PAGE: u64 = 2;

/// Everything that the start of a file depends on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Layout {
    root: u64,
    pages: u64,
}

impl Layout {
    pub const HEADER_BYTES: u64 = FIRST_PAGE * PAGE as u64;

    /// The file's length in bytes.
    pub fn size(&self) -> u64 {
        self.pages * PAGE as u64
    }

    /// The meta pages and the free list.
    pub fn header(&self) -> Bytes {
        let mut out = BytesMut::new();
        for number in [0, 1] {
            put_meta_page(&mut out, number, self);
        }
        put_page_head(&mut out, FREE_LIST_PAGE, FREE_LIST, 0, 0);
        pad(&mut out);
        out.freeze()
    }
}

/// Encodes the pages that follow the header.
pub struct Writer {
    /// The pages that the caller has not taken yet. `None` if they are only counted.
    out: Option<BytesMut>,
    next: u64,
    /// The root page of each complete bucket.
    buckets: BTreeMap<Bytes, u64>,
}

impl Default for Writer {
    fn default() -> Self {
        Writer {
            out: Some(BytesMut::new()),
            ..Writer::measuring()
        }
    }
}

impl Writer {
    /// A writer that computes only the layout.
    pub fn measuring() -> Writer {
        Writer {
            out: None,
            next: FIRST_PAGE,
            buckets: BTreeMap::new(),
        }
    }

    /// Returns the pages that were completed since the last call.
    pub fn take(&mut self) -> Bytes {
        let out = self.out.as_mut().map(std::mem::take);
        out.unwrap_or_default().freeze()
    }

    /// Avoids reallocations until the pages are taken.
    pub fn reserve(&mut self, bytes: usize) {
        self.out.iter_mut().for_each(|out| out.reserve(bytes));
    }

    /// Adds the next key-value pair of a bucket.
    pub fn add(&mut self, bucket: &mut Tree, key: &[u8], value: &[u8]) -> io::Result<()> {
        bucket.add(self, 0, key, value)
    }

    /// Completes a bucket.
    pub fn close(&mut self, name: &str, bucket: Tree) {
        let root = bucket.finish(self);
        self.buckets.insert(Bytes::copy_from_slice(name.as_bytes()), root);
    }

    /// Adds a whole bucket.
    pub fn bucket(
        &mut self,
        name: &str,
        pairs: impl Iterator<Item = io::Result<(Bytes, Bytes)>>,
    ) -> io::Result<()> {
        let mut bucket = Tree::default();
        for pair in pairs {
            let (key, value) = pair?;
            self.add(&mut bucket, &key, &value)?;
        }
        self.close(name, bucket);
        Ok(())
    }

    /// Adds the root, which ends the file.
    pub fn finish(&mut self) -> io::Result<Layout> {
        let mut tree = Tree::default();
        for (name, root) in std::mem::take(&mut self.buckets) {
            tree.add(self, IS_BUCKET, &name, &bucket_value(root))?;
        }
        let root = tree.finish(self);
        Ok(Layout {
            root,
            pages: self.next,
        })
    }

    /// Emits a page, and returns its number.
    fn page(&mut self, page: &Page, flags: u16) -> u64 {
        let id = self.next;
        let pages = page.size().div_ceil(PAGE);
        self.next += pages as u64;
        let Some(out) = &mut self.out else { return id };
        put_page_head(out, id, flags, page.elements.len(), pages as u32 - 1);
        for (at, element) in page.elements.iter().enumerate() {
            let position = ((page.elements.len() - at) * ELEMENT + element.start) as u32;
            let key = element.key as u32;
            let words = match flags {
                LEAF => [element.flags, position, key, element.value as u32],
                _ => [position, key, element.child as u32, (element.child >> 32) as u32],
            };
            out.put_slice(words.map(u32::to_le_bytes).as_flattened());
        }
        out.put_slice(&page.body);
        pad(out);
        id
    }
}

fn bucket_value(root: u64) -> Bytes {
    let mut value = BytesMut::with_capacity(16);
    value.put_u64_le(root);
    value.put_u64_le(0);
    value.freeze()
}

fn pad(out: &mut BytesMut) {
    out.resize(out.len().next_multiple_of(PAGE), 0);
}

fn put_page_head(out: &mut BytesMut, id: u64, flags: u16, count: usize, overflow: u32) {
    out.put_u64_le(id);
    out.put_u16_le(flags);
    out.put_u16_le(count as u16);
    out.put_u32_le(overflow);
}

/// Both meta pages have the same contents, as they would after an empty transaction.
fn put_meta_page(out: &mut BytesMut, number: u64, layout: &Layout) {
    put_page_head(out, number, META_FLAG, 0, 0);
    let start = out.len();
    out.put_u32_le(MAGIC);
    out.put_u32_le(VERSION);
    out.put_u32_le(PAGE as u32);
    out.put_u32_le(0);
    out.put_u64_le(layout.root);
    out.put_u64_le(0);
    out.put_u64_le(FREE_LIST_PAGE);
    out.put_u64_le(layout.pages);
    out.put_u64_le(number);
    let checksum = fnv1a(&out[start..]);
    out.put_u64_le(checksum);
    pad(out);
}

/// An element of an unfinished page; `start` is the position of its key in the page's body.
struct Element {
    flags: u32,
    child: u64,
    start: usize,
    key: usize,
    value: usize,
}

/// An unfinished page: one or more elements, in a multiple of [`PAGE`] bytes.
#[derive(Default)]
struct Page {
    elements: Vec<Element>,
    /// The keys and values. A measuring writer omits the values.
    body: Vec<u8>,
    /// The size of the elements with their keys and values.
    used: usize,
}

impl Page {
    fn size(&self) -> usize {
        PAGE_HEAD + self.used
    }

    /// A page overflows rather than leave more than an eighth unused. Otherwise, values of 4 KiB would double
    /// the size of the file.
    fn has_room(&self, bytes: usize) -> bool {
        let allocated = self.size().next_multiple_of(PAGE);
        let unused = allocated - self.size();
        ELEMENT + bytes <= unused || unused > allocated / 8
    }

    /// The caller appends the value to the body.
    fn add(&mut self, flags: u32, child: u64, key: &[u8], value: usize) {
        self.elements.push(Element {
            flags,
            child,
            start: self.body.len(),
            key: key.len(),
            value,
        });
        self.body.extend_from_slice(key);
        self.used += ELEMENT + key.len() + value;
    }

    fn key(&self, element: Option<&Element>) -> &[u8] {
        element.map_or(&[], |element| &self.body[element.start..][..element.key])
    }

    /// Returns the first key.
    fn clear(&mut self) -> Vec<u8> {
        let first = self.key(self.elements.first()).to_vec();
        self.elements.clear();
        self.body.clear();
        self.used = 0;
        first
    }
}

/// A bucket under construction.
#[derive(Default)]
pub struct Tree {
    leaf: Page,
    branches: Vec<Page>,
}

impl Tree {
    pub fn is_empty(&self) -> bool {
        self.leaf.elements.is_empty()
    }

    fn add(&mut self, writer: &mut Writer, flags: u32, key: &[u8], value: &[u8]) -> io::Result<()> {
        if key.is_empty() || key.len() > MAX_KEY || value.len() > MAX_VALUE {
            let text = format!(
                "a key of {} bytes with a value of {} bytes cannot be stored in a bbolt file",
                key.len(),
                value.len()
            );
            return Err(io::Error::new(io::ErrorKind::InvalidInput, text));
        }
        if key <= self.leaf.key(self.leaf.elements.last()) {
            return Err(io::Error::new(
                io::ErrorKind::InvalidInput,
                "keys are not in order",
            ));
        }
        if !self.leaf.has_room(key.len() + value.len()) {
            self.write_leaf(writer);
        }
        self.leaf.add(flags, 0, key, value.len());
        if writer.out.is_some() {
            self.leaf.body.extend_from_slice(value);
        }
        Ok(())
    }

    fn write_leaf(&mut self, writer: &mut Writer) {
        let id = writer.page(&self.leaf, LEAF);
        let first = self.leaf.clear();
        self.add_child(writer, 0, &first, id);
    }

    fn add_child(&mut self, writer: &mut Writer, level: usize, first: &[u8], id: u64) {
        if level == self.branches.len() {
            self.branches.push(Page::default());
        }
        if !self.branches[level].has_room(first.len()) {
            self.write_branch(writer, level);
        }
        self.branches[level].add(0, id, first, 0);
    }

    fn write_branch(&mut self, writer: &mut Writer, level: usize) {
        let id = writer.page(&self.branches[level], BRANCH);
        let first = self.branches[level].clear();
        self.add_child(writer, level + 1, &first, id);
    }

    /// Writes the unfinished pages, and returns the root page. An empty tree is one empty leaf.
    fn finish(mut self, writer: &mut Writer) -> u64 {
        if self.branches.is_empty() {
            return writer.page(&self.leaf, LEAF);
        }
        self.write_leaf(writer);
        let mut level = 0;
        // A level with one child needs no page: the child is the root.
        while level + 1 < self.branches.len() || self.branches[level].elements.len() > 1 {
            self.write_branch(writer, level);
            level += 1;
        }
        self.branches[level].elements[0].child
    }
}
