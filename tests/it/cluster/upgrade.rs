//! Compatibility with the released version: its data directories open intact, and its members can be upgraded
//! one at a time under load.
//!
//! `tests/fixtures/data-dir-1-*.tar.gz` are format 1 data directories of a member `n1`, one shut down
//! gracefully and one killed. They contain a snapshot followed by log entries, keys with two versions,
//! deletes, a compaction at revision 40, a value of 100,000 bytes, a lease, a user and a role.
//! `data-dir-1-keys.tar.gz` has feature level 3 and a user who has logged in with a public key.
//! `data-dir-2-killed.tar.gz` has format 2, with stamps in its state, its snapshot and its log.
//! `PONTOON_PREVIOUS` is the path of the earlier binary for the rolling upgrade.

use std::path::{Path, PathBuf};
use std::time::Duration;

use pontoon::pb::etcdserverpb::auth_client::AuthClient;
use pontoon::pb::etcdserverpb::{AuthRoleGetRequest, AuthUserGetRequest, RangeRequest};
use pontoon::pb::pontoon::client::ListKeysRequest;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use crate::api::history::{all_changes, summaries};
use crate::faults::crash::{assert_members_equal, await_progress, check_history};
use crate::storage::backup::succeeds;
use crate::storage::fixtures::unpack;
use crate::support::cluster::{Cluster, PATIENCE};
use crate::support::history::Tally;
use crate::support::leases::Leases;
use crate::support::process::wait_for;
use crate::support::rpc::{Client, Request, Response, channel};
use crate::support::workload::Workload;
use crate::support::{from_env, stressed};

/// The revision of the format 1 fixtures.
const REVISION: i64 = 214;
/// The time of the last change in the format 2 fixture.
const FIXTURE_TIME: i64 = 1_798_264_019_351;

async fn range(client: &mut Client, key: &str, range_end: &str, revision: i64) -> Vec<(String, String)> {
    let request = RangeRequest {
        key: key.as_bytes().to_vec().into(),
        range_end: range_end.as_bytes().to_vec().into(),
        revision,
        ..RangeRequest::default()
    };
    let Ok(Response::Range(found)) = client.call(Request::Range(request)).await else {
        panic!("{key} can't be read at revision {revision}");
    };
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    found
        .kvs
        .iter()
        .map(|kv| (text(&kv.key), text(&kv.value)))
        .collect()
}

async fn assert_fixture_contents(cluster: &Cluster) {
    let mut client = cluster.client(0);
    let now = range(&mut client, "key/", "key0", 0).await;
    let expected = (1..60).map(|number| {
        let version = if number % 2 == 1 { "second" } else { "first" };
        (format!("key/{number:03}"), format!("{version} {number}"))
    });
    assert_eq!(now, expected.collect::<Vec<_>>());
    let past = range(&mut client, "key/001", "", 100).await;
    assert_eq!(past, [("key/001".to_string(), "first 1".to_string())]);
    let big = client.get("big").await.unwrap().unwrap();
    assert!(big.len() == 100_000 && big.bytes().all(|byte| byte == b'v'));

    let mut leases = Leases::new(&cluster.members[0].client_url);
    let lease = leases.list().await.unwrap().leases[0].id;
    let times = leases.times(lease, true).await.unwrap();
    assert_eq!((times.granted_ttl, &times.keys[0][..]), (86_400, &b"leased"[..]));

    let mut auth = AuthClient::new(channel(&cluster.members[0].client_url));
    let name = |name: &str| name.to_string();
    let user = auth.user_get(AuthUserGetRequest { name: name("anna") }).await;
    assert_eq!(user.unwrap().into_inner().roles, ["reader"]);
    let role = auth.role_get(AuthRoleGetRequest { role: name("reader") }).await;
    assert_eq!(&role.unwrap().into_inner().perm[0].key[..], b"key/");
}

/// Both with the stored applied state, and with the state rebuilt from the snapshot and log.
#[tokio::test]
async fn format_1_data_directory_opens_intact() {
    for fixture in ["data-dir-1-clean.tar.gz", "data-dir-1-killed.tar.gz"] {
        for is_rebuilt in [false, true] {
            println!("{fixture}, rebuilt: {is_rebuilt}");
            let mut cluster = Cluster::prepare(1, &[]).await;
            let data_dir = cluster.members[0].data_dir();
            unpack(fixture, &data_dir);
            if is_rebuilt {
                std::fs::remove_dir_all(data_dir.join("state")).unwrap();
            }
            cluster.restart(0).await;
            assert_fixture_contents(&cluster).await;
            let revision = cluster.client(0).put("new", "value").await.unwrap();
            assert!(revision > REVISION, "{revision}");
            cluster.kill(0);
            cluster.restart(0).await;
            assert_fixture_contents(&cluster).await;
            let changes = all_changes(channel(&cluster.members[0].client_url), 0).await;
            let mut old = changes
                .iter()
                .filter(|change| change.kv.as_ref().unwrap().mod_revision <= REVISION);
            assert!(old.clone().count() > 100 && old.all(|change| change.stamp.is_none()));
        }
    }
}

