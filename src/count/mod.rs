//! Fixed workloads on a simulated cluster, whose instructions `bench/count` counts under Callgrind.
//!
//! As in the simulator, whole members run on one thread with virtual time, so the counts are repeatable. This
//! is a feature instead of a test, because test builds have tiny index leaves, blocks and buffers.
//!
//! The script refers to three functions by name. It counts only within `cluster::run_member_tasks`, which
//! excludes the clients and the network, and only from `begin_workload` to `end_workload`.

mod cluster;
mod memory_tree;
mod network;
mod workloads;

use std::hint::black_box;

use pontoon_store::threads::simulated;

use self::cluster::Cluster;
use self::workloads::{Clients, WORKLOADS};

/// Runs all workloads with the members' files in the current directory, and prints a line of JSON for each.
pub fn run() -> anyhow::Result<()> {
    simulated::enable();
    let mut cluster = Cluster::start()?;
    let clients = cluster.run(Clients::preload())?;
    for workload in WORKLOADS {
        let load = cluster.run(clients.clone().prepare(workload))?;
        let messages_before = cluster.peer_messages();
        begin_workload();
        let operations = cluster.run(load)?;
        end_workload();
        let report = serde_json::json!({
            "name": workload.name,
            "operations": operations,
            "peer_messages": cluster.peer_messages() - messages_before,
        });
        println!("{report}");
    }
    Ok(())
}

// The bodies differ, so that the compiler does not merge the two functions.
#[inline(never)]
fn begin_workload() {
    black_box(true);
}

#[inline(never)]
fn end_workload() {
    black_box(false);
}
