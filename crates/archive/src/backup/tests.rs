//! Tests that a restored backup equals the store it was taken from.

use std::assert_matches;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use pontoon_proto::pb::etcdserverpb::Member;
use pontoon_proto::pb::mvccpb::KeyValue;
use pontoon_proto::pb::pontoon::command::{AuthStatus, LeaseRecord};
use pontoon_store::mvcc::{Options, Retained, Store, Version, snapshot_records};
use pontoon_store::storage::{GcEffort, MemoryEngine, keys, open_small_engine};
use prost::Message;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use sha2::{Digest, Sha256};

use super::*;

fn origin() -> Origin {
    let member = |id, is_learner| Member {
        id,
        name: format!("n{id}"),
        peer_ur_ls: vec!["http://127.0.0.1:2380".to_string()],
        is_learner,
        ..Member::default()
    };
    Origin {
        source: None,
        term: 3,
        index: 99,
        members: vec![member(1, false), member(10, false), member(2, true)],
    }
}

fn store() -> Arc<Store> {
    Store::open(Arc::new(MemoryEngine::default()), Options::small())
        .unwrap()
        .0
}

/// Adds leases, a user and a role.
fn add_records(store: &Arc<Store>) {
    let mut write = store.write();
    for id in [-5, 7, i64::MAX] {
        let lease = LeaseRecord {
            ttl: 60,
            remaining: id.clamp(0, 9),
            granted_at: RESTORED_LOG_INDEX,
        };
        write.set_record(keys::lease(id), Some(lease.encode_to_vec().into()));
    }
    let status = AuthStatus {
        changed_revision: 0,
        changed_ms: 0,
        enabled: true,
        revision: 8,
    };
    write.set_record(keys::auth_status(), Some(status.encode_to_vec().into()));
    write.set_record(keys::user("root"), Some(Bytes::from_static(b"\n\x04root")));
    write.set_record(keys::role("reader"), Some(Bytes::from_static(b"\n\x06reader")));
    write.finish();
}

/// Applies random changes. Some are persisted, some are garbage-collected, and some stay only in memory.
fn fill(store: &Arc<Store>, rng: &mut StdRng) {
    let persister = store.persister();
    add_records(store);
    for _ in 0..300 {
        let mut write = store.write();
        for _ in 0..rng.random_range(1..4) {
            let key = Bytes::from(vec![b'a' + rng.random_range(0..20), rng.random_range(b'a'..b'd')]);
            if write.meta(&key).is_some() && rng.random_bool(0.3) {
                write.delete(&key)
            } else {
                write.put(key, Bytes::from(vec![rng.random(); rng.random_range(0..6000)]), 0)
            }
        }
        let revision = write.finish();
        if rng.random_bool(0.02) {
            let mut write = store.write();
            write.compact(rng.random_range(1..=revision));
            write.finish();
        }
        store.publish(Bytes::from_static(b"mark"));
        if rng.random_bool(0.1) {
            persister.save().unwrap();
            while persister.gc_step(10).unwrap() {}
        }
    }
}

fn write(store: &Arc<Store>, path: &Path) {
    let mut stream = BackupStream::new(store.snapshot(), origin(), None).unwrap();
    let mut bytes = Vec::from_iter(std::iter::from_fn(|| stream.next_chunk().unwrap())).concat();
    assert_eq!(bytes.len() as u64, stream.size());
    let checksum = Sha256::digest(&bytes);
    bytes.extend_from_slice(&checksum);
    std::fs::write(path, bytes).unwrap();
}

fn restore(backup: &Backup) -> anyhow::Result<Arc<Store>> {
    let revision = backup.totals()?.revision;
    let unversioned = backup.unversioned_records()?;
    let records = snapshot_records(revision, backup.compacted()?, unversioned, backup.versions()?);
    Ok(Store::restore(Arc::new(MemoryEngine::default()), Options::small(), records)?.0)
}