/// Both with the stored applied state, and with the state rebuilt from the snapshot and log.
#[tokio::test]
async fn format_2_data_directory_opens_with_its_history() {
    for is_rebuilt in [false, true] {
        let mut cluster = Cluster::prepare(1, &[]).await;
        let data_dir = cluster.members[0].data_dir();
        unpack("data-dir-2-killed.tar.gz", &data_dir);
        if is_rebuilt {
            std::fs::remove_dir_all(data_dir.join("state")).unwrap();
        }
        cluster.restart(0).await;
        let changes = all_changes(channel(&cluster.members[0].client_url), 0).await;
        let puts = (0..60).map(|number| format!("{} put key/{} @127.0.0.1 Request", number + 2, number % 20));
        let last = [
            "62 put leased @127.0.0.1 Request",
            "63 del leased @127.0.0.1 LeaseRevoked",
        ];
        assert_eq!(
            summaries(&changes),
            puts.chain(last.map(String::from)).collect::<Vec<_>>()
        );
        assert_eq!(changes[0].stamp.as_ref().unwrap().time_ms, FIXTURE_TIME);
    }
}

/// Both with the stored applied state, and with the state rebuilt from the log.
#[tokio::test]
async fn user_public_keys_survive_an_upgrade() {
    for is_rebuilt in [false, true] {
        let mut cluster = Cluster::prepare(1, &[]).await;
        let data_dir = cluster.members[0].data_dir();
        unpack("data-dir-1-keys.tar.gz", &data_dir);
        if is_rebuilt {
            std::fs::remove_dir_all(data_dir.join("state")).unwrap();
        }
        cluster.spawn(0);
        let options = pontoon::client::Options {
            login: Some(("root".to_string(), "r".to_string())),
            ..Default::default()
        };
        let url = cluster.members[0].client_url.clone();
        let root = pontoon::client::Client::with(&[url], options).unwrap();
        let keys = wait_for(PATIENCE, "the user's keys", || async {
            let request = ListKeysRequest {
                user: "alice".to_string(),
            };
            root.user_list_keys(request).await.ok()
        })
        .await
        .keys;
        let found: Vec<_> = keys
            .iter()
            .map(|key| (key.blob.len(), &key.comment[..]))
            .collect();
        assert_eq!(found, [(51, "alice@example")], "rebuilt: {is_rebuilt}");
    }
}

/// Returns sled's database files under a directory.
fn sled_files(dir: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(dir).unwrap();
    let paths = entries.map(|entry| entry.unwrap().path());
    let files = paths.flat_map(|path| {
        if path.is_dir() {
            sled_files(&path)
        } else {
            Vec::from_iter(path.ends_with("db").then_some(path))
        }
    });
    files.collect()
}

/// sled's data can be rebuilt. sled may abort the process while it opens, in which case the next start
/// succeeds.
#[tokio::test]
#[ignore = "slow"]
async fn damage_in_the_applied_state_costs_at_most_one_restart() {
    let seed = from_env("PONTOON_SEED", 1);
    let mut rng = StdRng::seed_from_u64(seed);
    for _ in 0..stressed(12) {
        let mut cluster = Cluster::prepare(1, &[]).await;
        let data_dir = cluster.members[0].data_dir();
        unpack("data-dir-1-clean.tar.gz", &data_dir);
        let file = sled_files(&data_dir.join("state")).pop().unwrap();
        let mut bytes = std::fs::read(&file).unwrap();
        let used = bytes.iter().rposition(|byte| *byte != 0).unwrap();
        let at = rng.random_range(0..=used);
        let bit = rng.random_range(0..8);
        println!("seed {seed}: bit {bit} of byte {at}");
        bytes[at] ^= 1 << bit;
        std::fs::write(&file, bytes).unwrap();
        cluster.spawn(0);
        let ready = wait_for(PATIENCE, "the member to serve or exit", || {
            let ended = cluster.has_ended(0);
            let client = cluster.client(0);
            async move {
                let mut client = client;
                match ended {
                    Some(_) => Some(false),
                    None => client.get("/ready").await.ok().map(|_| true),
                }
            }
        })
        .await;
        if !ready {
            cluster.kill(0);
            cluster.restart(0).await;
        }
        assert_fixture_contents(&cluster).await;
    }
}

