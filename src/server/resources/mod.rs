//! Resources that a member must not run out of: storage and disk space ([`quota`]), [`memory`]
//! ([`memory_plan`], [`cache_budget`]) and file descriptors ([`fd_limit`]). [`instrumented_fs`] measures disk
//! latency.

pub mod cache_budget;
pub mod fd_limit;
pub mod instrumented_fs;
pub mod memory;
pub mod memory_plan;
pub mod quota;
