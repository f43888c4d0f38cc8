//! Writes a bbolt file in one pass. Key-value pairs arrive in key order, and each page is written when it is
//! full.
//!
//! A tree is built bottom-up, with one unfinished page per level in memory. When a page is written, its first
//! key and its number are added to the level above:
//!
//! ```text
//! level 1   [a→3 d→4 …          unfinished
//! level 0   3:[a b c] 4:[d e f] [g …
//! ```

use std::io::{self, Seek, SeekFrom, Write};

use bytes::{BufMut, Bytes, BytesMut};
use pontoon_store::storage::keys::MAX_NAME_BYTES;

use super::{BRANCH, ELEMENT, FREE_LIST, IS_BUCKET, LEAF, MAGIC, META_FLAG, PAGE, PAGE_HEAD, VERSION, fnv1a};

const MAX_KEY: usize = MAX_NAME_BYTES;
/// bbolt's limit on the size of a value.
const MAX_VALUE: usize = (1 << 31) - 2;
/// The first page after the meta pages and the free list.
const FIRST_PAGE: u64 = 3;
const FREE_LIST_PAGE: u64 = 2;

pub struct Writer<W> {
    out: W,
    next: u64,
    buckets: Vec<(Bytes, u64)>,
}

impl<W: Write + Seek> Writer<W> {
    /// Starts at the beginning of `out`, which should be buffered.
    pub fn new(mut out: W) -> io::Result<Self> {
        // Reserve space for the meta pages, whose contents are known only at the end.
        out.write_all(&[0; PAGE * FIRST_PAGE as usize])?;
        Ok(Writer {
            out,
            next: FIRST_PAGE,
            buckets: Vec::new(),
        })
    }

    /// Writes a bucket. Buckets must be written in name order, and their key-value pairs in key order.
    pub fn bucket(
        &mut self,
        name: &str,
        pairs: impl Iterator<Item = io::Result<(Bytes, Bytes)>>,
    ) -> io::Result<()> {
        let name = Bytes::copy_from_slice(name.as_bytes());
        if self.buckets.last().is_some_and(|(last, _)| *last >= name) {
            return Err(out_of_order());
        }
        let mut tree = Tree::default();
        for pair in pairs {
            let (key, value) = pair?;
            tree.add(self, 0, key, &value)?;
        }
        let root = tree.finish(self)?;
        self.buckets.push((name, root));
        Ok(())
    }

    /// Writes the root and the meta pages. Returns the file's length in bytes.
    pub fn finish(mut self) -> io::Result<u64> {
        let mut tree = Tree::default();
        for (name, root) in std::mem::take(&mut self.buckets) {
            tree.add(&mut self, IS_BUCKET, name, &bucket_value(root))?;
        }
        let root = tree.finish(&mut self)?;
        let pages = self.next;
        self.out.seek(SeekFrom::Start(0))?;
        for number in [0, 1] {
            self.out.write_all(&meta_page(number, root, pages))?;
        }
        let mut free_list = page_head(FREE_LIST_PAGE, FREE_LIST, 0, 0);
        free_list.resize(PAGE, 0);
        self.out.write_all(&free_list)?;
        self.out.flush()?;
        Ok(pages * PAGE as u64)
    }

    /// Writes a page, and returns its number.
    fn page(&mut self, page: &Page, flags: u16) -> io::Result<u64> {
        let id = self.next;
        let pages = page.size().div_ceil(PAGE);
        let mut bytes = page_head(id, flags, page.elements.len(), pages as u32 - 1);
        for (at, element) in page.elements.iter().enumerate() {
            let position = (page.elements.len() - at) * ELEMENT + element.start;
            match flags {
                LEAF => {
                    bytes.put_u32_le(element.flags);
                    bytes.put_u32_le(position as u32);
                    bytes.put_u32_le(element.key as u32);
                    bytes.put_u32_le(element.value as u32);
                }
                _ => {
                    bytes.put_u32_le(position as u32);
                    bytes.put_u32_le(element.key as u32);
                    bytes.put_u64_le(element.child);
                }
            }
        }
        bytes.put_slice(&page.body);
        bytes.resize(pages * PAGE, 0);
        self.out.write_all(&bytes)?;
        self.next += pages as u64;
        Ok(id)
    }
}

fn out_of_order() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, "keys are not in order")
}

fn bucket_value(root: u64) -> Bytes {
    let mut value = BytesMut::with_capacity(16);
    value.put_u64_le(root);
    value.put_u64_le(0);
    value.freeze()
}