fn previous_release() -> String {
    std::env::var("PONTOON_PREVIOUS")
        .expect("PONTOON_PREVIOUS must name the previous release's binary: run `just test-extended`")
}

/// Starts the previous release as `member`, and asserts that it exits with a message that contains `reason`.
async fn assert_previous_release_refuses(cluster: &mut Cluster, member: usize, reason: &str) {
    let logged = cluster.members[member].log().len();
    cluster.members[member].binary = previous_release().into();
    cluster.spawn(member);
    assert!(!cluster.ends(member).await.success());
    let log = &cluster.members[member].log()[logged..];
    assert!(log.contains(reason) && !log.contains("corrupt"), "{log}");
    cluster.members[member].binary = crate::support::cluster::BINARY.into();
}

/// Level 4 can reach a member in its data directory, in the log, or in a snapshot.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the previous release"]
async fn previous_release_refuses_stamped_data_with_a_clear_message() {
    let mut cluster = Cluster::start_with(3, &["--snapshot-count", "100"]).await;
    cluster.client(0).put("key", "value").await.unwrap();
    cluster.terminate(2).await;
    assert_previous_release_refuses(&mut cluster, 2, "has format 2").await;
    cluster.restart(2).await;

    cluster.terminate(2).await;
    cluster.wipe(2);
    assert_previous_release_refuses(&mut cluster, 2, "newer version").await;
    cluster.restart(2).await;
    let history = all_changes(channel(&cluster.members[2].client_url), 0).await;
    assert_eq!(summaries(&history), ["2 put key @127.0.0.1 Request"]);

    let url = cluster.members[0].client_url.clone();
    let backup = tempfile::NamedTempFile::new().unwrap();
    let file = backup.path().to_str().unwrap();
    succeeds(&["snapshot", "save", file, "--endpoints", &url]);
    drop(cluster);
    // A restored cluster has no log before its first snapshot, so a new member receives that snapshot.
    let mut cluster = Cluster::prepare(1, &[]).await;
    let dir = cluster.members[0].data_dir();
    let name = &cluster.members[0].name;
    succeeds(&[
        "snapshot",
        "restore",
        file,
        "--name",
        name,
        "--data-dir",
        dir.to_str().unwrap(),
    ]);
    cluster.restart(0).await;
    let joining = cluster.one_more().await;
    let url = cluster.members[0].peer_url.clone();
    cluster.set_finds(joining, &["--join", &url]);
    cluster.members[joining].binary = previous_release().into();
    cluster.spawn(joining);
    let either_log = || cluster.members[0].log() + &cluster.members[joining].log();
    let reason = "the snapshot has format 3";
    wait_for(PATIENCE, reason, || async {
        either_log().contains(reason).then_some(())
    })
    .await;
    cluster.client(0).put("still", "serving").await.unwrap();
}

/// Upgrades two of three members, downgrades them, and then upgrades all three, while clients keep working.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the previous release"]
async fn rolling_upgrade_and_downgrade_lose_nothing_under_load() {
    let previous = previous_release();
    let seed = from_env("PONTOON_SEED", 1);
    let mut cluster = Cluster::prepare(3, &["--snapshot-count", "300"]).await;
    for member in 0..3 {
        cluster.members[member].binary = previous.clone().into();
        cluster.spawn(member);
    }
    cluster.await_ready().await;
    let endpoints: Vec<String> = cluster.members.iter().map(|m| m.client_url.clone()).collect();
    let workload = Workload::start(&endpoints, 2, seed);
    let current = crate::support::cluster::BINARY;
    for (binary, count) in [(current, 2), (&previous, 2), (current, 3)] {
        for member in 0..count {
            let writes = Tally::of(&workload.recorder.operations()).writes;
            await_progress(&workload.recorder, writes).await;
            cluster.terminate(member).await;
            cluster.members[member].binary = binary.into();
            cluster.restart(member).await;
            tokio::time::timeout(
                Duration::from_secs(60),
                await_progress(&workload.recorder, writes),
            )
            .await
            .unwrap();
        }
    }
    let history = async |member: usize| all_changes(channel(&endpoints[member]), 0).await;
    wait_for(PATIENCE, "a write with a stamp", || async {
        history(0).await.remove(0).stamp
    })
    .await;
    let recorder = workload.finish().await;
    cluster.await_ready().await;
    let revision = check_history(&cluster.client(0), &recorder, seed).await;
    assert_members_equal(&cluster, revision).await;
    let expected = history(0).await;
    assert!(expected.last().unwrap().stamp.is_none());
    for member in 1..3 {
        assert!(
            history(member).await == expected,
            "member {member} has another history"
        );
    }
}
