//! State that belongs to the whole process: the queues of the log, and the umask.

pub mod log_queue;
pub mod umask;
