//! The History service: every version records its time, author and cause, identically on every member.

use std::time::UNIX_EPOCH;

use pontoon::pb::etcdserverpb::kv_client::KvClient;
use pontoon::pb::pontoon::client::history_client::HistoryClient;
use pontoon::pb::pontoon::client::revision_at_response::Outcome;
use pontoon::pb::pontoon::client::stamp::Cause;
use pontoon::pb::pontoon::client::{Change, ListHistoryRequest, RevisionAtRequest};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tonic::transport::Channel;

use crate::storage::backup::succeeds;
use crate::support::cluster::{Cluster, PATIENCE};
use crate::support::leases::{Leases, attach};
use crate::support::process::wait_for;
use crate::support::rpc::channel;
use crate::support::tls::{self, Addresses, Authority};
use crate::support::{from_env, http};

fn now_ms() -> i64 {
    UNIX_EPOCH.elapsed().unwrap().as_millis() as i64
}

/// Reads the history of all keys, newest first, in pages of `page_size`.
pub async fn all_changes(channel: Channel, page_size: i64) -> Vec<Change> {
    let mut client = HistoryClient::new(channel);
    let mut request = ListHistoryRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        limit: page_size,
        ..ListHistoryRequest::default()
    };
    let mut changes = Vec::new();
    loop {
        let page = client.list(request.clone()).await.unwrap().into_inner();
        changes.extend(page.changes);
        let Some(last) = changes.last().filter(|_| page.more) else {
            return changes;
        };
        request.before_revision = last.kv.as_ref().unwrap().mod_revision;
        request.before_sub_revision = last.sub_revision;
    }
}

/// Formats the changes, oldest first, without their times.
pub fn summaries(changes: &[Change]) -> Vec<String> {
    let summary = |change: &Change| {
        let kv = change.kv.as_ref().unwrap();
        let kind = if change.deleted { "del" } else { "put" };
        let author = change.stamp.as_ref().map_or("-".to_string(), |stamp| {
            format!("{}@{} {:?}", stamp.user, stamp.client, stamp.cause())
        });
        format!("{} {kind} {} {author}", kv.mod_revision, kv.key.escape_ascii())
    };
    changes.iter().rev().map(summary).collect()
}

