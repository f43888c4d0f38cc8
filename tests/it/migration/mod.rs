//! Migration from etcd.

mod cutover;
mod import;
mod import_safety;
mod takeover;
