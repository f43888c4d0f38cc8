//! For each fault, the page, `top` and `doctor` name the fault, and agree with a real client on whether the cluster
//! serves, whichever member they start from. For the faults of a local cluster, the advice of `doctor` is followed.

use std::process::Command;

use pontoon_proto::status::health::{Check, Finding, Verdict};
use serde_json::json;
use tempfile::TempDir;

use super::doctor::pontoon;
use super::top::Terminal;
use crate::storage::{divergence, version_damage};
use crate::support::browser::Browser;
use crate::support::cluster::{BINARY, Cluster, PATIENCE, machine};
use crate::support::http;
use crate::support::playground::Playground;
use crate::support::process::{kill_and_reap, spawn_logged, wait_for};

const NAMES: [&str; 3] = ["node1", "node2", "node3"];

/// What a tool shows.
#[derive(Debug)]
struct Shown {
    is_available: bool,
    text: String,
}

/// A page and a `top` for each member.
struct Tools {
    urls: Vec<String>,
    pages: Vec<Browser>,
    tops: Vec<Terminal>,
    _transcripts: TempDir,
}

impl Tools {
    async fn open(urls: Vec<String>) -> Tools {
        let transcripts = tempfile::tempdir().unwrap();
        let mut pages = Vec::new();
        let mut tops = Vec::new();
        for (member, url) in urls.iter().enumerate() {
            let page = Browser::open(900, 700).await;
            page.go(&format!("{url}/#/overview")).await;
            page.wait(
                "the members",
                "return document.getElementById('through').length === 3",
            )
            .await;
            pages.push(page);
            let command = format!("{BINARY} top --endpoints {url}");
            let top = Terminal::start(&command, transcripts.path().join(member.to_string()));
            top.await_output(0, "★ leader").await;
            tops.push(top);
        }
        Tools {
            urls,
            pages,
            tops,
            _transcripts: transcripts,
        }
    }

    async fn of(cluster: &Cluster) -> Tools {
        Tools::open(cluster.members.iter().map(|it| it.client_url.clone()).collect()).await
    }

    async fn page(&self, member: usize) -> Shown {
        let text = self.pages[member].run("return document.getElementById('health').innerText");
        let text = text.await.as_str().unwrap().to_string();
        Shown {
            is_available: ["Degraded", "Alarm active"]
                .iter()
                .any(|label| text.contains(label)),
            text,
        }
    }

    fn top(&self, member: usize) -> Shown {
        let text = self.tops[member].screen();
        Shown {
            is_available: text.contains("fault tolerance"),
            text,
        }
    }

    fn doctor(&self, member: usize) -> Shown {
        let args = ["doctor", "--command-timeout=2s", "--dial-timeout=1s"];
        let output = tokio::task::block_in_place(|| pontoon(&self.urls[member], &args));
        let text = String::from_utf8(output.stdout).unwrap();
        Shown {
            is_available: text.contains(" voters are reachable") && !text.contains("fail  quorum"),
            text,
        }
    }

    /// Whether a linearizable read succeeds through any member.
    fn client_is_served(&self) -> bool {
        let args = ["get", "absent", "--command-timeout=2s", "--dial-timeout=1s"];
        tokio::task::block_in_place(|| self.urls.iter().any(|url| pontoon(url, &args).status.success()))
    }

    /// Waits until every tool shows one of the `evidence` texts. `doctor` cannot start from the members in `down`.
    async fn assert_verdict(&self, is_available: bool, evidence: &[&str], down: &[usize]) {
        let is_right = |shown: Shown| {
            println!("{shown:?}");
            let has_evidence = evidence.iter().any(|text| shown.text.contains(text));
            (shown.is_available == is_available && has_evidence).then_some(())
        };
        for member in 0..self.urls.len() {
            let what = |tool| format!("{tool}, from member {member}, to show {evidence:?}");
            wait_for(PATIENCE, &what("the page"), || async {
                is_right(self.page(member).await)
            })
            .await;
            wait_for(PATIENCE, &what("top"), || async { is_right(self.top(member)) }).await;
            if down.contains(&member) {
                assert!(self.doctor(member).text.contains("no member is reachable"));
            } else {
                wait_for(PATIENCE, &what("doctor"), || async {
                    is_right(self.doctor(member))
                })
                .await;
            }
        }
        assert_eq!(self.client_is_served(), is_available);
    }

