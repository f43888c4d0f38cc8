//! Compatibility with earlier releases: the data directories of every release open intact, and members of the
//! previous release can be upgraded one at a time under load.
//!
//! `tests/fixtures/data-dir-1-*.tar.gz` are format 1 data directories of a member `n1`, one shut down
//! gracefully and one killed. They contain a snapshot followed by log entries, keys with two versions,
//! deletes, a compaction at revision 40, a value of 100,000 bytes, a lease, a user and a role.
//! `data-dir-0.2.0.tar.gz` has the same contents. 0.2.0 wrote it, with links and `state/` at the top level.
//! `data-dir-history-id.tar.gz` is that directory after a start of 0.3.0, which added a history ID.
//! `data-dir-1-keys.tar.gz` has feature level 3 and a user who has logged in with a public key.
//! `data-dir-2-killed.tar.gz` has format 2, with stamps in its state, its snapshot and its log.
//! `data-dir-3-killed.tar.gz` has format 3, with the auth revisions of users in its state, its snapshot and
//! its log.
//! `data-dir-4-killed.tar.gz` has format 4. It has 20 large values and a snapshot. Its log ends with a
//! transaction that exceeded its effect limit by copying those values, and a put.
//! `data-dir-5-killed.tar.gz` has format 5 and a snapshot of format 6. Its first put had a label while the level
//! was held at 6. The 60 labeled puts after it are in its snapshot and its log.
//! `data-dir-6-killed.tar.gz` has format 6 and a snapshot of format 7, with one token in its snapshot and another in
//! its log.
//! `data-dir-0.4.0.tar.gz` has the keys, lease, user and role of the format 1 fixtures. 0.4.0 wrote it, and
//! was killed.
//! `data-dir-0.5.0.tar.gz` and `data-dir-0.6.0.tar.gz` are the same for those releases. The second versions of
//! their keys have the label `second`.
//! `PONTOON_PREVIOUS` is the path of the previous release's binary, which is 0.6.0.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use pontoon::pb::etcdserverpb::auth_client::AuthClient;
use pontoon::pb::etcdserverpb::{AuthRoleGetRequest, AuthUserGetRequest, RangeRequest};
use pontoon::pb::pontoon::client::ListKeysRequest;
use pontoon_store::state::{FEATURE_LEVEL, PREVIOUS_LEVEL};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::api::history::{all_changes, summaries};
use crate::auth::tokens::is_valid;
use crate::faults::crash::{assert_members_equal, await_progress, check_history};
use crate::faults::failover::move_leader;
use crate::storage::backup::{all, fill, succeeds};
use crate::storage::fixtures::unpack;
use crate::storage::memory::{LONG_KEYS, kv};
use crate::support::cli::pontoon;
use crate::support::cluster::{BINARY, Cluster, PATIENCE};
use crate::support::history::Tally;
use crate::support::leases::Leases;
use crate::support::process::wait_for;
use crate::support::rpc::{Client, Request, Response, channel, everything};
use crate::support::workload::Workload;
use crate::support::{from_env, http, stressed};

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

