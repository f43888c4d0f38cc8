//! A queue whose capacity stays close to its length.
//!
//! The queues of log entries and versions hold hundreds of thousands of elements and are appended to
//! constantly. A plain `VecDeque` doubles its capacity when it is full and never shrinks automatically.

use std::collections::VecDeque;
use std::ops::{Deref, DerefMut};

/// The queue grows by `1 / GROWTH_DIVISOR` of its length, and by at least `MIN_GROWTH` elements.
const GROWTH_DIVISOR: usize = 8;
const MIN_GROWTH: usize = 64;

/// A `VecDeque` that grows in small steps and shrinks when it is mostly empty.
#[derive(Debug)]
pub struct CompactDeque<T>(VecDeque<T>);

impl<T> Default for CompactDeque<T> {
    fn default() -> Self {
        CompactDeque(VecDeque::new())
    }
}

impl<T> CompactDeque<T> {
    pub fn push_back(&mut self, item: T) {
        self.reserve(1);
        self.0.push_back(item);
    }

    /// Reserves capacity for `count` more elements in one step, to avoid repeated reallocation.
    pub fn reserve(&mut self, count: usize) {
        if self.0.len() + count > self.0.capacity() {
            let growth = (self.0.len() / GROWTH_DIVISOR).max(MIN_GROWTH);
            self.0.reserve_exact(growth.max(count));
        }
    }

    pub fn pop_front(&mut self) -> Option<T> {
        let first = self.0.pop_front();
        if self.0.len() + MIN_GROWTH < self.0.capacity() / 4 {
            // Keep half of the capacity, to avoid alternating between shrinking and growing.
            self.0.shrink_to(self.0.capacity() / 2);
        }
        first
    }
}

impl<T> Deref for CompactDeque<T> {
    type Target = VecDeque<T>;

    fn deref(&self) -> &VecDeque<T> {
        &self.0
    }
}

impl<T> DerefMut for CompactDeque<T> {
    fn deref_mut(&mut self) -> &mut VecDeque<T> {
        &mut self.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn capacity_stays_close_to_length() {
        let mut deque = CompactDeque::default();
        for number in 0..100_000 {
            deque.push_back(number);
            assert!(deque.capacity() <= deque.len() + (deque.len() / GROWTH_DIVISOR).max(MIN_GROWTH));
        }
        for number in 0..99_990 {
            assert_eq!(deque.pop_front(), Some(number));
            assert!(deque.capacity() <= 4 * (deque.len() + 1 + MIN_GROWTH) + 4);
        }
        assert!(deque.iter().copied().eq(99_990..100_000));
        deque.reserve(5000);
        let capacity = deque.capacity();
        (0..5000).for_each(|number| deque.push_back(number));
        assert_eq!(deque.capacity(), capacity);
    }
}
