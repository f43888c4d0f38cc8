//! Damage to sled's file never goes unnoticed, and always ends in a rebuild.

use std::path::PathBuf;

use bytes::Bytes;
use pontoon::pb::etcdserverpb::AuthRoleAddRequest;
use pontoon::pb::etcdserverpb::auth_client::AuthClient;
use pontoon_store::storage::{Batch, keys, sled_trees};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::support::cluster::{Cluster, PATIENCE};
use crate::support::files::{all_files_below, engines, files_below, flip_bit, flip_bit_of};
use crate::support::process::wait_for;
use crate::support::rpc::channel;

const MISMATCH: &str = "does not match its stored digest";
const REBUILT: &str = "repaired damaged data from its own snapshot and log";

fn engine(cluster: &Cluster) -> PathBuf {
    engines(&cluster.members[0].own_path("state")).pop().unwrap()
}

async fn restart(cluster: &mut Cluster) {
    assert!(cluster.terminate(0).await.success());
    cluster.restart(0).await;
}

/// Stops the member, and removes the first entry with this prefix from its tree, bypassing the digest.
async fn lose_entry(cluster: &mut Cluster, prefix: &[u8]) {
    assert!(cluster.terminate(0).await.success());
    let tree = sled_trees(1 << 20)(&engine(cluster)).unwrap();
    let range = Bytes::copy_from_slice(prefix)..[prefix, b"\xff"].concat().into();
    let (key, _) = tree.scan(range).next().unwrap().unwrap();
    let mut batch = Batch::default();
    batch.delete(key);
    tree.apply(batch).unwrap();
    tree.flush().unwrap();
}

#[test]
async fn state_that_lost_an_old_version_or_a_record_is_rebuilt() {
    let mut cluster = Cluster::start(1).await;
    let revision = cluster.client(0).put("k", "superseded").await.unwrap();
    cluster.pontoon(0, &["role", "add", "readers"]).await;
    // The next version goes to another block.
    restart(&mut cluster).await;
    cluster.client(0).put("k", "current").await.unwrap();
    for (prefix, repairs) in [keys::blocks().start, keys::roles().start].iter().zip(1..) {
        lose_entry(&mut cluster, prefix).await;
        cluster.restart(0).await;
        let old = cluster
            .pontoon(0, &["get", "k", "--rev", &revision.to_string()])
            .await;
        assert!(old.contains("superseded"), "{old}");
        assert!(cluster.pontoon(0, &["role", "list"]).await.contains("readers"));
        let log = cluster.members[0].log();
        assert!(log.contains(MISMATCH), "{log}");
        assert_eq!(log.matches(REBUILT).count(), repairs, "{log}");
    }
}

#[test]
#[ignore = "gate"]
async fn stored_digest_survives_compaction_defragmentation_and_kills() {
    let mut cluster = Cluster::start_with(1, &["--snapshot-count", "20"]).await;
    for round in 0..4 {
        let mut revision = 0;
        for number in 0..30 {
            let key = format!("k{}", number % 7);
            revision = cluster.client(0).put(&key, &"v".repeat(900)).await.unwrap();
        }
        cluster.pontoon(0, &["del", "k3"]).await;
        cluster.pontoon(0, &["lease", "grant", "600"]).await;
        cluster
            .pontoon(0, &["compaction", "--physical", &revision.to_string()])
            .await;
        if round < 2 {
            cluster.pontoon(0, &["defrag"]).await;
        }
        if round % 2 == 0 {
            restart(&mut cluster).await;
        } else {
            cluster.kill(0);
            cluster.restart(0).await;
        }
    }
    let log = cluster.members[0].log();
    assert!(!log.contains(MISMATCH), "{log}");
}