pub async fn assert_fixture_contents(cluster: &Cluster) {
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

async fn feature_level(cluster: &Cluster) -> Option<u32> {
    let metrics = http::get(&cluster.members[0].client_url, "/metrics").await.text();
    let mut lines = metrics.lines();
    lines.find_map(|line| line.strip_prefix("pontoon_feature_level ")?.parse().ok())
}

async fn await_feature_level(cluster: &Cluster, level: u32) {
    wait_for(PATIENCE, "the current feature level", || async {
        (feature_level(cluster).await == Some(level)).then_some(())
    })
    .await;
}

/// Runs `check` on a stopped member with the fixture's directory: first with its applied state, and then without it.
async fn with_and_without_state(fixture: &str, flags: &[&str], check: impl AsyncFn(Cluster)) {
    for is_state_deleted in [false, true] {
        println!("{fixture}, state deleted: {is_state_deleted}");
        let cluster = Cluster::prepare(1, flags).await;
        let member = &cluster.members[0];
        unpack(fixture, &member.data_dir());
        if is_state_deleted {
            // Releases before 0.3.0 kept the state at the top level.
            let paths = [member.data_dir().join("state"), member.own_path("state")];
            std::fs::remove_dir_all(paths.iter().find(|path| path.exists()).unwrap()).unwrap();
        }
        check(cluster).await;
    }
}

/// What a release has recorded about the changes in its fixture.
#[derive(Clone, Copy, PartialEq)]
enum Recorded {
    Nothing,
    Authors,
    Labels,
}

/// A stopped cluster can skip releases.
async fn assert_opens_intact(fixture: &str, recorded: Recorded) {
    with_and_without_state(fixture, &[], async |mut cluster| {
        cluster.restart(0).await;
        assert_fixture_contents(&cluster).await;
        await_feature_level(&cluster, FEATURE_LEVEL).await;
        let revision = cluster.client(0).put("new", "value").await.unwrap();
        cluster.kill(0);
        cluster.restart(0).await;
        assert_fixture_contents(&cluster).await;
        assert_eq!(cluster.client(0).get("new").await.unwrap().unwrap(), "value");

        let changes = all_changes(channel(&cluster.members[0].client_url), 0).await;
        let (new, old) = changes.split_first().unwrap();
        assert!(new.stamp.is_some() && new.kv.as_ref().unwrap().mod_revision == revision);
        assert!(old.len() > 100 && old[0].kv.as_ref().unwrap().mod_revision < revision);
        let stamps = Vec::from_iter(old.iter().filter_map(|change| change.stamp.as_ref()));
        assert_eq!(
            stamps.len(),
            if recorded == Recorded::Nothing {
                0
            } else {
                old.len()
            }
        );
        let labeled = stamps.iter().filter(|stamp| stamp.label == "second").count();
        assert_eq!(labeled, if recorded == Recorded::Labels { 50 } else { 0 });
    })
    .await;
}

#[test]
async fn data_directory_of_0_1_0_opens_intact() {
    assert_opens_intact("data-dir-1-clean.tar.gz", Recorded::Nothing).await;
    assert_opens_intact("data-dir-1-killed.tar.gz", Recorded::Nothing).await;
}

#[test]
async fn data_directory_of_0_2_0_opens_intact() {
    assert_opens_intact("data-dir-0.2.0.tar.gz", Recorded::Authors).await;
}

#[test]
async fn data_directory_of_0_4_0_opens_intact() {
    assert_opens_intact("data-dir-0.4.0.tar.gz", Recorded::Authors).await;
}

#[test]
async fn data_directory_of_0_5_0_opens_intact() {
    assert_opens_intact("data-dir-0.5.0.tar.gz", Recorded::Labels).await;
}

#[test]
async fn data_directory_of_0_6_0_opens_intact() {
    assert_opens_intact("data-dir-0.6.0.tar.gz", Recorded::Labels).await;
}

/// A mount point cannot move into `member/`.
#[test]
#[ignore = "needs root"]
async fn data_directory_of_0_1_0_keeps_its_mount_points() {
    let mut cluster = Cluster::prepare(1, &[]).await;
    let data_dir = cluster.members[0].data_dir();
    let mounts = ["wal", "state"].map(|name| Tmpfs::mount(data_dir.join(name)));
    let unpacked = cluster.dir().join("unpacked");
    unpack("data-dir-1-killed.tar.gz", &unpacked);
    let copied = Command::new("cp")
        .arg("-r")
        .args([&unpacked.join("."), &data_dir])
        .status();
    assert!(copied.unwrap().success());
    for _ in 0..2 {
        cluster.restart(0).await;
        assert_fixture_contents(&cluster).await;
        cluster.kill(0);
        for (name, mount) in ["wal", "state"].iter().zip(&mounts) {
            assert_eq!(cluster.members[0].own_path(name).canonicalize().unwrap(), mount.0);
        }
    }
}

struct Tmpfs(PathBuf);

impl Tmpfs {
    fn mount(path: PathBuf) -> Tmpfs {
        std::fs::create_dir_all(&path).unwrap();
        let mount = Command::new("mount")
            .args(["-t", "tmpfs", "tmpfs"])
            .arg(&path)
            .status();
        assert!(mount.unwrap().success(), "mounting needs root");
        Tmpfs(path.canonicalize().unwrap())
    }
}

impl Drop for Tmpfs {
    fn drop(&mut self) {
        // A failure only leaves the test's directory behind.
        let _ = Command::new("umount").arg("--lazy").arg(&self.0).status();
    }
}

/// The manual of 0.6.0 recommended this setting.
#[test]
#[ignore = "gate"]
async fn held_level_6_selects_the_previous_level_with_a_warning() {
    let cluster = Cluster::start_with(1, &["--max-feature-level=6"]).await;
    await_feature_level(&cluster, PREVIOUS_LEVEL).await;
    assert!(cluster.members[0].log().contains("is too low: using 7"));
    let doctor = pontoon(&["doctor", "--endpoints", &cluster.members[0].client_url]);
    let doctor = String::from_utf8(doctor.stdout).unwrap();
    let expected = "feature level 7, held by --max-feature-level of n1; waiting features: the cluster key";
    assert!(doctor.contains(expected), "{doctor}");
}

#[test]
#[ignore = "needs the previous release"]
async fn cluster_reaches_the_previous_level_while_a_member_is_down() {
    let mut cluster = Cluster::prepare(3, &["--max-feature-level=6"]).await;
    for member in &mut cluster.members {
        member.binary = previous_release().into();
    }
    cluster.start_all().await;
    await_feature_level(&cluster, 6).await;
    cluster.set_flags(&[]);
    for member in 0..3 {
        cluster.kill(member);
        cluster.members[member].binary = BINARY.into();
    }
    (0..2).for_each(|member| cluster.spawn(member));
    cluster.await_ready().await;
    await_feature_level(&cluster, PREVIOUS_LEVEL).await;
    cluster.restart(2).await;
    await_feature_level(&cluster, FEATURE_LEVEL).await;
}

#[test]
async fn data_directory_without_a_stored_digest_is_rebuilt_once() {
    let mut cluster = Cluster::prepare(1, &[]).await;
    unpack("data-dir-history-id.tar.gz", &cluster.members[0].data_dir());
    cluster.restart(0).await;
    assert_fixture_contents(&cluster).await;
    assert!(cluster.terminate(0).await.success());
    cluster.restart(0).await;
    let log = cluster.members[0].log();
    assert!(log.contains("the previous release stored no digest"), "{log}");
    assert_eq!(log.matches("rebuilding the applied state").count(), 1, "{log}");
}

#[test]
async fn format_2_data_directory_opens_with_its_history() {
    with_and_without_state("data-dir-2-killed.tar.gz", &[], async |mut cluster| {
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
    })
    .await;
}

#[test]
async fn user_public_keys_survive_an_upgrade() {
    with_and_without_state("data-dir-1-keys.tar.gz", &[], async |mut cluster| {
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
        assert_eq!(found, [(51, "alice@example")]);
    })
    .await;
}

#[test]
async fn format_3_data_directory_opens_with_its_users() {
    with_and_without_state("data-dir-3-killed.tar.gz", &[], async |mut cluster| {
        cluster.spawn(0);
        let options = pontoon::client::Options {
            login: Some(("alice".to_string(), "second".to_string())),
            ..Default::default()
        };
        let url = cluster.members[0].client_url.clone();
        let alice = pontoon::client::Client::with(&[url], options).unwrap();
        let range = wait_for(PATIENCE, "the keys", || async {
            alice.range(everything()).await.ok()
        })
        .await;
        // Some of the puts in the log were authenticated before an unrelated role was created.
        assert_eq!(range.count, 40);
    })
    .await;
}

/// The member that replays the log has enough memory for the transaction.
#[test]
async fn format_4_data_directory_replays_its_refused_transaction() {
    let mut cluster = Cluster::prepare(1, &[]).await;
    unpack("data-dir-4-killed.tar.gz", &cluster.members[0].data_dir());
    std::fs::remove_dir_all(cluster.members[0].own_path("state")).unwrap();
    cluster.restart(0).await;
    assert_eq!(cluster.client(0).get("last").await.unwrap().unwrap(), "v");
    assert_eq!(cluster.figure(0, "revision").await, Some(22));
}

/// Newest first.
async fn labels(cluster: &Cluster) -> Vec<String> {
    let changes = all_changes(channel(&cluster.members[0].client_url), 0).await;
    changes
        .into_iter()
        .map(|change| change.stamp.unwrap().label)
        .collect()
}

#[test]
async fn format_5_data_directory_opens_with_its_labels() {
    with_and_without_state("data-dir-5-killed.tar.gz", &[], async |mut cluster| {
        cluster.restart(0).await;
        let expected = (1..=60).rev().map(|number| format!("run-{number}"));
        assert_eq!(
            labels(&cluster).await,
            Vec::from_iter(expected.chain([String::new()]))
        );
    })
    .await;
}

/// A limit below the cluster's level has no effect.
#[test]
async fn format_6_data_directory_opens_with_its_tokens() {
    with_and_without_state(
        "data-dir-6-killed.tar.gz",
        &["--max-feature-level=7"],
        async |mut cluster| {
            cluster.spawn(0);
            for token in ["QojfBsAxkhKSPhSi.7", "JvLrgxRtdVVzYBRx.33"] {
                assert!(is_valid(&cluster, 0, token).await, "{token}");
            }
            assert!(!is_valid(&cluster, 0, "abcdefghijklmnop.1").await);
            assert!(
                cluster.members[0]
                    .log()
                    .contains("cannot lower the cluster's level")
            );
        },
    )
    .await;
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
#[test]
#[ignore = "slow"]
async fn damage_in_the_applied_state_costs_at_most_one_restart() {
    let seed = from_env("PONTOON_SEED", 1);
    let mut rng = StdRng::seed_from_u64(seed);
    for _ in 0..stressed(12) {
        let mut cluster = Cluster::prepare(1, &[]).await;
        let data_dir = cluster.members[0].data_dir();
        unpack("data-dir-1-clean.tar.gz", &data_dir);
        // The state of an earlier release is not even opened.
        cluster.restart(0).await;
        assert!(cluster.terminate(0).await.success());
        let file = sled_files(&cluster.members[0].own_path("state")).pop().unwrap();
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

pub fn previous_release() -> String {
    std::env::var("PONTOON_PREVIOUS")
        .expect("PONTOON_PREVIOUS must name the previous release's binary: run `just test-ignored`")
}

/// Each release opens the other's directory, while the feature level is held. The previous one also
/// restores this release's backup, and sends it a snapshot.
#[test(multi_thread)]
#[ignore = "needs the previous release"]
async fn previous_release_and_this_one_exchange_their_data() {
    let previous = previous_release();
    let mut cluster = Cluster::prepare(1, &[]).await;
    let url = cluster.members[0].client_url.clone();
    let mut expected = Vec::new();
    // This release treats a held level of 6 as 7.
    cluster.set_flags(&["--max-feature-level=6"]);
    let steps = [(&previous[..], 6), (BINARY, 7), (&previous[..], 7), (BINARY, 7)];
    for (revision, (binary, level)) in (2..).zip(steps) {
        cluster.members[0].binary = binary.into();
        cluster.restart(0).await;
        await_feature_level(&cluster, level).await;
        succeeds(&["put", "key", "value", "--write-label=v2", "--endpoints", &url]);
        expected.push(format!("{revision} put key @127.0.0.1 Request"));
        assert_eq!(summaries(&all_changes(channel(&url), 0).await), expected);
        cluster.kill(0);
    }
    cluster.restart(0).await;
    assert_eq!(labels(&cluster).await, ["v2", "v2", "v2", ""]);
    let backup = cluster.dir().join("backup.db");
    let backup = backup.to_str().unwrap();
    succeeds(&["snapshot", "save", backup, "--endpoints", &url]);
    cluster.kill(0);
    cluster.members[0].binary = previous.clone().into();
    cluster.restart(0).await;
    assert_eq!(summaries(&all_changes(channel(&url), 0).await), expected);
    assert_eq!(labels(&cluster).await, ["v2", "v2", "v2", ""]);
    cluster.kill(0);

    cluster.wipe(0);
    let mut restore = Command::new(&previous);
    restore.args(["snapshot", "restore", backup, "--name", "n1", "--data-dir"]);
    let restored = restore.arg(cluster.members[0].data_dir()).output().unwrap();
    assert!(restored.status.success(), "{restored:?}");
    cluster.restart(0).await;
    // A restored cluster has no log before its first snapshot, so a new member receives that snapshot.
    let joining = cluster.one_more().await;
    let url = cluster.members[0].peer_url.clone();
    cluster.set_bootstrap_flags(joining, &["--join", &url]);
    cluster.restart(joining).await;
    let history = all_changes(channel(&cluster.members[joining].client_url), 0).await;
    assert_eq!(summaries(&history), expected);
}

/// Each release restores the other's backup, alongside a member of the other release that restored the same
/// file. That member compares their hashes, and receives a snapshot.
#[test(multi_thread)]
#[ignore = "needs the previous release"]
async fn backups_and_snapshots_go_both_ways() {
    let previous = previous_release();
    for binaries in [[&previous[..], BINARY], [BINARY, &previous[..]]] {
        let dir = tempfile::tempdir().unwrap();
        let backup = dir.path().join("backup.db");
        let backup = backup.to_str().unwrap();
        let expected = {
            let mut source = Cluster::prepare(1, &[]).await;
            source.members[0].binary = binaries[1].into();
            source.restart(0).await;
            let url = &source.members[0].client_url;
            fill(url).await;
            succeeds(&["snapshot", "save", backup, "--endpoints", url]);
            all(&mut source.client(0), 0).await.unwrap()
        };
        let mut cluster = Cluster::prepare(2, &[]).await;
        for (member, binary) in cluster.members.iter_mut().zip(binaries) {
            member.binary = binary.into();
            let mut restore = Command::new(binary);
            restore.args([
                "snapshot",
                "restore",
                backup,
                "--bump-revision=0",
                "--name",
                &member.name,
                "--data-dir",
            ]);
            let restored = restore.arg(member.data_dir()).output().unwrap();
            assert!(restored.status.success(), "{restored:?}");
        }
        (0..2).for_each(|member| cluster.spawn(member));
        cluster.await_ready().await;
        for member in 0..2 {
            assert!(all(&mut cluster.client(member), 0).await.unwrap() == expected);
        }
    }
}

/// A follower of either release repeats the command as a large one, which the leader of the other requires.
#[test(multi_thread)]
#[ignore = "needs the previous release"]
async fn large_deletes_succeed_between_the_previous_release_and_this_one() {
    let mut cluster = Cluster::prepare(2, &[]).await;
    cluster.members[0].binary = previous_release().into();
    (0..2).for_each(|member| cluster.spawn(member));
    cluster.await_ready().await;
    await_feature_level(&cluster, PREVIOUS_LEVEL).await;
    for [leader, follower] in [[0, 1], [1, 0]] {
        move_leader(&cluster, leader).await;
        LONG_KEYS.put(&mut kv(&cluster, leader), 0..60).await.unwrap();
        assert_eq!(
            LONG_KEYS
                .delete(&mut kv(&cluster, follower), 0..60)
                .await
                .unwrap(),
            60
        );
    }
}

/// Upgrades all members with the level held, downgrades them, and upgrades them for good, while clients keep
/// working.
#[test(multi_thread)]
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
    let lease = Leases::new(&endpoints[0]).grant(0, 600).await.unwrap().id;
    await_feature_level(&cluster, PREVIOUS_LEVEL).await;
    let hold = format!("--max-feature-level={PREVIOUS_LEVEL}");
    for (binary, is_held) in [(BINARY, true), (&previous, true), (BINARY, false)] {
        let flags = ["--snapshot-count=300"]
            .into_iter()
            .chain(is_held.then_some(&hold[..]));
        cluster.set_flags(&Vec::from_iter(flags));
        for member in 0..3 {
            assert_eq!(feature_level(&cluster).await, Some(PREVIOUS_LEVEL));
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
            // Leadership moves between the versions in both directions.
            for leader in [2, 0] {
                move_leader(&cluster, leader).await;
                let writes = Tally::of(&workload.recorder.operations()).writes;
                await_progress(&workload.recorder, writes).await;
                for endpoint in &endpoints {
                    let renewed = Leases::new(endpoint).keep_alive(&[lease]).await.unwrap();
                    assert_eq!(renewed[0].ttl, 600);
                }
            }
        }
    }
    await_feature_level(&cluster, FEATURE_LEVEL).await;
    let history = async |member: usize| all_changes(channel(&endpoints[member]), 0).await;
    let recorder = workload.finish().await;
    cluster.await_ready().await;
    let revision = check_history(&cluster.client(0), &recorder, seed).await;
    assert_members_equal(&cluster, revision).await;
    let expected = history(0).await;
    assert!(expected[0].stamp.is_some());
    for member in 1..3 {
        assert!(
            history(member).await == expected,
            "member {member} has another history"
        );
    }
}
