//! The commands of a first session, and of an emergency.

use crate::support::cli::pontoon;
use crate::support::cluster::Cluster;

#[test(multi_thread)]
#[ignore = "gate"]
async fn leader_and_move_leader_print_names() {
    let cluster = Cluster::start_with(3, &["--election-timeout=50000"]).await;
    let (leader, target) = (cluster.leader().await, cluster.follower().await);
    let [from, to] = [leader, target].map(|member| cluster.members[member].name.as_str());
    assert_eq!(cluster.pontoon(target, &["leader"]).await.trim(), from);
    let moved = cluster.pontoon(leader, &["move-leader", to]).await;
    assert!(moved.trim().ends_with(&format!("({from} to {to})")), "{moved}");
    assert_eq!(cluster.pontoon(leader, &["leader"]).await.trim(), to);
    let again = cluster.pontoon(target, &["move-leader", to]).await;
    assert_eq!(again.trim(), format!("{to} is already the leader"));
}

#[test]
fn port_without_a_host_is_rejected() {
    // `version` checks the endpoints, but connects to none.
    for endpoints in ["22379", "http://22379", "22379:2379", "127.0.0.1:2379,22379"] {
        let output = pontoon(&["version", "--endpoints", endpoints]);
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(
            !output.status.success() && error.contains("127.0.0.1:22379"),
            "{endpoints}: {error}"
        );
    }
}

#[test]
fn short_help_of_serve_fits_on_one_screen() {
    let help = |flag| String::from_utf8(pontoon(&["serve", flag]).stdout).unwrap();
    let short = help("-h");
    assert!(
        short.lines().count() <= 24 && short.lines().all(|line| line.chars().count() <= 80),
        "{short}"
    );
    assert!(short.contains("--initial-cluster") && !short.contains("--election-timeout"));
    assert!(help("--help").contains("--election-timeout"));
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn label_alone_selects_an_undo() {
    let cluster = Cluster::start(1).await;
    let run = async |line: &str| cluster.try_pontoon(0, &Vec::from_iter(line.split(' '))).await;
    for line in [
        "put a good",
        "put a bad --write-label v2",
        "put b new --write-label v2",
        "put c kept",
    ] {
        run(line).await.unwrap();
    }
    for selection in ["--label v2", "--prefix --label v2 --at 15m"] {
        let key = if selection.contains("--at") { " " } else { "" };
        let plan = run(&format!("revert{key} {selection}")).await.unwrap();
        assert!(plan.contains("1 to update, 1 to delete"), "{selection}: {plan}");
    }
    for (line, error) in [
        ("revert a --at 15m", "every key would be deleted"),
        ("revert a --author 127.0.0.1", "--at"),
        ("revert --at 1s", "KEY"),
        ("revert --label v3", "no change with the label v3"),
    ] {
        let found = run(line).await.unwrap_err();
        assert!(found.contains(error), "{line}: {found}");
    }
    run("revert --label v2 --yes").await.unwrap();
    assert_eq!(run("get --prefix ").await.unwrap().trim(), "a\ngood\nc\nkept");

    // A part of the labelled changes is compacted.
    run("put d 1 --write-label v4").await.unwrap();
    run("put e 1 --write-label v4").await.unwrap();
    run("compaction 7").await.unwrap();
    let found = run("revert --label v4 --yes").await.unwrap_err();
    assert!(
        found.contains("--rev 7") && found.contains("--archive"),
        "{found}"
    );

    // The compacted part is a delete, of which no version remains.
    run("del a --write-label v5").await.unwrap();
    run("put other 1").await.unwrap();
    run("compaction 10").await.unwrap();
    run("put renamed good --write-label v5").await.unwrap();
    let found = run("revert --label v5 --yes").await.unwrap_err();
    assert!(found.contains("--rev 10"), "{found}");
    let plan = run("revert --label v5 --rev 10").await.unwrap();
    assert!(plan.contains("1 to delete"), "{plan}");
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn history_needs_no_key_and_hides_canary_writes() {
    let cluster = Cluster::start(1).await;
    for key in ["old", "new"].into_iter().chain(["pontoon/canary/x/1"; 5]) {
        cluster.client(0).put(key, "value").await.unwrap();
    }
    for options in [&[][..], &["--summary"], &["--author", "127.0.0.1"]] {
        let list = cluster
            .pontoon(0, &[&["history", "--limit", "1"], options].concat())
            .await;
        assert!(
            list.contains("new") && !list.contains(" old ") && !list.contains("canary/x"),
            "{list}"
        );
    }
    let list = cluster
        .pontoon(0, &["history", "pontoon/canary/", "--prefix"])
        .await;
    assert_eq!(list.matches("pontoon/canary/x/1").count(), 5, "{list}");
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn du_groups_keys_without_slashes() {
    let cluster = Cluster::start(1).await;
    let mut client = cluster.client(0);
    for number in 0..50 {
        client
            .put(&format!("session-{number}"), &"v".repeat(100))
            .await
            .unwrap();
    }
    for (key, bytes) in [("services/web", 1000), ("app/config", 500), ("flag", 1)] {
        client.put(key, &"v".repeat(bytes)).await.unwrap();
    }
    let report = cluster.pontoon(0, &["du"]).await;
    let rows = report
        .lines()
        .skip(1)
        .map(|line| Vec::from_iter(line.split_whitespace().rev().take(2)));
    let expected = [
        ["se*", "50"],
        ["services/", "1"],
        ["app/", "1"],
        ["flag", "1"],
        ["(total)", "53"],
    ];
    assert_eq!(Vec::from_iter(rows), expected, "{report}");
}
