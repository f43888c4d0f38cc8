//! Runs the programs in `examples/` against a real cluster.

use std::path::Path;
use std::time::Duration;

use tokio::process::Command;

use crate::support::cluster::{BINARY, Cluster};

/// Runs an example with all endpoints of the cluster, and returns the lines that it printed.
async fn run(name: &str, cluster: &Cluster) -> Vec<String> {
    let program = Path::new(BINARY).with_file_name("examples").join(name);
    assert!(
        program.exists(),
        "{name} is not built: run `cargo build --examples`"
    );
    let endpoints: Vec<&str> = cluster
        .members
        .iter()
        .map(|member| member.client_url.as_str())
        .collect();
    let output = Command::new(program)
        .arg(endpoints.join(","))
        .kill_on_drop(true)
        .output();
    let output = tokio::time::timeout(Duration::from_secs(60), output)
        .await
        .unwrap()
        .unwrap();
    assert!(output.status.success(), "{name}: {output:?}");
    String::from_utf8_lossy(&output.stdout)
        .lines()
        .map(str::to_string)
        .collect()
}

#[test]
async fn config_watch_prints_each_update() {
    let cluster = Cluster::start(3).await;
    assert_eq!(
        run("config_watch", &cluster).await,
        [
            r#"loaded {b"examples/config/log-level": b"info", b"examples/config/workers": b"4"}"#,
            r#"updated {b"examples/config/log-level": b"debug", b"examples/config/workers": b"4"}"#,
            r#"updated {b"examples/config/log-level": b"debug"}"#,
        ]
    );
}

#[test]
async fn leader_election_elects_each_candidate_in_turn() {
    let cluster = Cluster::start(3).await;
    let lines = run("leader_election", &cluster).await;
    let mut names = Vec::new();
    let mut tokens: Vec<i64> = Vec::new();
    for term in lines.chunks(2) {
        let (name, token) = term[0].split_once(" was elected with fencing token ").unwrap();
        assert_eq!(term[1], format!("{name} resigns"), "{lines:?}");
        names.push(name);
        tokens.push(token.parse().unwrap());
    }
    names.sort_unstable();
    assert_eq!(names, ["alice", "bob", "carol"]);
    assert!(tokens.is_sorted_by(|earlier, later| earlier < later), "{lines:?}");
}

#[test]
async fn compare_and_swap_loses_no_update() {
    let cluster = Cluster::start(3).await;
    for start in [0, 30] {
        let lines = run("compare_and_swap", &cluster).await;
        assert_eq!(lines.len(), 5, "{lines:?}");
        assert_eq!(lines[0], format!("the counter starts at {start}"));
        assert_eq!(lines[4], format!("the counter ends at {}", start + 30));
    }
}