fn page_head(id: u64, flags: u16, count: usize, overflow: u32) -> BytesMut {
    let mut head = BytesMut::with_capacity(PAGE);
    head.put_u64_le(id);
    head.put_u16_le(flags);
    head.put_u16_le(count as u16);
    head.put_u32_le(overflow);
    head
}

/// Builds a meta page. Both meta pages have the same contents, as they would after an empty transaction.
fn meta_page(number: u64, root: u64, pages: u64) -> BytesMut {
    let mut page = page_head(number, META_FLAG, 0, 0);
    page.put_u32_le(MAGIC);
    page.put_u32_le(VERSION);
    page.put_u32_le(PAGE as u32);
    page.put_u32_le(0);
    page.put_u64_le(root);
    page.put_u64_le(0);
    page.put_u64_le(FREE_LIST_PAGE);
    page.put_u64_le(pages);
    page.put_u64_le(number);
    let checksum = fnv1a(&page[PAGE_HEAD..]);
    page.put_u64_le(checksum);
    page.resize(PAGE, 0);
    page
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
    first: Bytes,
    last: Bytes,
    elements: Vec<Element>,
    body: BytesMut,
}

impl Page {
    fn size(&self) -> usize {
        PAGE_HEAD + self.elements.len() * ELEMENT + self.body.len()
    }

    /// A page overflows rather than leave more than an eighth unused. Otherwise, values of 4 KiB would double
    /// the size of the file.
    fn has_room(&self, bytes: usize) -> bool {
        let allocated = self.size().next_multiple_of(PAGE);
        let unused = allocated - self.size();
        ELEMENT + bytes <= unused || unused > allocated / 8
    }

    fn add(&mut self, flags: u32, child: u64, key: Bytes, value: &[u8]) {
        self.elements.push(Element {
            flags,
            child,
            start: self.body.len(),
            key: key.len(),
            value: value.len(),
        });
        self.body.put_slice(&key);
        self.body.put_slice(value);
        if self.elements.len() == 1 {
            self.first = key.clone();
        }
        self.last = key;
    }

    fn clear(&mut self) -> Bytes {
        self.elements.clear();
        self.body.clear();
        std::mem::take(&mut self.first)
    }
}

/// A tree under construction.
#[derive(Default)]
struct Tree {
    leaf: Page,
    branches: Vec<Page>,
}

impl Tree {
    fn add(
        &mut self,
        out: &mut Writer<impl Write + Seek>,
        flags: u32,
        key: Bytes,
        value: &[u8],
    ) -> io::Result<()> {
        if key.is_empty() || key.len() > MAX_KEY || value.len() > MAX_VALUE {
            let text = format!(
                "a key of {} bytes with a value of {} bytes cannot be stored in a bbolt file",
                key.len(),
                value.len()
            );
            return Err(io::Error::new(io::ErrorKind::InvalidInput, text));
        }
        if key <= self.leaf.last {
            return Err(out_of_order());
        }
        if !self.leaf.has_room(key.len() + value.len()) {
            self.write_leaf(out)?;
        }
        self.leaf.add(flags, 0, key, value);
        Ok(())
    }

    fn write_leaf(&mut self, out: &mut Writer<impl Write + Seek>) -> io::Result<()> {
        let id = out.page(&self.leaf, LEAF)?;
        let first = self.leaf.clear();
        self.add_child(out, 0, first, id)
    }

    fn add_child(
        &mut self,
        out: &mut Writer<impl Write + Seek>,
        level: usize,
        first: Bytes,
        id: u64,
    ) -> io::Result<()> {
        if level == self.branches.len() {
            self.branches.push(Page::default());
        }
        if !self.branches[level].has_room(first.len()) {
            self.write_branch(out, level)?;
        }
        self.branches[level].add(0, id, first, &[]);
        Ok(())
    }

    fn write_branch(&mut self, out: &mut Writer<impl Write + Seek>, level: usize) -> io::Result<()> {
        let id = out.page(&self.branches[level], BRANCH)?;
        let first = self.branches[level].clear();
        self.add_child(out, level + 1, first, id)
    }

    /// Writes the unfinished pages, and returns the root page. An empty tree is one empty leaf.
    fn finish(mut self, out: &mut Writer<impl Write + Seek>) -> io::Result<u64> {
        if self.branches.is_empty() {
            return out.page(&self.leaf, LEAF);
        }
        self.write_leaf(out)?;
        let mut level = 0;
        // A level with one child needs no page: the child is the root.
        while level + 1 < self.branches.len() || self.branches[level].elements.len() > 1 {
            self.write_branch(out, level)?;
            level += 1;
        }
        Ok(self.branches[level].elements[0].child)
    }
}
