//! Data on disk: backups, copies, repair and disk space.

pub mod backup;
mod copies;
pub mod divergence;
pub mod fixtures;
mod full_volume;
mod log_damage;
pub mod memory;
mod nospace;
mod random_damage;
mod read_cost;
mod read_errors;
mod rebuild;
mod reclaim;
mod remount;
mod repair;
mod rollback;
mod space;
mod state_damage;
mod truncated_values;
pub mod version_damage;
