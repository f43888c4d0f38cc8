//! Data on disk: backups, repair and disk space.

pub mod backup;
pub mod fixtures;
mod rebuild;
mod repair;
mod rollback;
mod space;
