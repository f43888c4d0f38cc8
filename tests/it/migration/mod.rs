//! Migration from etcd.

mod import;
mod takeover;
