//! `pontoon events` and the HTTP event endpoints, which work through any member, even without a leader.

use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};

use serde_json::Value;

use crate::support::cli::pontoon;
use crate::support::cluster::{BINARY, Cluster, PATIENCE, machine};
use crate::support::http::{Http, ask, get};
use crate::support::playground::Playground;
use crate::support::process::{kill_and_reap, wait_for};
use crate::support::rpc::enable_auth;

/// Returns the events of all members, oldest first, as reported by one member.
fn events(cluster: &Cluster, through: usize) -> Vec<Value> {
    let output = pontoon(&[
        "events",
        "-w",
        "json",
        "--endpoints",
        &cluster.members[through].client_url,
    ]);
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    let text = String::from_utf8(output.stdout).unwrap();
    text.lines()
        .map(|line| serde_json::from_str(line).unwrap())
        .collect()
}

async fn id(cluster: &Cluster, member: usize) -> String {
    let status = cluster.status(member).await;
    format!("{:x}", status.header.unwrap().member_id)
}

/// Waits for the first matching event.
async fn wait_for_event(
    cluster: &Cluster,
    through: usize,
    what: &str,
    matches: impl Fn(&Value) -> bool,
) -> Value {
    wait_for(PATIENCE, what, || async {
        events(cluster, through).into_iter().find(|event| matches(event))
    })
    .await
}

#[test(multi_thread)]
#[ignore = "timing"]
async fn restart_logs_each_event_once_and_no_false_term() {
    let mut cluster = Cluster::start(1).await;
    cluster.await_logged(0, "became leader in term 1").await;
    cluster.terminate(0).await;
    let log = cluster.members[0].log();
    for (text, count) in [
        ("became leader", 1),
        ("ready to serve", 1),
        ("started serving", 0),
        ("started a graceful shutdown", 1),
    ] {
        assert_eq!(log.matches(text).count(), count, "{text}: {log}");
    }
    cluster.restart(0).await;
    let term = wait_for_event(&cluster, 0, "the term", |event| event["kind"] == "term").await;
    assert_eq!(term["says"], format!("started in term {}", term["to"]));
}

#[test(multi_thread)]
#[ignore = "timing"]
async fn failover_events_include_every_vote() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let through = (leader + 1) % 3;
    let dead = id(&cluster, leader).await;
    let survivor = id(&cluster, through).await;
    let before = events(&cluster, through);
    for member in &cluster.members[..3] {
        let name = &member.name;
        let of_member = |kind: &str| {
            let matches = |event: &&Value| event["name"] == **name && event["kind"] == kind;
            before.iter().filter(matches).count()
        };
        assert_eq!(
            (of_member("started"), of_member("serving")),
            (1, 1),
            "{before:#?}"
        );
    }

    cluster.kill(leader);
    let lost = wait_for_event(&cluster, through, "the loss of the leader", |event| {
        event["kind"] == "leader-lost" && event["leader"] == *dead
    })
    .await;
    assert!(lost["silent_ms"].as_u64().is_some_and(|ms| ms < 60_000), "{lost}");
    let elected = wait_for_event(&cluster, through, "another leader", |event| {
        event["kind"] == "leader-elected"
            && event["leader"] != *dead
            && event["term"].as_u64() > lost["term"].as_u64()
    })
    .await;
    assert!(elected["at"].as_u64() >= lost["at"].as_u64());
    let missing_vote = wait_for_event(&cluster, through, "the dead member's missing vote", |event| {
        event["kind"] == "vote" && event["voter"] == *dead && event["answer"] == "none"
    })
    .await;
    assert!(
        missing_vote["why"].as_str().is_some_and(|why| !why.is_empty()),
        "{missing_vote}"
    );
    wait_for_event(&cluster, through, "the loss of the link", |event| {
        event["kind"] == "link-down" && event["peer"] == *dead
    })
    .await;
    let all = events(&cluster, through);
    let has = |matches: &dyn Fn(&Value) -> bool| assert!(all.iter().any(matches), "{all:#?}");
    has(&|event| event["kind"] == "vote" && event["answer"] == "granted" && event["pre"] == false);
    has(&|event| event["kind"] == "asked" && event["granted"] == true && event["pre"] == false);
    has(&|event| event["kind"] == "role" && event["to"] == "leader" && event["term"] == elected["term"]);
    // Events that were fetched from the dead member remain available.
    has(&|event| event["member"] == *dead && event["kind"] == "serving");
    assert!(all.iter().all(|event| {
        let is_set = |field: &str| event[field].as_str().is_some_and(|text| !text.is_empty());
        is_set("says") && is_set("explain")
    }));

    cluster.restart(leader).await;
    wait_for_event(&cluster, through, "the killed member to restart", |event| {
        event["member"] == *dead && event["kind"] == "started" && event["left"] == "killed"
    })
    .await;
    wait_for_event(&cluster, through, "the link to the restarted member", |event| {
        event["member"] == *survivor && event["kind"] == "link-up" && event["peer"] == *dead
    })
    .await;

    // On a graceful shutdown the leader transfers leadership, so no follower times out.
    let next = cluster.leader().await;
    let id_of_next = id(&cluster, next).await;
    let through = (next + 1) % 3;
    // An open event stream does not delay the shutdown.
    let mut listener = Http::connect(&cluster.members[next].client_url).await;
    listener.ask("GET", "/ui/events", &[], b"").await;
    assert_eq!(listener.head().await.unwrap().status, 200);
    cluster.terminate(next).await;
    let log = cluster.members[next].log();
    assert!(!log.contains("aborted the requests"), "{log}");
    let lost = wait_for_event(&cluster, through, "a leadership transfer", |event| {
        event["kind"] == "leader-lost"
            && event["leader"] == *id_of_next
            && event["term"].as_u64() >= elected["term"].as_u64()
    })
    .await;
    assert_eq!(lost["why"], "superseded", "{lost}");
}

