//! Reads bbolt files that may be corrupt or malicious. Every number is checked before it is used, no
//! traversal visits more pages than the file has, and no page larger than [`MAX_PAGE`] is read.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use bytes::{Buf, Bytes, BytesMut};

use super::{BRANCH, ELEMENT, IS_BUCKET, LEAF, MAGIC, META, META_FLAG, PAGE_HEAD, VERSION, fnv1a};

/// Maximum size of a page including its overflow pages. This is far above etcd's largest request.
const MAX_PAGE: u64 = 512 << 20;
/// Maximum depth of a tree. This is ample, because nearly all branch pages have at least two children.
const MAX_DEPTH: usize = 40;
/// Page sizes of the supported systems.
const PAGE_SIZES: [u64; 7] = [1 << 10, 1 << 11, 1 << 12, 1 << 13, 1 << 14, 1 << 15, 1 << 16];

/// Random access to bytes.
pub trait Source {
    fn size(&self) -> u64;

    /// Reads exactly `length` bytes at `offset`. The caller must have checked the bounds.
    fn read_at(&self, offset: u64, length: usize) -> io::Result<Bytes>;
}

impl Source for Bytes {
    fn size(&self) -> u64 {
        self.len() as u64
    }

    fn read_at(&self, offset: u64, length: usize) -> io::Result<Bytes> {
        Ok(self.slice(offset as usize..offset as usize + length))
    }
}

/// A file, limited to a prefix of the given length.
impl Source for (File, u64) {
    fn size(&self) -> u64 {
        self.1
    }

    fn read_at(&self, offset: u64, length: usize) -> io::Result<Bytes> {
        let mut bytes = BytesMut::zeroed(length);
        self.0.read_exact_at(&mut bytes, offset)?;
        Ok(bytes.freeze())
    }
}

fn corrupt(what: impl std::fmt::Display) -> io::Error {
    io::Error::new(
        io::ErrorKind::InvalidData,
        format!("the database is damaged: {what}"),
    )
}

struct Meta {
    page_size: u64,
    root: u64,
    pages: u64,
    transaction: u64,
}

pub struct Database<S> {
    source: S,
    meta: Meta,
}

/// The root of a bucket's tree.
#[derive(Debug, Clone)]
pub struct Bucket {
    root: u64,
    /// The root page, if it is stored in the bucket's value.
    inline: Option<Bytes>,
}

/// Whether a file with this beginning has a valid meta page.
pub fn has_header(head: &Bytes) -> io::Result<bool> {
    Ok(newest_meta(head)?.is_some())
}

fn newest_meta(source: &impl Source) -> io::Result<Option<Meta>> {
    let mut newest: Option<Meta> = None;
    // The first meta page is at offset 0. The second is one page later, but the page size is stored only
    // in the meta pages, so try every supported size.
    for offset in [0].into_iter().chain(PAGE_SIZES) {
        let meta = read_meta(source, offset)?.filter(|meta| offset == 0 || offset == meta.page_size);
        if let Some(meta) = meta
            && newest
                .as_ref()
                .is_none_or(|newest| newest.transaction < meta.transaction)
        {
            newest = Some(meta);
        }
    }
    Ok(newest)
}

impl<S: Source> Database<S> {
    /// Opens a file using its newest valid meta page.
    pub fn open(source: S) -> io::Result<Self> {
        let meta = newest_meta(&source)?.ok_or_else(|| corrupt("it has no valid bbolt header"))?;
        match meta.pages.checked_mul(meta.page_size) {
            Some(used) if used <= source.size() => Ok(Database { source, meta }),
            _ => Err(corrupt("it is truncated")),
        }
    }

    /// Bytes in use: the file size that etcd's tools report.
    pub fn size(&self) -> u64 {
        self.meta.pages * self.meta.page_size
    }

    /// The buckets, by name.
    pub fn buckets(&self) -> io::Result<Vec<(Bytes, Bucket)>> {
        let root = Bucket {
            root: self.meta.root,
            inline: None,
        };
        let mut buckets = Vec::new();
        for element in self.elements(&root)? {
            let (flags, name, mut value) = element?;
            if flags & IS_BUCKET == 0 || value.len() < 16 {
                return Err(corrupt("a bucket is invalid"));
            }
            let root = value.get_u64_le();
            value.advance(8);
            let inline = (root == 0).then_some(value);
            buckets.push((name, Bucket { root, inline }));
        }
        Ok(buckets)
    }

    pub fn pairs(&self, bucket: &Bucket) -> io::Result<Pairs<'_, S>> {
        Ok(Pairs(self.elements(bucket)?))
    }

    fn elements(&self, bucket: &Bucket) -> io::Result<Elements<'_, S>> {
        let mut elements = Elements {
            database: self,
            stack: Vec::new(),
            pages_left: self.meta.pages,
            last: Bytes::new(),
            failed: false,
        };
        match &bucket.inline {
            Some(page) => elements.stack.push((Page::parse(page.clone())?, 0)),
            None => elements.descend(bucket.root)?,
        }
        Ok(elements)
    }

    fn page(&self, id: u64) -> io::Result<(Page, u64)> {
        let size = self.meta.page_size;
        if id < 2 || id >= self.meta.pages {
            return Err(corrupt(format_args!(
                "it refers to page {id}, which does not exist"
            )));
        }
        let mut head = self.source.read_at(id * size, PAGE_HEAD)?;
        let found = head.get_u64_le();
        head.advance(4);
        let pages = 1 + u64::from(head.get_u32_le());
        if found != id || id + pages > self.meta.pages || pages * size > MAX_PAGE {
            return Err(corrupt(format_args!("page {id} has an invalid header")));
        }
        let bytes = self.source.read_at(id * size, (pages * size) as usize)?;
        Ok((Page::parse(bytes)?, pages))
    }
}

