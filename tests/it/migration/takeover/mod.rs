//! Takeover of etcd data directories: Pontoon either serves etcd's data as one cluster, or refuses to start.

mod history;
mod later_versions;
mod member_dir;
mod site;

use std::fs;

use pontoon::pb::etcdserverpb::{CompactionRequest, MemberAddRequest};

use self::site::{Site, retry};
use crate::support::etcd::Etcd;
use crate::support::rpc::{Client, Request};

/// Stops etcd, starts Pontoon on all nodes, and checks that they are one cluster with etcd's data.
async fn take_over(site: &mut Site, value: &str) {
    site.stop_all().await;
    site.start_all_pontoon();
    site.all_serve("k", value).await;
    site.put("k", "pontoon").await;
    assert_eq!(site.members().await.len(), site.nodes.len());
}

#[test(multi_thread)]
#[ignore = "needs etcd"]
async fn running_or_crashed_etcd_is_rejected() {
    let mut site = Site::new(Etcd::binary(), 1).await;
    // Keep etcd from committing to its database before a graceful shutdown.
    site.etcd_flags = ["--backend-batch-interval=1h", "--backend-batch-limit=1000000"]
        .map(String::from)
        .into();
    site.start_etcd(0);
    site.put("k", "etcd").await;
    let second = site.add(true).await;
    site.nodes[second].data_dir = site.nodes[0].data_dir.clone();
    site.start_pontoon(second);
    site.fails_with(second, "etcd is still running").await;
    site.is_explained(second, "etcd is still running", "etcd-running");
    site.remove(second).await;

    site.put("k", "before the crash").await;
    site.kill(0);
    site.start_pontoon(0);
    site.fails_with(0, "writes that its database lacks").await;
    site.is_explained(0, "writes that its database lacks", "etcd-database-incomplete");
    site.start_etcd(0);
    site.put("k", "recovered").await;
    take_over(&mut site, "recovered").await;
}

#[test(multi_thread)]
#[ignore = "needs etcd"]
async fn second_attempt_serves_what_etcd_wrote_in_between() {
    let mut site = Site::with_etcd(2).await;
    site.stop_all().await;
    site.start_pontoon(0);
    site.logs(0, "waiting for etcd's voters").await;
    site.is_explained(0, "waiting for etcd's voters", "takeover-waiting");
    site.kill(0);
    site.start_all_etcd();
    site.put("k", "later").await;
    take_over(&mut site, "later").await;
}

#[test(multi_thread)]
#[ignore = "needs etcd"]
async fn etcd_starts_again_only_after_the_documented_steps() {
    let mut site = Site::with_etcd(1).await;
    take_over(&mut site, "etcd").await;
    site.stop_all().await;
    site.start_etcd(0);
    site.fails_with(0, "not a directory").await;
    site.is_explained(0, "not a directory", "etcd-fenced");
    site.start_pontoon(0);
    site.all_serve("k", "pontoon").await;
    site.stop_all().await;

    let member = site.nodes[0].data_dir.join("member");
    fs::remove_file(member.join("snap")).unwrap();
    fs::rename(member.join("snap.etcd"), member.join("snap")).unwrap();
    site.start_pontoon(0);
    site.fails_with(0, "holds two members").await;
    site.is_explained(0, "holds two members", "two-members");
    fs::rename(member.join("pontoon"), site.path("pontoon.old")).unwrap();
    site.start_etcd(0);
    site.all_serve("k", "etcd").await;
    site.put("k", "etcd again").await;
    take_over(&mut site, "etcd again").await;
}

#[test(multi_thread)]
#[ignore = "needs etcd"]
async fn member_that_lost_its_own_files_rejoins_without_a_second_takeover() {
    let mut site = Site::with_etcd(3).await;
    take_over(&mut site, "etcd").await;
    site.kill(2);
    fs::remove_dir_all(site.nodes[2].data_dir.join("member/pontoon")).unwrap();
    site.start_pontoon(2);
    site.all_serve("k", "pontoon").await;
    assert!(!site.log(2).contains("took over"));
}

#[test(multi_thread)]
#[ignore = "needs etcd"]
async fn voters_and_learner_with_one_name_and_no_flags_form_one_cluster() {
    let mut site = Site::with_etcd(2).await;
    let learner = site.add(true).await;
    // etcd appends the second learner to its log, and then rejects it.
    let rejected = MemberAddRequest {
        peer_ur_ls: vec!["http://127.0.0.1:1".to_string()],
        is_learner: true,
    };
    site.cluster().member_add(rejected).await.unwrap_err();
    site.start_etcd(learner);
    site.put("k", "etcd").await;
    site.stop_all().await;
    for node in &mut site.nodes {
        node.name = "default".to_string();
        node.flags.clear();
    }
    site.start_all_etcd();
    site.put("k", "renamed").await;
    take_over(&mut site, "renamed").await;
    assert_eq!(
        site.members()
            .await
            .iter()
            .filter(|member| member.is_learner)
            .count(),
        1
    );
    site.promote(learner).await;
    site.put("k", "promoted").await;
}