#[test(multi_thread)]
#[ignore = "timing"]
async fn events_name_the_degraded_leader_and_the_cause() {
    let _machine = machine().await;
    let playground = Playground::start();
    let faulty = playground.leader().await;
    let name = format!("node{faulty}");
    playground.set(faulty, "disk", "hung").await;
    let run = |args: &[&str]| tokio::task::block_in_place(|| playground.try_pontoon(args)).ok();
    let headline = wait_for(PATIENCE, "a failover with its cause", || async {
        // A hung disk only shows once there is something to sync.
        run(&["put", "key", "value", "--command-timeout", "1s"]);
        let headline = run(&["events"])?.lines().next()?.to_string();
        (headline.contains("slow or hung disk") && headline.contains("was elected after")).then_some(headline)
    })
    .await;
    assert!(headline.starts_with(&name), "{headline}");

    playground.set(faulty, "disk", "ok").await;
    let events = wait_for(PATIENCE, "the problem to be cleared", || async {
        let text = run(&["events", "-w", "json"])?;
        let events: Vec<Value> = text
            .lines()
            .map(|line| serde_json::from_str(line).unwrap())
            .collect();
        events
            .iter()
            .any(|event| event["kind"] == "problem-cleared")
            .then_some(events)
    })
    .await;
    let id = &events.iter().find(|event| event["name"] == name).unwrap()["member"];
    // Another member's report keeps that member's id.
    let is_report = |event: &Value| {
        event["kind"] == "problem"
            && event["problem"] == "slow-log"
            && event["subject"] == *id
            && event["member"] != *id
    };
    assert!(events.iter().any(is_report), "{events:#?}");
}

struct Follower(Child);

impl Drop for Follower {
    fn drop(&mut self) {
        kill_and_reap(&mut self.0);
    }
}

