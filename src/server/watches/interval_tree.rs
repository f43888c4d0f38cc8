//! Finds the watchers of a key.
//!
//! Watchers of a single key are in an ordered set. Those of a range are intervals in a tree that is ordered
//! by their starts. Each node knows the furthest end in its subtree (its *reach*), so a lookup skips every
//! subtree that ends before the key. Random priorities keep the tree balanced (a treap).
//!
//! ```text
//! [b, f)  reach k            looking up g: [b, f) ends before it; the left subtree reaches only c and is skipped;
//! ├── [a, c)  reach c        the right subtree reaches k: [d, k) contains g, [h, i) starts after it
//! └── [d, k)  reach k
//!     └── [h, i)  reach i
//! ```

use std::cmp::Ordering;
use std::collections::BTreeSet;

use bytes::Bytes;
use pontoon_store::mvcc::KeyRange;

/// The keys of a watcher.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Keys {
    /// One key.
    One(Bytes),
    /// A range from a start key up to an exclusive end key, or to the end of the keyspace.
    Span(Bytes, Option<Bytes>),
}

impl Keys {
    /// Converts a request's key and range end, following etcd's conventions. Returns `None` if the range is
    /// empty. An empty key means the smallest possible key.
    pub fn new(key: &Bytes, range_end: &Bytes) -> Option<Keys> {
        // Copy the keys, as the arguments would keep the stream's receive buffer in memory for the watcher's
        // lifetime.
        let key = Bytes::copy_from_slice(if key.is_empty() { b"\0" } else { key });
        match &range_end[..] {
            [] => Some(Keys::One(key)),
            [0] => Some(Keys::Span(key, None)),
            end => (key[..] < *end).then(|| Keys::Span(key, Some(Bytes::copy_from_slice(end)))),
        }
    }

    pub fn to_key_range(&self) -> KeyRange {
        let (key, range_end) = self.as_range();
        KeyRange::new(key, &range_end)
    }

    /// Converts back to a request's key and range end.
    pub fn as_range(&self) -> (&Bytes, Bytes) {
        match self {
            Keys::One(key) => (key, Bytes::new()),
            Keys::Span(start, Some(end)) => (start, end.clone()),
            Keys::Span(start, None) => (start, Bytes::from_static(b"\0")),
        }
    }
}

/// Watcher numbers, by the keys that they watch.
#[derive(Default)]
pub struct WatcherIntervalTree {
    single_keys: BTreeSet<(Bytes, u64)>,
    spans: Tree,
}

impl WatcherIntervalTree {
    /// Adds a watcher, which must not be in the tree already.
    pub fn insert(&mut self, keys: &Keys, number: u64) {
        match keys {
            Keys::One(key) => {
                self.single_keys.insert((key.clone(), number));
            }
            Keys::Span(start, end) => {
                let node = Node::new(start.clone(), end.clone(), number);
                self.spans = insert(self.spans.take(), node);
            }
        }
    }

    /// Removes a watcher, if present.
    pub fn remove(&mut self, keys: &Keys, number: u64) {
        match keys {
            Keys::One(key) => {
                self.single_keys.remove(&(key.clone(), number));
            }
            Keys::Span(start, _) => self.spans = remove(self.spans.take(), (start, number)),
        }
    }

    /// Whether the tree has no watchers.
    #[cfg(test)]
    pub fn is_empty(&self) -> bool {
        self.single_keys.is_empty() && self.spans.is_none()
    }

    /// Calls `visit` with each watcher of a key.
    pub fn watchers_of(&self, key: &Bytes, visit: &mut dyn FnMut(u64)) {
        for (_, number) in self.single_keys.range((key.clone(), 0)..=(key.clone(), u64::MAX)) {
            visit(*number);
        }
        stab(&self.spans, key, visit);
    }
}

type Tree = Option<Box<Node>>;

struct Node {
    start: Bytes,
    /// `None` means unbounded.
    end: Option<Bytes>,
    number: u64,
    /// The furthest end in this subtree.
    reach: Option<Bytes>,
    /// Never greater than the parent's priority.
    priority: u32,
    left: Tree,
    right: Tree,
}

fn furthest<'a>(a: &'a Option<Bytes>, b: &'a Option<Bytes>) -> &'a Option<Bytes> {
    match (a, b) {
        (None, _) => a,
        (_, None) => b,
        (Some(x), Some(y)) => {
            if x >= y {
                a
            } else {
                b
            }
        }
    }
}

fn ends_after(end: &Option<Bytes>, key: &Bytes) -> bool {
    end.as_ref().is_none_or(|end| key < end)
}

impl Node {
    fn new(start: Bytes, end: Option<Bytes>, number: u64) -> Box<Node> {
        Box::new(Node {
            reach: end.clone(),
            start,
            end,
            number,
            priority: rand::random(),
            left: None,
            right: None,
        })
    }

    fn sort_key(&self) -> (&Bytes, u64) {
        (&self.start, self.number)
    }

    /// Recomputes `reach`; must be called when a child has changed.
    fn update(&mut self) {
        let mut reach = &self.end;
        for child in [&self.left, &self.right].into_iter().flatten() {
            reach = furthest(reach, &child.reach);
        }
        self.reach = reach.clone();
    }
}

