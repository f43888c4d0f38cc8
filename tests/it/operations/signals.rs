//! Signals that must not end a member.

use rustix::process::{Pid, Signal, kill_process};

use crate::support::cluster::Cluster;

#[test]
#[ignore = "gate"]
async fn user_signals_do_not_end_a_member() {
    let mut cluster = Cluster::start(1).await;
    let member = Pid::from_raw(cluster.members[0].process_id().unwrap() as i32).unwrap();
    for signal in [Signal::USR1, Signal::USR2, Signal::XFSZ] {
        kill_process(member, signal).unwrap();
        cluster.client(0).put("k", "v").await.unwrap();
    }
    assert!(cluster.terminate(0).await.success());
}
