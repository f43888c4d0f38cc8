//! Migration from etcd.

mod cutover;
mod import;
mod takeover;
