//! Compatibility with etcd and its clients.

pub mod clients;
mod compaction_races;
mod deployments;
mod etcdctl;
mod etcdctl_parity;
mod kv;
mod services;
mod store_counts;
mod watch;