fn insert(tree: Tree, mut node: Box<Node>) -> Tree {
    match tree {
        Some(mut root) if root.priority >= node.priority => {
            if node.sort_key() < root.sort_key() {
                root.left = insert(root.left.take(), node)
            } else {
                root.right = insert(root.right.take(), node)
            }
            root.update();
            Some(root)
        }
        tree => {
            (node.left, node.right) = split(tree, node.sort_key());
            node.update();
            Some(node)
        }
    }
}

/// Splits a tree into the nodes before `sort_key` and the rest.
fn split(tree: Tree, sort_key: (&Bytes, u64)) -> (Tree, Tree) {
    let Some(mut root) = tree else {
        return (None, None);
    };
    if root.sort_key() < sort_key {
        let (before, after) = split(root.right.take(), sort_key);
        root.right = before;
        root.update();
        (Some(root), after)
    } else {
        let (before, after) = split(root.left.take(), sort_key);
        root.left = after;
        root.update();
        (before, Some(root))
    }
}

/// Joins two trees, where all of `before` sorts before `after`.
fn join(before: Tree, after: Tree) -> Tree {
    match (before, after) {
        (None, tree) | (tree, None) => tree,
        (Some(mut first), Some(mut second)) => {
            if first.priority >= second.priority {
                first.right = join(first.right.take(), Some(second));
                first.update();
                Some(first)
            } else {
                second.left = join(Some(first), second.left.take());
                second.update();
                Some(second)
            }
        }
    }
}

fn remove(tree: Tree, sort_key: (&Bytes, u64)) -> Tree {
    let mut root = tree?;
    match sort_key.cmp(&root.sort_key()) {
        Ordering::Equal => return join(root.left.take(), root.right.take()),
        Ordering::Less => root.left = remove(root.left.take(), sort_key),
        Ordering::Greater => root.right = remove(root.right.take(), sort_key),
    }
    root.update();
    Some(root)
}

fn stab(tree: &Tree, key: &Bytes, visit: &mut dyn FnMut(u64)) {
    let Some(node) = tree else { return };
    if !ends_after(&node.reach, key) {
        return;
    }
    stab(&node.left, key, visit);
    // If this node starts after the key, so does its whole right subtree.
    if node.start <= *key {
        if ends_after(&node.end, key) {
            visit(node.number);
        }
        stab(&node.right, key, visit);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    fn bytes(text: &str) -> Bytes {
        Bytes::copy_from_slice(text.as_bytes())
    }

    #[test]
    fn key_ranges_follow_etcd_conventions() {
        let keys = |key: &str, end: &str| Keys::new(&bytes(key), &bytes(end));
        assert_eq!(keys("a", ""), Some(Keys::One(bytes("a"))));
        assert_eq!(keys("", ""), Some(Keys::One(bytes("\0"))));
        assert_eq!(keys("a", "b"), Some(Keys::Span(bytes("a"), Some(bytes("b")))));
        assert_eq!(keys("a", "\0"), Some(Keys::Span(bytes("a"), None)));
        assert_eq!(keys("", "\0"), Some(Keys::Span(bytes("\0"), None)));
        assert_eq!(keys("a", "a"), None);
        assert_eq!(keys("b", "a"), None);
    }

    fn contains(keys: &Keys, key: &Bytes) -> bool {
        match keys {
            Keys::One(one) => one == key,
            Keys::Span(start, end) => start <= key && ends_after(end, key),
        }
    }

    /// Checks heap order and reach, and returns the depth.
    fn check(tree: &Tree) -> usize {
        let Some(node) = tree else { return 0 };
        let mut reach = node.end.clone();
        for child in [&node.left, &node.right].into_iter().flatten() {
            assert!(child.priority <= node.priority);
            reach = furthest(&reach, &child.reach).clone();
        }
        assert_eq!(reach, node.reach);
        1 + check(&node.left).max(check(&node.right))
    }

    #[test]
    fn tree_lookup_matches_linear_search() {
        let seed = 3;
        println!("seed {seed}");
        let mut rng = StdRng::seed_from_u64(seed);
        let mut index = WatcherIntervalTree::default();
        let mut all = BTreeMap::new();
        let key = |rng: &mut StdRng| {
            let length = rng.random_range(1..3);
            Bytes::from(
                (0..length)
                    .map(|_| rng.random_range(b'a'..b'f'))
                    .collect::<Vec<u8>>(),
            )
        };
        for number in 0..3000 {
            let ends = [
                Bytes::new(),
                Bytes::from_static(b"\0"),
                key(&mut rng),
                key(&mut rng),
            ];
            if let Some(keys) = Keys::new(&key(&mut rng), &ends[rng.random_range(0..4)]) {
                index.insert(&keys, number);
                all.insert(number, keys);
            }
            if rng.random_bool(0.45)
                && !all.is_empty()
                && let Some(number) = all.keys().nth(rng.random_range(0..all.len())).copied()
                && let Some(keys) = all.remove(&number)
            {
                index.remove(&keys, number);
                // Removing it again has no effect.
                index.remove(&keys, number);
            }
            let key = key(&mut rng);
            let mut found = Vec::new();
            index.watchers_of(&key, &mut |number| found.push(number));
            found.sort_unstable();
            let expected: Vec<u64> = all
                .iter()
                .filter(|(_, keys)| contains(keys, &key))
                .map(|(number, _)| *number)
                .collect();
            assert_eq!(found, expected);
        }
        assert!(all.len() > 100 && check(&index.spans) < 60);
        for (number, keys) in all {
            index.remove(&keys, number);
        }
        assert!(index.is_empty());
    }
}
