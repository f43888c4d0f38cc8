//! Data on disk: backups, copies, repair and disk space.

pub mod backup;
mod copies;
mod divergence;
pub mod fixtures;
mod log_damage;
pub mod memory;
mod nospace;
mod random_damage;
mod read_errors;
mod rebuild;
mod reclaim;
mod repair;
mod rollback;
mod space;
mod version_damage;