    /// The warnings and failures of `doctor` about the cluster, as evidence and next step.
    fn problems(&self, member: usize) -> Vec<(String, String)> {
        let args = [
            "doctor",
            "--command-timeout=2s",
            "--dial-timeout=1s",
            "-w",
            "json",
        ];
        let output = tokio::task::block_in_place(|| pontoon(&self.urls[member], &args));
        let findings: Vec<Finding> = serde_json::from_slice(&output.stdout).unwrap();
        let is_problem =
            |it: &Finding| it.verdict != Verdict::Ok && ![Check::Files, Check::Syncs].contains(&it.check);
        Vec::from_iter(
            findings
                .into_iter()
                .filter(is_problem)
                .map(|it| (it.found, it.next)),
        )
    }

    /// Waits until `doctor` has a single finding with this evidence, and does what its next step says.
    async fn follow_advice(&self, playground: &Playground, member: usize, evidence: &str) {
        let (found, next) = wait_for(PATIENCE, "a single finding", || async {
            let mut problems = self.problems(member);
            println!("{problems:?}");
            problems
                .pop()
                .filter(|(found, _)| problems.is_empty() && found.contains(evidence))
        })
        .await;
        let step = next.split(". ").next().unwrap();
        let named = |text: &str| Vec::from_iter(NAMES.into_iter().filter(|name| text.contains(name)));
        let links = if step.starts_with("start ") {
            return playground
                .act(json!({"act": "start", "member": named(step)[0]}))
                .await;
        } else if step.contains("between these members") {
            named(&found)
        } else if step.contains("its network to the other members") {
            NAMES.to_vec()
        } else {
            panic!("cannot follow {next:?}");
        };
        set_links(playground, named(&found)[0], &links, "up").await;
    }

    async fn assert_healthy(&self, member: usize) {
        wait_for(PATIENCE, "no findings", || async {
            self.problems(member).is_empty().then_some(())
        })
        .await;
        assert!(self.client_is_served());
    }
}

/// Sets both directions of the links between `member` and each of `others`.
async fn set_links(playground: &Playground, member: &str, others: &[&str], mode: &str) {
    for other in others.iter().copied().filter(|other| *other != member) {
        for (from, to) in [(member, other), (other, member)] {
            playground
                .act(json!({"act": "link", "from": from, "to": to, "mode": mode}))
                .await;
        }
    }
}

/// A local cluster whose leader is node1, and the tools.
async fn local_cluster() -> (Playground, Tools) {
    let playground = Playground::start();
    playground.act(json!({"act": "lead", "member": "node1"})).await;
    let tools = Tools::open((1..=3).map(|member| playground.url(member)).collect()).await;
    (playground, tools)
}

#[test(multi_thread)]
#[ignore = "needs Chromium"]
async fn tools_show_a_killed_leader_and_then_a_lost_quorum() {
    let _machine = machine().await;
    let (playground, tools) = local_cluster().await;
    playground.act(json!({"act": "kill", "member": "node1"})).await;
    tools
        .assert_verdict(true, &["node1 is not responding"], &[0])
        .await;
    playground.act(json!({"act": "kill", "member": "node2"})).await;
    tools
        .assert_verdict(false, &["1 of 3 voters are reachable"], &[0, 1])
        .await;
    tools.follow_advice(&playground, 2, "none can serve").await;
    tools
        .follow_advice(&playground, 2, "node2 is not responding")
        .await;
    tools.assert_healthy(2).await;
}

#[test(multi_thread)]
#[ignore = "needs Chromium"]
async fn tools_show_one_broken_link_once() {
    let _machine = machine().await;
    let (playground, tools) = local_cluster().await;
    // The second link is the leader's.
    for member in ["node2", "node1"] {
        set_links(&playground, member, &["node3"], "cut").await;
        tools.assert_verdict(true, &["is partitioned from"], &[]).await;
        tools.follow_advice(&playground, 1, "is partitioned from").await;
        tools.assert_healthy(1).await;
    }
}