/// An engine in memory has all blocks in its tree, as earlier releases had the small ones.
#[test]
fn backup_is_unaffected_by_writes_and_garbage_collection() {
    for (seed, retained) in (0..).zip([Retained::Files, Retained::Versions].repeat(2)) {
        println!("seed {seed}");
        let dir = tempfile::tempdir().unwrap();
        let store = match retained {
            Retained::Files => {
                Store::open(open_small_engine(dir.path()).unwrap(), Options::small())
                    .unwrap()
                    .0
            }
            Retained::Versions => store(),
        };
        fill(&store, &mut StdRng::seed_from_u64(seed));
        let persister = store.persister();
        let start = || BackupStream::new(store.snapshot(), origin(), None).unwrap();
        let (mut undisturbed, mut stream) = (start(), start());
        let expected = Vec::from_iter(std::iter::from_fn(|| undisturbed.next_chunk().unwrap()));
        assert_eq!(stream.retained(&store), None);

        let mut write = store.write();
        for key in (b'a'..b'a' + 20).flat_map(|first| (b'a'..b'd').map(move |second| vec![first, second])) {
            write.put(key.into(), "later".into(), 0);
        }
        let revision = write.finish();
        let mut write = store.write();
        write.compact(revision);
        write.finish();
        store.publish(Bytes::from_static(b"mark"));
        persister.save().unwrap();
        while persister.gc_step(10).unwrap() | persister.collect_garbage(GcEffort::Normal, u64::MAX).unwrap()
        {
        }
        assert_eq!(stream.retained(&store), Some(retained));
        assert_eq!(store.gc_revision() == revision, retained == Retained::Files);

        let found = Vec::from_iter(std::iter::from_fn(|| stream.next_chunk().unwrap()));
        assert!(found.iter().all(|chunk| chunk.len() <= CHUNK_BYTES));
        assert!(found.concat() == expected.concat());
        assert_eq!(stream.retained(&store), None);
    }
}

#[test]
#[ignore = "slow"]
fn restored_store_equals_the_original() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("backup");
    for seed in 0..8 {
        println!("seed {seed}");
        let mut rng = StdRng::seed_from_u64(seed);
        let store = store();
        fill(&store, &mut rng);
        write(&store, &path);
        let backup = Backup::open(&path, false).unwrap();
        let again = restore(&backup).unwrap();
        let view = store.view();
        let other = again.view();
        use pontoon_store::mvcc::Versions;
        assert_eq!(
            (view.revision(), view.compacted()),
            (other.revision(), other.compacted())
        );
        for revision in view.compacted().max(1)..=view.revision() {
            assert_eq!(
                view.hash(revision).unwrap(),
                other.hash(revision).unwrap(),
                "at {revision}"
            );
            let hashed = backup.hash_kv(revision).unwrap();
            assert_eq!(hashed.hash, view.hash(revision).unwrap().max(1), "at {revision}");
        }
        for space in keys::records() {
            assert_eq!(store.records(space.clone()), again.records(space));
        }
        assert_eq!(backup.status().unwrap().revision, view.revision());
        // A backup of the restored store is byte-identical, so nothing is lost and nothing depends on
        // member-local state.
        let twice = dir.path().join("twice");
        write(&again, &twice);
        assert!(std::fs::read(&path).unwrap() == std::fs::read(&twice).unwrap());
    }
}

#[test]
fn backup_keeps_tombstones_at_the_compacted_revision() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("backup");
    let store = store();
    let key = Bytes::from_static(b"k");
    let mut put = store.write();
    put.put(key.clone(), Bytes::new(), 0);
    put.finish();
    let mut delete = store.write();
    delete.delete(&key);
    let revision = delete.finish();
    store.write().compact(revision);
    store.publish(Bytes::new());
    write(&store, &path);
    let backup = Backup::open(&path, false).unwrap();
    let versions: io::Result<Vec<Version>> = backup.versions().unwrap().collect();
    let left = versions.unwrap();
    assert!(left.len() == 1 && left[0].tombstone && left[0].revision.main == revision);
    let totals = backup.totals().unwrap();
    assert_eq!((totals.revision, totals.versions), (revision, 1));
    assert_eq!(backup.compacted().unwrap(), revision);
}

