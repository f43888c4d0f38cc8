//! State that belongs to the whole process, and must be dealt with before it exits or replaces itself.

pub mod log_queue;
