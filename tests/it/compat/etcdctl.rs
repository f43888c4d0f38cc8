//! An unmodified etcdctl works against Pontoon. It is the first client that most users will try.

use std::io::Write;
use std::process::{Command, Output, Stdio};

use serde_json::Value;

use crate::support::cluster::Cluster;
use crate::support::programs::require;

/// etcdctl, pointed at a cluster.
struct Etcdctl {
    endpoints: String,
}

impl Etcdctl {
    fn new(cluster: &Cluster) -> Etcdctl {
        Etcdctl {
            endpoints: cluster.client_urls().join(","),
        }
    }

    fn command(&self, args: &[&str]) -> Command {
        let mut command = Command::new(require("etcdctl"));
        command
            .env("ETCDCTL_API", "3")
            .args(["--endpoints", &self.endpoints])
            .args(args);
        command
    }

    /// Runs a command that must succeed and returns its stdout.
    fn stdout(&self, args: &[&str]) -> String {
        succeeded(args, self.command(args).output().unwrap())
    }

    /// Like `stdout`, with `input` on stdin.
    fn stdout_with_input(&self, args: &[&str], input: &str) -> String {
        let mut command = self.command(args);
        command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        let mut child = command.spawn().unwrap();
        child.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
        succeeded(args, child.wait_with_output().unwrap())
    }

    fn json(&self, args: &[&str]) -> Value {
        serde_json::from_str(&self.stdout(&[args, &["-w", "json"]].concat())).unwrap()
    }

    /// Runs a command that must fail and returns its exit code and stderr.
    fn fails(&self, args: &[&str]) -> (Option<i32>, String) {
        let output = self.command(args).output().unwrap();
        assert!(!output.status.success(), "etcdctl {args:?} should have failed");
        (
            output.status.code(),
            String::from_utf8_lossy(&output.stderr).into_owned(),
        )
    }
}

fn succeeded(args: &[&str], output: Output) -> String {
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "etcdctl {args:?}: {errors}");
    String::from_utf8(output.stdout).unwrap()
}

#[test(multi_thread)]
#[ignore = "needs etcdctl"]
async fn etcdctl_reads_and_writes() {
    let cluster = Cluster::start(3).await;
    let etcdctl = Etcdctl::new(&cluster);
    for (key, value) in [
        ("fruit/apple", "red"),
        ("fruit/banana", "yellow"),
        ("fruit/cherry", "dark"),
        ("nut", "brown"),
    ] {
        assert_eq!(etcdctl.stdout(&["put", key, value]), "OK\n");
    }
    assert_eq!(etcdctl.stdout(&["get", "nut"]), "nut\nbrown\n");
    assert_eq!(etcdctl.stdout(&["get", "none"]), "");
    assert_eq!(etcdctl.stdout(&["get", "nut", "--print-value-only"]), "brown\n");
    assert_eq!(
        etcdctl.stdout(&["get", "fruit/", "--prefix"]),
        "fruit/apple\nred\nfruit/banana\nyellow\nfruit/cherry\ndark\n"
    );
    assert_eq!(
        etcdctl.stdout(&["get", "fruit/", "--prefix", "--keys-only", "--limit", "1"]),
        "fruit/apple\n\n"
    );
    assert_eq!(
        etcdctl.stdout(&["get", "fruit/c", "--from-key"]),
        "fruit/cherry\ndark\nnut\nbrown\n"
    );
    assert_eq!(
        etcdctl.stdout(&[
            "get",
            "",
            "--prefix",
            "--sort-by=VALUE",
            "--order=DESCEND",
            "--print-value-only"
        ]),
        "yellow\nred\ndark\nbrown\n"
    );
    assert_eq!(
        etcdctl.stdout(&["get", "fruit/a", "fruit/c", "--print-value-only"]),
        "red\nyellow\n"
    );
    assert_eq!(etcdctl.stdout(&["get", "nut", "--consistency=s"]), "nut\nbrown\n");
    assert_eq!(
        etcdctl.stdout(&["put", "nut", "pale", "--prev-kv"]),
        "OK\nnut\nbrown\n"
    );
    assert_eq!(etcdctl.stdout(&["get", "nut", "--rev=5"]), "nut\nbrown\n");
    assert_eq!(
        etcdctl
            .stdout(&["del", "fruit/", "--prefix", "--prev-kv"])
            .lines()
            .next(),
        Some("3")
    );
    assert_eq!(etcdctl.stdout(&["del", "none"]), "0\n");
    assert_eq!(
        etcdctl.stdout_with_input(&["put", "from stdin"], "a value"),
        "OK\n"
    );
    assert_eq!(etcdctl.stdout(&["get", "from stdin"]), "from stdin\na value\n");
}