/// A release without the digest changes the tree, and writes a history id of its own.
#[test]
#[ignore = "gate"]
async fn state_of_an_older_release_is_rebuilt_and_gets_a_digest() {
    let mut cluster = Cluster::start(1).await;
    cluster.client(0).put("k", "v").await.unwrap();
    lose_entry(&mut cluster, b"\xffdigest").await;
    for id in files_below(&cluster.members[0].data_dir(), "id") {
        std::fs::rename(&id, id.with_file_name("0123456789abcdef.id")).unwrap();
    }
    let old = engine(&cluster);
    cluster.restart(0).await;
    let rebuilt = engine(&cluster);
    assert_ne!(rebuilt, old);
    restart(&mut cluster).await;
    assert_eq!(engine(&cluster), rebuilt);

    lose_entry(&mut cluster, &keys::blocks().start).await;
    cluster.restart(0).await;
    assert!(cluster.members[0].log().contains(REBUILT));
    assert_eq!(cluster.client(0).get("k").await.unwrap().unwrap(), "v");
}

#[test]
#[ignore = "slow"]
async fn rejected_state_provides_a_value_that_the_snapshot_has_lost() {
    let mut cluster = Cluster::start_with(1, &["--snapshot-count", "20"]).await;
    let value = "only copy".repeat(100);
    cluster.client(0).put("large", &value).await.unwrap();
    restart(&mut cluster).await;
    for _ in 0..25 {
        cluster.client(0).put("small", "v").await.unwrap();
    }
    let snapshots = cluster.members[0].own_path("snapshots");
    wait_for(PATIENCE, "a snapshot", || async {
        files_below(&snapshots, "snapshot").pop()
    })
    .await;
    lose_entry(&mut cluster, &keys::members().start).await;
    // Replace the hard links with copies, so that the damage spares the state.
    for file in files_below(&snapshots, "values") {
        let bytes = std::fs::read(&file).unwrap();
        std::fs::remove_file(&file).unwrap();
        std::fs::write(&file, bytes).unwrap();
    }
    flip_bit_of(&files_below(&snapshots, "values"), b"only copy").unwrap();
    // Otherwise the log would have another copy.
    flip_bit_of(
        &files_below(&cluster.members[0].own_path("wal"), "wal"),
        b"only copy",
    )
    .unwrap();

    cluster.restart(0).await;
    assert_eq!(cluster.client(0).get("large").await.unwrap(), Some(value));
}

/// Depending on its place, a flip has no effect, drops entries, or makes sled fail, panic or loop.
#[test]
#[ignore = "slow"]
async fn member_starts_with_all_data_after_any_flipped_bit_in_sleds_file() {
    const ROLES: usize = 1500;
    let seed = 1;
    println!("seed {seed}");
    let mut rng = StdRng::seed_from_u64(seed);
    let mut cluster = Cluster::start(1).await;
    // Records are stored in the tree itself, so these fill several of sled's segments.
    let mut auth = AuthClient::new(channel(&cluster.members[0].client_url));
    for number in 0..ROLES {
        let name = format!("role-{number:0200}");
        auth.role_add(AuthRoleAddRequest { name }).await.unwrap();
    }
    assert!(cluster.terminate(0).await.success());
    let dir = cluster.members[0].data_dir();
    let read = |path: PathBuf| (std::fs::read(&path).unwrap(), path);
    let intact: Vec<_> = all_files_below(&dir).into_iter().map(read).collect();
    let db = engine(&cluster).join("db");
    let length = db.metadata().unwrap().len();

    for _ in 0..25 {
        std::fs::remove_dir_all(&dir).unwrap();
        for (bytes, path) in &intact {
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, bytes).unwrap();
        }
        let offset = rng.random_range(0..length);
        flip_bit(&db, offset);
        cluster.restart(0).await;
        let roles = cluster.pontoon(0, &["role", "list"]).await;
        assert_eq!(roles.matches("role-").count(), ROLES, "offset {offset}");
        cluster.kill(0);
    }
    assert!(
        cluster.members[0].log().contains(REBUILT),
        "no flip had an effect"
    );
}
