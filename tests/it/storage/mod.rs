//! Data on disk: backups, repair and disk space.

mod backup;
mod rebuild;
mod repair;
mod rollback;
mod space;
