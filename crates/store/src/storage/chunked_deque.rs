//! A queue that grows and shrinks without moving its elements.
//!
//! The queues of log entries and versions hold hundreds of thousands of elements, and are appended to under
//! locks that every write needs. When a `VecDeque` of that size grows, the copy and its page faults stall
//! writes for tens of milliseconds. This queue allocates and frees one small chunk at a time instead.
//!
//! ```text
//! chunks   [c d] [e f g h] [i j k l] [m]      only the first and the last chunk may be partly filled
//! ```

use std::collections::VecDeque;

use super::Sizes;

/// A queue with constant-time access by position.
#[derive(Debug)]
pub struct ChunkedDeque<T> {
    /// No chunk is empty.
    chunks: VecDeque<VecDeque<T>>,
    len: usize,
    /// A full chunk has `1 << chunk_shift` elements.
    chunk_shift: u32,
}

impl<T> ChunkedDeque<T> {
    pub fn new(sizes: &Sizes) -> Self {
        ChunkedDeque {
            chunks: VecDeque::new(),
            len: 0,
            chunk_shift: sizes.chunk_len.ilog2(),
        }
    }

    pub fn len(&self) -> usize {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub fn push_back(&mut self, item: T) {
        let chunk_len = 1 << self.chunk_shift;
        match self.chunks.back_mut() {
            Some(last) if last.len() < chunk_len => last.push_back(item),
            _ => {
                let mut chunk = VecDeque::with_capacity(chunk_len);
                chunk.push_back(item);
                self.chunks.push_back(chunk);
            }
        }
        self.len += 1;
    }

    pub fn pop_front(&mut self) -> Option<T> {
        let first = self.chunks.front_mut()?;
        let item = first.pop_front();
        if first.is_empty() {
            self.chunks.pop_front();
        }
        self.len -= 1;
        item
    }

    pub fn pop_back(&mut self) -> Option<T> {
        let last = self.chunks.back_mut()?;
        let item = last.pop_back();
        if last.is_empty() {
            self.chunks.pop_back();
        }
        self.len -= 1;
        item
    }

    pub fn front(&self) -> Option<&T> {
        self.chunks.front()?.front()
    }

    pub fn back(&self) -> Option<&T> {
        self.chunks.back()?.back()
    }

    pub fn get(&self, position: usize) -> Option<&T> {
        let (chunk, offset) = self.locate(position)?;
        self.chunks.get(chunk)?.get(offset)
    }

    pub fn get_mut(&mut self, position: usize) -> Option<&mut T> {
        let (chunk, offset) = self.locate(position)?;
        self.chunks.get_mut(chunk)?.get_mut(offset)
    }

    pub fn iter(&self) -> impl DoubleEndedIterator<Item = &T> {
        self.chunks.iter().flatten()
    }

    /// Iterates over the elements from `position` on.
    pub fn iter_from(&self, position: usize) -> impl Iterator<Item = &T> {
        (position..self.len).map_while(|position| self.get(position))
    }

    /// Returns the number of the chunk that covers `position`, and the offset in that chunk.
    fn locate(&self, position: usize) -> Option<(usize, usize)> {
        // The first chunk may be partly filled, so the fixed-size arithmetic starts after it.
        let first_len = self.chunks.front()?.len();
        let Some(rest) = position.checked_sub(first_len) else {
            return Some((0, position));
        };
        Some((1 + (rest >> self.chunk_shift), rest % (1 << self.chunk_shift)))
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    #[test]
    fn operations_match_a_vec_deque() {
        let seed = 5;
        println!("seed {seed}");
        let mut rng = StdRng::seed_from_u64(seed);
        let mut deque = ChunkedDeque::new(&Sizes::SMALL);
        let mut model = VecDeque::new();
        for step in 0..10_000 {
            let is_growing = step / 100 % 2 == 0;
            if rng.random_bool(if is_growing { 0.7 } else { 0.25 }) {
                deque.push_back(step);
                model.push_back(step);
            } else if rng.random_bool(0.5) {
                assert_eq!(deque.pop_front(), model.pop_front());
            } else {
                assert_eq!(deque.pop_back(), model.pop_back());
            }
            let position = rng.random_range(0..model.len() + 2 * Sizes::SMALL.chunk_len);
            assert_eq!(deque.get(position), model.get(position));
            assert_eq!(deque.get_mut(position), model.get_mut(position));
            assert_eq!((deque.front(), deque.back()), (model.front(), model.back()));
            assert_eq!((deque.len(), deque.is_empty()), (model.len(), model.is_empty()));
            assert!(deque.iter().rev().eq(model.iter().rev()));
            assert!(deque.iter_from(position).eq(model.iter().skip(position)));
            assert!(deque.chunks.len() <= model.len() / Sizes::SMALL.chunk_len + 2);
        }
    }

    #[test]
    fn growth_does_not_move_elements() {
        let mut deque = ChunkedDeque::new(&Sizes::SMALL);
        let mut addresses = Vec::new();
        for number in 0..10_000 {
            deque.push_back(number);
            addresses.extend(deque.back().map(std::ptr::from_ref));
        }
        assert!(deque.iter().map(std::ptr::from_ref).eq(addresses));
    }
}
