//! Compatibility with etcd and its clients.

mod alerts;
pub mod clients;
mod compaction_races;
mod deployments;
mod drop_in;
mod endpoints;
mod envelope;
mod etcdctl;
mod etcdctl_parity;
mod kv;
mod services;
mod store_counts;
mod watch;