#[test(multi_thread)]
#[ignore = "needs etcdctl"]
async fn etcdctl_json_output_has_etcd_fields() {
    let cluster = Cluster::start(1).await;
    let etcdctl = Etcdctl::new(&cluster);
    etcdctl.stdout(&["put", "a", "1"]);
    etcdctl.stdout(&["put", "a", "2"]);
    let got = etcdctl.json(&["get", "a"]);
    assert_eq!(got["count"], 1);
    assert_eq!(got["header"]["revision"], 3);
    assert!(
        got["header"]["cluster_id"].as_u64().is_some_and(|id| id != 0),
        "{got}"
    );
    assert!(
        got["header"]["member_id"].as_u64().is_some_and(|id| id != 0),
        "{got}"
    );
    assert!(
        got["header"]["raft_term"].as_u64().is_some_and(|term| term != 0),
        "{got}"
    );
    let kv = serde_json::json!({
        "key": "YQ==", "create_revision": 2, "mod_revision": 3, "version": 2, "value": "Mg==",
    });
    assert_eq!(got["kvs"], serde_json::json!([kv]));
}

#[test(multi_thread)]
#[ignore = "needs etcdctl"]
async fn etcdctl_runs_transactions_and_compacts() {
    let cluster = Cluster::start(3).await;
    let etcdctl = Etcdctl::new(&cluster);
    etcdctl.stdout(&["put", "key", "old"]);
    let swap = "value(\"key\") = \"old\"\n\nput key new\nget key\n\nget key\n\n";
    assert_eq!(
        etcdctl.stdout_with_input(&["txn"], swap),
        "SUCCESS\n\nOK\n\nkey\nnew\n"
    );
    assert_eq!(etcdctl.stdout_with_input(&["txn"], swap), "FAILURE\n\nkey\nnew\n");
    let create = "create(\"other\") = \"0\"\n\nput other 1\n\n\n";
    assert_eq!(etcdctl.stdout_with_input(&["txn"], create), "SUCCESS\n\nOK\n");
    assert_eq!(etcdctl.stdout(&["compaction", "3"]), "compacted revision 3\n");
    let (code, text) = etcdctl.fails(&["get", "key", "--rev=2"]);
    assert_eq!(code, Some(1));
    assert!(
        text.contains("etcdserver: mvcc: required revision has been compacted"),
        "{text}"
    );
    let (_, text) = etcdctl.fails(&["get", "key", "--rev=99"]);
    assert!(
        text.contains("etcdserver: mvcc: required revision is a future revision"),
        "{text}"
    );
    let (_, text) = etcdctl.fails(&["compaction", "99"]);
    assert!(
        text.contains("etcdserver: mvcc: required revision is a future revision"),
        "{text}"
    );
    assert_eq!(
        etcdctl.stdout(&["compaction", "4", "--physical"]),
        "compacted revision 4\n"
    );
    assert_eq!(
        etcdctl.stdout(&["get", "key", "--rev=4", "--print-value-only"]),
        "new\n"
    );
}

#[test(multi_thread)]
#[ignore = "needs etcdctl"]
async fn etcdctl_lists_members_and_their_health() {
    let mut cluster = Cluster::start(3).await;
    let etcdctl = Etcdctl::new(&cluster);
    let list = etcdctl.json(&["member", "list"]);
    let members = list["members"].as_array().unwrap();
    let mut names: Vec<&str> = members
        .iter()
        .filter_map(|member| member["name"].as_str())
        .collect();
    names.sort_unstable();
    assert_eq!(names, ["n1", "n2", "n3"]);
    for member in members {
        let ours = cluster
            .members
            .iter()
            .find(|ours| member["name"] == ours.name.as_str())
            .unwrap();
        assert_eq!(member["clientURLs"], serde_json::json!([ours.client_url]));
        assert_eq!(member["peerURLs"], serde_json::json!([ours.peer_url]));
    }
    assert_eq!(
        etcdctl.stdout(&["member", "list"]).matches(", started, ").count(),
        3
    );

    let statuses = etcdctl.json(&["endpoint", "status"]);
    let statuses = statuses.as_array().unwrap();
    assert_eq!(statuses.len(), 3);
    let leaders: Vec<u64> = statuses
        .iter()
        .filter_map(|status| status["Status"]["leader"].as_u64())
        .collect();
    assert!(
        leaders.len() == 3 && leaders.iter().all(|leader| *leader == leaders[0] && *leader != 0),
        "{leaders:?}"
    );
    for status in statuses {
        let version = status["Status"]["version"].as_str().unwrap();
        assert_eq!(
            version
                .split('.')
                .filter(|part| part.parse::<u32>().is_ok())
                .count(),
            3,
            "{version}"
        );
        assert!(
            status["Status"]["dbSize"].as_u64().is_some_and(|size| size > 0),
            "{status}"
        );
        assert!(
            status["Status"]["raftAppliedIndex"]
                .as_u64()
                .is_some_and(|index| index > 0),
            "{status}"
        );
    }
    let table = etcdctl.stdout(&["endpoint", "status", "-w", "table"]);
    assert_eq!(
        table.matches("| true |").count() + table.matches("|      true |").count(),
        1,
        "{table}"
    );

    let healthy = |output: &Output| {
        let text = [output.stdout.as_slice(), output.stderr.as_slice()].concat();
        String::from_utf8_lossy(&text)
            .matches("is healthy: successfully committed proposal")
            .count()
    };
    assert_eq!(
        healthy(&etcdctl.command(&["endpoint", "health"]).output().unwrap()),
        3
    );
    cluster.kill(2);
    let output = etcdctl.command(&["endpoint", "health"]).output().unwrap();
    assert!(!output.status.success(), "a dead member is not healthy");
    assert_eq!(healthy(&output), 2);
}
