//! Shared test helpers: clusters of real processes, a real etcd, a sequential model, and history checkers.

pub mod author;
pub mod browser;
pub mod cgroup;
pub mod cli;
pub mod cluster;
pub mod etcd;
pub mod files;
pub mod generate;
pub mod history;
pub mod http;
pub mod http2;
pub mod leases;
pub mod linearize;
pub mod locks;
pub mod memory;
pub mod model;
pub mod observer;
pub mod order;
pub mod playground;
pub mod power;
pub mod process;
pub mod programs;
pub mod proxy;
pub mod rpc;
pub mod secure_site;
pub mod small_disk;
pub mod ties;
pub mod tls;
pub mod undo_model;
pub mod volume;
pub mod watcher;
pub mod workload;

/// Reads a number from an environment variable that overrides a default, such as a seed.
pub fn from_env(name: &str, default: u64) -> u64 {
    std::env::var(name)
        .ok()
        .map_or(default, |text| text.parse().unwrap())
}

/// Multiplies the length of a randomized test by the factor that `just stress` sets.
pub fn stressed(length: u64) -> u64 {
    length * from_env("PONTOON_STRESS", 1)
}