#[test(multi_thread)]
#[ignore = "timing"]
async fn every_member_records_the_same_time_client_and_cause() {
    let mut cluster = Cluster::start(3).await;
    let url = cluster.members[cluster.follower().await].client_url.clone();
    let began = now_ms();
    let mut kv = KvClient::new(channel(&url));
    kv.put(attach("first", 0)).await.unwrap();
    assert_eq!(http::ask(&url, "PUT", "/kv/plain", &[], b"v").await.status, 200);
    assert_eq!(
        http::post(&url, "/v3/kv/deleterange", r#"{"key":"Zmlyc3Q="}"#)
            .await
            .status,
        200
    );
    let mut leases = Leases::new(&url);
    leases.grant(1, 60).await.unwrap();
    kv.put(attach("revoked", 1)).await.unwrap();
    leases.revoke(1).await.unwrap();
    leases.grant(2, 1).await.unwrap();
    kv.put(attach("expired", 2)).await.unwrap();
    let changes = wait_for(PATIENCE, "the lease to expire", || async {
        Some(all_changes(channel(&url), 3).await).filter(|changes| changes.len() == 7)
    })
    .await;
    let expected = [
        "2 put first @127.0.0.1 Request",
        "3 put plain @127.0.0.1 Request",
        "4 del first @127.0.0.1 Request",
        "5 put revoked @127.0.0.1 Request",
        "6 del revoked @127.0.0.1 LeaseRevoked",
        "7 put expired @127.0.0.1 Request",
        "8 del expired @ LeaseExpired",
    ];
    assert_eq!(summaries(&changes), expected);
    for change in &changes {
        let time = change.stamp.as_ref().unwrap().time_ms;
        assert!((began..=now_ms()).contains(&time), "{change:?}");
    }
    // After the restart, member 0 reads the versions from its disk.
    cluster.terminate(0).await;
    cluster.restart(0).await;
    for member in &cluster.members {
        assert_eq!(all_changes(channel(&member.client_url), 0).await, changes);
    }
}

#[test]
#[ignore = "gate"]
async fn client_certificate_is_recorded_without_authentication() {
    let dir = tempfile::tempdir().unwrap();
    let ca = Authority::new(dir.path(), "ca");
    let addresses = Addresses::with_plain_peers();
    let _member = addresses.start(0, dir.path(), &tls::flags_of("", &ca.sign("member")));
    let url = &addresses.clients[0];
    let deployer = ca.sign("deployer");
    tls::let_in(url, deployer.clone()).await;
    let channel = tls::connect(url, deployer);
    tls::put(&channel).await.unwrap();
    let stamp = all_changes(channel, 0).await.remove(0).stamp.unwrap();
    assert_eq!(
        (&*stamp.user, &*stamp.client, stamp.cause()),
        ("", "deployer", Cause::Request)
    );
}

/// Compares pages and time lookups with the list of all changes, before and after a compaction.
#[test]
#[ignore = "gate"]
async fn queries_match_the_full_history_after_compaction_and_restore() {
    let seed = from_env("PONTOON_SEED", 1);
    println!("seed {seed}");
    let mut rng = StdRng::seed_from_u64(seed);
    let cluster = Cluster::start(1).await;
    let url = &cluster.members[0].client_url;
    let mut client = cluster.client(0);
    for number in 0..120 {
        let key = format!("k{}", rng.random_range(0..12));
        client.put(&key, &"v".repeat(200)).await.unwrap();
        if number % 25 == 24 {
            http::ask(url, "DELETE", "/kv/k1?prefix", &[], b"").await;
        }
    }
    let all = all_changes(channel(url), 0).await;
    assert_eq!(all_changes(channel(url), 7).await, all);
    let revision = |change: &Change| change.kv.as_ref().unwrap().mod_revision;
    let time = |change: &Change| change.stamp.as_ref().unwrap().time_ms;

    let mut history = HistoryClient::new(channel(url));
    let mut revision_at = async |time_ms| {
        let found = history
            .revision_at(RevisionAtRequest {
                time_ms,
                min_age_ms: 0,
            })
            .await
            .unwrap();
        (found.get_ref().outcome(), found.get_ref().revision)
    };
    assert_eq!(revision_at(0).await, (Outcome::Found, 1));
    for at in all.iter().step_by(5).map(time).flat_map(|time| [time - 1, time]) {
        let current = all.iter().find(|change| time(change) <= at);
        assert_eq!(
            revision_at(at).await,
            (Outcome::Found, current.map_or(1, revision))
        );
    }

    let compacted = rng.random_range(30..100);
    client.compact(compacted).await.unwrap();
    assert_eq!(revision_at(0).await, (Outcome::Compacted, compacted));
    let is_retained = |change: &&Change| {
        let key = &change.kv.as_ref().unwrap().key;
        let is_current =
            |other: &&Change| revision(other) <= compacted && other.kv.as_ref().unwrap().key == key;
        revision(change) > compacted || (!change.deleted && all.iter().find(is_current) == Some(change))
    };
    let retained: Vec<Change> = all.iter().filter(is_retained).cloned().collect();
    assert_eq!(all_changes(channel(url), 11).await, retained);

    let file = cluster.dir().join("backup.db");
    let file = file.to_str().unwrap();
    succeeds(&["snapshot", "save", file, "--endpoints", url]);
    let mut restored = Cluster::prepare(1, &[]).await;
    let member = &restored.members[0];
    let dir = member.data_dir();
    succeeds(&[
        "snapshot",
        "restore",
        file,
        "--bump-revision=0",
        "--name",
        &member.name,
        "--data-dir",
        dir.to_str().unwrap(),
    ]);
    restored.restart(0).await;
    assert_eq!(
        all_changes(channel(&restored.members[0].client_url), 0).await,
        retained
    );
}