#[test]
fn corruption_and_missing_checksum_give_different_errors() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("backup");
    let store = store();
    fill(&store, &mut StdRng::seed_from_u64(1));
    write(&store, &path);
    let whole = std::fs::read(&path).unwrap();
    let open_error = |bytes: &[u8]| {
        std::fs::write(&path, bytes).unwrap();
        Backup::open(&path, false).err()
    };
    assert!(open_error(&whole).is_none());
    for at in (0..whole.len()).step_by(whole.len() / 50) {
        let mut flipped = whole.clone();
        flipped[at] ^= 4;
        assert_matches!(open_error(&flipped), Some(OpenError::Checksum), "byte {at}");
    }
    assert_matches!(
        open_error(&whole[..whole.len() - CHECKSUM]),
        Some(OpenError::NoChecksum)
    );
    let half = open_error(&whole[..whole.len() / 2]).unwrap();
    assert!(half.to_string().contains("truncated"), "{half}");
    assert_matches!(open_error(b""), Some(OpenError::Empty));
    assert_matches!(open_error(b"\x1f\x8b\x08"), Some(OpenError::Packed(_)));
    std::fs::write(&path, &whole[..whole.len() - CHECKSUM]).unwrap();
    assert!(Backup::open(&path, true).is_ok());
    std::fs::write(&path, b"no backup").unwrap();
    assert_matches!(Backup::open(&path, true).err(), Some(OpenError::NotADatabase));
}

#[test]
fn inconsistent_versions_are_rejected() {
    let kv = |key: &'static [u8], create_revision, mod_revision, version| KeyValue {
        key: Bytes::from_static(key),
        create_revision,
        mod_revision,
        version,
        ..Default::default()
    };
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("backup");
    let read = |key: Bytes, kv: KeyValue| {
        let mut writer = bolt::Writer::default();
        let pair = (key, kv.encode_to_vec().into());
        writer.bucket(KEY, std::iter::once(Ok(pair))).unwrap();
        std::fs::write(&path, [writer.finish().unwrap().header(), writer.take()].concat()).unwrap();
        let backup = Backup::open(&path, true).unwrap();
        backup.versions().unwrap().collect::<io::Result<Vec<Version>>>()
    };
    let at = |main| Bytes::copy_from_slice(&revision_key(Revision { main, sub: 0 }));
    assert!(read(at(5), kv(b"k", 4, 5, 2)).is_ok());
    assert!(read(at(5), kv(b"k", 4, 6, 2)).is_err());
    assert!(read(at(5), kv(b"k", 6, 5, 2)).is_err());
    assert!(read(at(5), kv(b"k", 5, 5, 0)).is_err());
    assert!(read(at(5), kv(b"", 5, 5, 1)).is_err());
    assert!(read(at(0), kv(b"k", 0, 0, 1)).is_err());
    assert!(read(Bytes::from_static(b"strange"), kv(b"k", 5, 5, 1)).is_err());
    // `etcdutl` leaves an empty version when it bumps the revision. A tombstone without a key must be
    // rejected, because skipping it would restore the deleted key.
    assert_eq!(read(at(5), Default::default()).unwrap(), []);
    assert!(read(Bytes::from([&at(5)[..], b"t"].concat()), Default::default()).is_err());
}

/// Skips the checksum, as happens with `--skip-hash-check` and with an etcd database file, which has none.
#[test]
fn damaged_backups_are_rejected_or_readable_after_restore() {
    let store = store();
    let file = tempfile::NamedTempFile::new().unwrap();
    add_records(&store);
    for key in ["a", "b", "a", "c", "a"].map(Bytes::from) {
        let mut write = store.write();
        match write.meta(&key) {
            Some(_) => write.delete(&key),
            None => write.put(key, "value".into(), 7),
        }
        write.finish();
    }
    let mut compaction = store.write();
    compaction.compact(3);
    compaction.finish();
    store.publish(Bytes::new());
    write(&store, file.path());
    pontoon_test::fuzz::fuzz(&[std::fs::read(file.path()).unwrap()], |bytes| {
        file.as_file().write_all_at(bytes, 0).unwrap();
        file.as_file().set_len(bytes.len() as u64).unwrap();
        let Ok(backup) = Backup::open(file.path(), true) else {
            return;
        };
        let _ = (backup.status(), backup.digest(), backup.consistent_index());
        if let Ok(restored) = restore(&backup) {
            restored.view().hash(i64::MAX).unwrap();
        }
    });
}
