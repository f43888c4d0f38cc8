//! Data on disk: backups, copies, repair and disk space.

pub mod backup;
mod copies;
pub mod fixtures;
mod rebuild;
mod repair;
mod rollback;
mod space;