#[test(multi_thread)]
#[ignore = "needs etcd"]
async fn added_promoted_and_updated_members_form_one_cluster() {
    let mut site = Site::with_etcd(1).await;
    for is_learner in [true, false] {
        let at = site.add(is_learner).await;
        site.start_etcd(at);
        site.put("k", "etcd").await;
        if is_learner {
            site.promote(at).await;
        }
    }
    site.update(1).await;
    site.put("k", "etcd").await;
    take_over(&mut site, "etcd").await;
    let members = site.members().await;
    assert!(members.iter().all(|member| !member.is_learner));
    assert!(
        members
            .iter()
            .any(|member| member.peer_ur_ls == [site.nodes[1].peer_url.clone()])
    );
}

#[test(multi_thread)]
#[ignore = "needs etcd"]
async fn lagging_voter_gets_the_newest_data_and_removed_voter_stays_out() {
    let mut site = Site::with_etcd(4).await;
    // Stop this member first, so that it never learns of its removal.
    site.stop(3).await;
    let removed = site.remove(3).await;
    site.put("k", "old").await;
    site.stop(0).await;
    site.put("k", "new").await;
    take_over(&mut site, "new").await;
    site.nodes.push(removed);
    site.start_pontoon(3);
    site.logs(3, "already belongs to Pontoon cluster").await;
    site.is_explained(3, "already belongs to Pontoon cluster", "takeover-left-out");
    assert_eq!(site.members().await.len(), 3);
}

#[test(multi_thread)]
#[ignore = "needs etcd"]
async fn empty_directory_replaces_a_lost_voter() {
    let mut site = Site::with_etcd(3).await;
    site.stop_all().await;
    fs::remove_dir_all(&site.nodes[0].data_dir).unwrap();
    take_over(&mut site, "etcd").await;
}

#[test(multi_thread)]
#[ignore = "needs etcd"]
async fn members_restored_from_different_snapshots_do_not_serve() {
    let mut site = Site::with_etcd(1).await;
    let old = site.path("old.db");
    fs::rename(site.save(), &old).unwrap();
    site.put("k", "new").await;
    let new = site.save();
    site.replace_nodes(2);
    for (at, file) in [&old, &new].into_iter().enumerate() {
        site.restore(&site.etcdutl(), file, at, &site.nodes[at].data_dir);
    }
    site.start_all_pontoon();
    site.logs(0, "inconsistent data").await;
    site.is_explained(0, "inconsistent data", "members-differ");
    site.stop_all().await;
    fs::remove_dir_all(site.nodes[0].data_dir.join("member")).unwrap();
    site.restore(&site.etcdutl(), &new, 0, &site.nodes[0].data_dir);
    take_over(&mut site, "new").await;
}

#[test(multi_thread)]
#[ignore = "needs etcd"]
async fn etcd_with_wal_dir_and_compaction_at_zero_is_taken_over() {
    for wal_dir in ["wal", "n1/wal", "n1/member/wal"] {
        let mut site = Site::new(Etcd::binary(), 1).await;
        let flag = format!("--wal-dir={}", site.path(wal_dir).display());
        site.nodes[0].flags.push(flag.clone());
        // The failed start leaves a member without a cluster, whose log is linked to the directory that etcd
        // then uses.
        site.nodes[0].flags.push("--force-new-cluster".to_string());
        site.start_pontoon(0);
        site.fails_with(0, "--force-new-cluster").await;
        site.nodes[0].flags.pop();
        site.start_etcd(0);
        let compact = CompactionRequest {
            revision: 0,
            physical: true,
        };
        let mut client = Client::new(site.endpoint());
        retry("get", async || client.get("k").await).await;
        client.call(Request::Compact(compact)).await.unwrap();
        site.put("k", "etcd").await;
        if wal_dir == "wal" {
            site.stop_all().await;
            site.nodes[0].flags.pop();
            site.start_pontoon(0);
            site.fails_with(0, "set --wal-dir").await;
            site.is_explained(0, "set --wal-dir", "etcd-wal-missing");
            site.nodes[0].flags.push(flag);
        }
        take_over(&mut site, "etcd").await;
        take_over(&mut site, "pontoon").await;
        assert!(site.path(wal_dir).join("pontoon/0000000000000001.wal").exists());
        site.stop_all().await;
        site.start_etcd(0);
        site.fails_with(0, "not a directory").await;
    }
}

#[test(multi_thread)]
#[ignore = "needs etcd"]
async fn leftover_force_new_cluster_is_rejected_and_etcd_still_starts() {
    let mut site = Site::with_etcd(1).await;
    site.stop_all().await;
    site.nodes[0].flags.push("--force-new-cluster".to_string());
    site.start_pontoon(0);
    site.fails_with(0, "pontoon recover").await;
    site.start_etcd(0);
    site.all_serve("k", "etcd").await;
}