/// Returns the meta record at an offset, if it is valid.
fn read_meta(source: &impl Source, offset: u64) -> io::Result<Option<Meta>> {
    if offset + ((PAGE_HEAD + META) as u64) > source.size() {
        return Ok(None);
    }
    let page = source.read_at(offset, PAGE_HEAD + META)?;
    let flags = page.slice(8..).get_u16_le();
    let mut meta = page.slice(PAGE_HEAD..);
    let checksum = meta.slice(META - 8..).get_u64_le();
    let is_valid = flags & META_FLAG != 0 && checksum == fnv1a(&meta[..META - 8]);
    let is_bbolt = meta.get_u32_le() == MAGIC && meta.get_u32_le() == VERSION;
    let page_size = u64::from(meta.get_u32_le());
    if !is_valid || !is_bbolt || !PAGE_SIZES.contains(&page_size) {
        return Ok(None);
    }
    meta.advance(4);
    let root = meta.get_u64_le();
    meta.advance(16);
    Ok(Some(Meta {
        page_size,
        root,
        pages: meta.get_u64_le(),
        transaction: meta.get_u64_le(),
    }))
}

/// A branch or leaf page.
struct Page {
    bytes: Bytes,
    is_branch: bool,
    count: usize,
}

impl Page {
    fn parse(bytes: Bytes) -> io::Result<Page> {
        if bytes.len() < PAGE_HEAD {
            return Err(corrupt("a page is truncated"));
        }
        let mut head = bytes.slice(8..PAGE_HEAD);
        let flags = head.get_u16_le();
        let count = head.get_u16_le() as usize;
        let is_branch = match flags {
            BRANCH => true,
            LEAF => false,
            _ => return Err(corrupt(format_args!("a page has the unknown flags {flags:#x}"))),
        };
        if PAGE_HEAD + count * ELEMENT <= bytes.len() {
            Ok(Page {
                bytes,
                is_branch,
                count,
            })
        } else {
            Err(corrupt("a page has more elements than fit"))
        }
    }

    /// Returns the child page of a branch element.
    fn child(&self, at: usize) -> u64 {
        self.element(at).slice(8..).get_u64_le()
    }

    /// Returns the flags, key and value of a leaf element.
    fn pair(&self, at: usize) -> io::Result<(u32, Bytes, Bytes)> {
        let mut element = self.element(at);
        let flags = element.get_u32_le();
        let [position, key, value] = [(); 3].map(|()| element.get_u32_le() as usize);
        // These are 32-bit numbers, so their sum cannot overflow.
        let start = PAGE_HEAD + at * ELEMENT + position;
        if start + key + value > self.bytes.len() || key == 0 {
            return Err(corrupt("a key-value pair lies outside its page"));
        }
        let middle = start + key;
        Ok((
            flags,
            self.bytes.slice(start..middle),
            self.bytes.slice(middle..middle + value),
        ))
    }

    fn element(&self, at: usize) -> Bytes {
        let start = PAGE_HEAD + at * ELEMENT;
        self.bytes.slice(start..start + ELEMENT)
    }
}

/// Traversal of one tree.
struct Elements<'a, S> {
    database: &'a Database<S>,
    /// The pages from the root to the current leaf, each with the index of its next element.
    stack: Vec<(Page, usize)>,
    /// The number of pages that may still be visited. A valid traversal visits no page twice, so this bounds
    /// the traversal of a file that has a cycle.
    pages_left: u64,
    last: Bytes,
    failed: bool,
}

impl<S: Source> Elements<'_, S> {
    fn descend(&mut self, id: u64) -> io::Result<()> {
        let (page, pages) = self.database.page(id)?;
        let visited = self.pages_left.checked_sub(pages);
        self.pages_left = visited.ok_or_else(|| corrupt("its pages form a loop"))?;
        if self.stack.len() == MAX_DEPTH {
            return Err(corrupt("its tree is too deep"));
        }
        self.stack.push((page, 0));
        Ok(())
    }

    fn next_element(&mut self) -> io::Result<Option<(u32, Bytes, Bytes)>> {
        while let Some((page, next)) = self.stack.last_mut() {
            let at = *next;
            *next += 1;
            if at >= page.count {
                self.stack.pop();
            } else if page.is_branch {
                let child = page.child(at);
                self.descend(child)?;
            } else {
                let pair = page.pair(at)?;
                if pair.1 <= self.last {
                    return Err(corrupt("its keys are out of order"));
                }
                self.last = pair.1.clone();
                return Ok(Some(pair));
            }
        }
        Ok(None)
    }
}

impl<S: Source> Iterator for Elements<'_, S> {
    type Item = io::Result<(u32, Bytes, Bytes)>;

    /// Stops after the first error.
    fn next(&mut self) -> Option<Self::Item> {
        if self.failed {
            return None;
        }
        let next_element = self.next_element();
        self.failed = next_element.is_err();
        next_element.transpose()
    }
}

/// An iterator over the key-value pairs of a bucket, in key order.
pub struct Pairs<'a, S>(Elements<'a, S>);

impl<S: Source> Iterator for Pairs<'_, S> {
    type Item = io::Result<(Bytes, Bytes)>;

    fn next(&mut self) -> Option<Self::Item> {
        let pair = self.0.next()?.and_then(|(flags, key, value)| match flags {
            0 => Ok((key, value)),
            _ => Err(corrupt("a key-value pair is marked as a bucket")),
        });
        self.0.failed |= pair.is_err();
        Some(pair)
    }
}