#[test(multi_thread)]
#[ignore = "timing"]
async fn follow_fails_over_to_another_member_and_saves_events() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let dead = id(&cluster, leader).await;
    let urls: Vec<&str> = [leader, (leader + 1) % 3]
        .iter()
        .map(|member| cluster.members[*member].client_url.as_str())
        .collect();
    let saved = cluster.dir().join("incident");
    let child = Command::new(BINARY)
        .args(["events", "--follow", "--explain", "--endpoints", &urls.join(",")])
        .arg("--save")
        .arg(&saved)
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut follower = Follower(child);
    let mut lines = BufReader::new(follower.0.stdout.take().unwrap()).lines();
    let mut line = |part: &str| {
        let found = lines
            .by_ref()
            .map_while(Result::ok)
            .find(|line| line.contains(part));
        found.unwrap_or_else(|| panic!("no {part}"))
    };
    let name = cluster.members[leader].name.clone();
    // A summary comes first, then the events. The first event of each kind has an explanation.
    line(&format!("{name} has been the leader since"));
    line("A majority voted for it");
    line("started serving clients");
    cluster.kill(leader);
    line(&format!("{name}, leader of term"));
    line("became leader in term");
    wait_for(PATIENCE, "the loss to be saved", || async {
        let text = std::fs::read_to_string(&saved).ok()?;
        let mut events = text
            .lines()
            .filter_map(|line| serde_json::from_str::<Value>(line).ok());
        events.find(|event| event["kind"] == "leader-lost" && event["leader"] == *dead)
    })
    .await;
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn state_is_served_without_a_leader_and_hides_keys_with_auth() {
    let mut cluster = Cluster::start(3).await;
    let through = cluster.follower().await;
    let url = cluster.members[through].client_url.clone();
    cluster
        .client(through)
        .put("secret-key", "secret-value")
        .await
        .unwrap();
    let state = wait_for(PATIENCE, "all members to be up to date", || async {
        let state = get(&url, "/ui/state").await.json();
        let applied = |member: &Value| member["figures"]["applied"].as_u64();
        let members = state["members"].as_array()?.clone();
        let same = members
            .iter()
            .all(|member| applied(member).is_some() && applied(member) == applied(&members[0]));
        same.then_some(state)
    })
    .await;
    let members = state["members"].as_array().unwrap();
    assert_eq!(members.len(), 3);
    assert_eq!(members.iter().filter(|member| member["here"] == true).count(), 1);
    let is_leader = |member: &&Value| member["figures"]["role"] == "leader";
    let leader = members.iter().find(is_leader).unwrap();
    assert_eq!(
        leader["figures"]["matched"]
            .as_object()
            .map(|matched| matched.len()),
        Some(3)
    );
    let links = leader["figures"]["links"].as_object().unwrap();
    assert!(
        links.len() == 2 && links.values().all(|link| link["up"] == true),
        "{links:?}"
    );
    let text = state.to_string();
    assert!(text.contains("secret-key") && !text.contains("secret-value"));

    // The state is also available as a stream, and is read-only.
    let mut http = Http::connect(&url).await;
    http.ask("GET", "/ui/events", &[], b"").await;
    let head = http.head().await.unwrap();
    assert_eq!(head.header("content-type"), Some("text/event-stream"));
    let first = String::from_utf8(http.chunk().await.unwrap()).unwrap();
    assert!(first.starts_with("event: hello\ndata: {"), "{first}");
    assert!(first.contains("\n\nevent: members\n") && first.contains("\n\nevent: journal\n"));
    drop(http);
    assert_eq!(ask(&url, "POST", "/ui/state", &[], b"").await.status, 405);

    enable_auth(&url, "root").await;
    wait_for(
        PATIENCE,
        "keys to be hidden from unauthenticated clients",
        || async {
            let text = get(&url, "/ui/state").await.text();
            (!text.contains("secret-key")).then_some(())
        },
    )
    .await;

    for other in (0..3).filter(|other| *other != through) {
        cluster.kill(other);
    }
    let state = wait_for(PATIENCE, "the leader to be gone", || async {
        let state = get(&url, "/ui/state").await.json();
        let members = state["members"].as_array()?.clone();
        let here = members.iter().find(|member| member["here"] == true)?.clone();
        here["figures"]["leader"].is_null().then_some(state)
    })
    .await;
    let members = state["members"].as_array().unwrap();
    assert_eq!(members.len(), 3, "dead members must be listed too");
}