#[test(multi_thread)]
#[ignore = "needs Chromium"]
async fn tools_show_a_paused_leader() {
    let _machine = machine().await;
    let (playground, tools) = local_cluster().await;
    playground.act(json!({"act": "pause", "member": "node1"})).await;
    tools
        .assert_verdict(true, &["node1 is not responding"], &[0])
        .await;
}

#[test(multi_thread)]
#[ignore = "needs Chromium"]
async fn tools_follow_the_majority_of_a_partition() {
    let _machine = machine().await;
    let (playground, tools) = local_cluster().await;
    set_links(&playground, "node1", &NAMES, "cut").await;
    // Only `doctor` queries both sides.
    tools
        .assert_verdict(true, &["node1 is not responding", "node1 cannot serve"], &[])
        .await;
    tools.follow_advice(&playground, 0, "node1 cannot serve").await;
    tools.assert_healthy(0).await;
}

#[test(multi_thread)]
#[ignore = "needs Chromium"]
async fn tools_show_a_one_way_partition() {
    let _machine = machine().await;
    for direction in ["inbound", "outbound"] {
        let (playground, tools) = local_cluster().await;
        playground.set(1, "firewall", direction).await;
        tools
            .assert_verdict(true, &["node1 is not responding", "node1 cannot serve"], &[])
            .await;
    }
}

#[test(multi_thread)]
#[ignore = "needs Chromium"]
async fn tools_show_a_lost_value() {
    let (cluster, key) = version_damage::cluster_with_a_lost_value().await;
    Tools::of(&cluster)
        .await
        .assert_verdict(true, &[&format!("{key:?} at revision")], &[])
        .await;
    assert!(cluster.client(0).get(&key).await.is_err());
}

#[test(multi_thread)]
#[ignore = "needs Chromium"]
async fn tools_show_a_divergence() {
    let cluster = divergence::cluster_with_a_diverged_member().await;
    Tools::of(&cluster)
        .await
        .assert_verdict(true, &["n3: this member's data differs"], &[])
        .await;
}

#[test(multi_thread)]
#[ignore = "needs Chromium"]
async fn tools_show_nospace() {
    let cluster = Cluster::start_with(3, &["--quota-backend-bytes=4MiB"]).await;
    let value = "v".repeat(500_000);
    while cluster.client(0).put("key", &value).await.is_ok() {}
    Tools::of(&cluster)
        .await
        .assert_verdict(true, &["NOSPACE: writes are refused"], &[])
        .await;
    assert!(cluster.client(1).put("key", "v").await.is_err());
}

#[test(multi_thread)]
#[ignore = "needs Chromium"]
async fn tools_show_a_late_archiver() {
    let cluster = Cluster::start(3).await;
    let url = &cluster.members[0].client_url;
    let location = cluster.dir().join("archive").display().to_string();
    let mut command = Command::new(BINARY);
    command.args(["archive", "run", &location, "--interval=50ms", "--endpoints", url]);
    let mut archiver = spawn_logged(&mut command, &cluster.dir().join("archiver.log"));
    let is_late = format!("pontoon_archive_late{{location=\"{location}\"}}");
    let await_lateness = async |is_expected: bool| {
        wait_for(2 * PATIENCE, "the status and the metric to agree", || async {
            let status = cluster.try_pontoon(0, &["archive", "status", &location]).await;
            let metrics = http::get(url, "/metrics").await.text();
            let has_metric = metrics.contains(&format!("{is_late} {}", u8::from(is_expected)));
            (status.is_err() == is_expected && has_metric).then_some(())
        })
        .await;
    };
    await_lateness(false).await;
    kill_and_reap(&mut archiver);
    await_lateness(true).await;
    let tools = Tools::of(&cluster).await;
    tools
        .assert_verdict(true, &["archive is complete until"], &[])
        .await;
    assert!(tools.doctor(0).text.contains("warn  archive"));
}
