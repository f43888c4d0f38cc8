use std::assert_matches;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use pontoon_proto::pb::mvccpb::KeyValue;
use tempfile::TempDir;

use super::salvage::{intact_versions, reconstruct, with_placeholders};
use super::{UnopenedStore, encode_copies};
use crate::mvcc::versions::block::{self, Block, BlockBuilder};
use crate::mvcc::versions::entry::Entry;
use crate::mvcc::{EncodedStamp, KeyRange, Options, Revision, Store, Version, Versions};
use crate::storage::{DamagedBlock, Engine, Error, Result, open_small_engine};

fn versions() -> Vec<Version> {
    let version = |main: i64| {
        let mut kv = KeyValue {
            key: format!("key {main}").into(),
            mod_revision: main,
            ..KeyValue::default()
        };
        let tombstone = main == 4;
        if !tombstone {
            kv.value = format!("value {main}").into();
            kv.create_revision = 2;
            kv.version = main;
            kv.lease = main % 2;
        }
        Version {
            revision: Revision { main, sub: 0 },
            tombstone,
            kv,
            stamp: (main > 2).then(|| EncodedStamp::from_bytes(b"stamp")),
        }
    };
    (2..7).map(version).collect()
}

fn with_each_bit_flipped(block: &Bytes) -> impl Iterator<Item = DamagedBlock> {
    (0..8 * block.len()).map(|bit| {
        let mut remains = block.to_vec();
        remains[bit / 8] ^= 1 << (bit % 8);
        DamagedBlock {
            key: Bytes::new(),
            what: format!("bit {bit}"),
            length: block.len(),
            crc: crc32c::crc32c(block),
            remains: remains.into(),
        }
    })
}

#[test]
fn salvage_never_returns_a_wrong_version() {
    let versions = versions();
    let mut isolated = 0;
    for DamagedBlock { remains, what, .. } in with_each_bit_flipped(&encode_copies(&versions)) {
        assert!(
            intact_versions(&remains).all(|version| versions.contains(&version)),
            "{what}"
        );
        let Some(entries) = with_placeholders(&remains) else {
            continue;
        };
        assert_eq!(entries.len(), versions.len(), "{what}");
        for (entry, version) in entries.iter().zip(&versions) {
            match entry {
                Entry::Intact(found) => assert_eq!(found, version, "{what}"),
                Entry::Damaged(placeholder) => assert!(placeholder.is_for(version), "{what}"),
            }
        }
        isolated += usize::from(entries.iter().filter(|entry| entry.is_damaged()).count() == 1);
    }
    let value_bits: usize = versions.iter().map(|version| 8 * version.kv.value.len()).sum();
    assert!(isolated >= value_bits, "{isolated} of {value_bits}");
    assert_eq!(with_placeholders(&vec![0; 512].into()), None);
}

#[test]
fn block_of_any_release_is_reconstructed_only_from_all_of_its_versions() {
    let versions = versions();
    let all = Vec::from_iter(&versions);
    for mut builder in [BlockBuilder::default(), BlockBuilder::without_checksums()] {
        versions[..4].iter().for_each(|version| builder.add(version));
        let block = builder.take();
        for damaged in with_each_bit_flipped(&block) {
            assert_eq!(
                reconstruct(&damaged, &all).as_ref(),
                Some(&block),
                "{}",
                damaged.what
            );
            assert_eq!(reconstruct(&damaged, &all[1..]), None, "{}", damaged.what);
        }
    }
}

#[test]
fn reconstruction_leaves_out_versions_that_were_collected_here() {
    let versions = versions();
    let block = encode_copies(&[1, 3, 4].map(|at| versions[at].clone()));
    let damaged = with_each_bit_flipped(&block).last().unwrap();
    assert_eq!(reconstruct(&damaged, &Vec::from_iter(&versions)), Some(block));
}

#[test]
fn stored_block_with_checksums_and_a_placeholder_opens() {
    let versions = versions();
    let last_value_damaged = with_each_bit_flipped(&encode_copies(&versions)).last().unwrap();
    let expected = with_placeholders(&last_value_damaged.remains).unwrap();
    assert!(expected[4].is_damaged());
    let path = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/tests/fixtures/block-with-placeholder.bin"
    );
    let stored = Bytes::from(std::fs::read(path).unwrap());
    assert_eq!(block::encode(&expected), stored);
    let entries: Result<Vec<Entry>> = Block::parse(stored).unwrap().entries().collect();
    assert_eq!(entries.unwrap(), expected);
}

/// A store on sled that keeps no versions in memory.
struct Member {
    store: Arc<Store>,
    engine: Arc<dyn Engine>,
    dir: TempDir,
}

fn open(engine: &Arc<dyn Engine>) -> Result<Arc<Store>> {
    Ok(Store::open(engine.clone(), Options::uncached())?.0)
}

impl Member {
    /// Puts the keys `k2` to `k13` at those revisions, with `per_block` of them in each block.
    fn new(per_block: i64) -> Member {
        let dir = tempfile::tempdir().unwrap();
        let engine = open_small_engine(dir.path()).unwrap();
        let store = open(&engine).unwrap();
        let member = Member { store, engine, dir };
        for main in 2..14 {
            let key = Bytes::from(format!("k{main}"));
            member
                .store
                .apply(|write| write.put(key, format!("value {main}.").into(), 0));
            if (main - 1) % per_block == 0 {
                member.save();
            }
        }
        member
    }

    fn save(&self) {
        self.store.persister().save().unwrap();
    }

    /// Zeroes `length` bytes from the last occurrence of `needle` in each value file.
    fn damage(&self, needle: &str, length: usize) {
        let files = std::fs::read_dir(self.dir.path().join("values")).unwrap();
        let paths: Vec<PathBuf> = files.map(|entry| entry.unwrap().path()).collect();
        for path in paths {
            let mut bytes = std::fs::read(&path).unwrap();
            if let Some(at) = bytes
                .windows(needle.len())
                .rposition(|window| window == needle.as_bytes())
            {
                bytes[at..at + length].fill(0);
                std::fs::write(path, bytes).unwrap();
            }
        }
    }

    fn rewrite(&self) {
        self.store.scrub(Bytes::new(), u64::MAX).unwrap();
        self.store.persister().repair_step().unwrap();
    }

    /// Loads the pair that was put at a revision.
    fn load(&self, main: i64) -> Result<KeyValue> {
        let view = self.store.view();
        let handle = view.handle_at(format!("k{main}").as_bytes(), main).unwrap();
        let pair = view.load(handle)?;
        assert_eq!(
            handle.len as usize,
            prost::Message::encoded_len(&pair),
            "the index has the right length"
        );
        Ok(pair)
    }

    fn unreadable(&self) -> Vec<i64> {
        let fails = |main: &i64| match self.load(*main) {
            Ok(pair) => {
                assert_eq!(pair.value, format!("value {main}."));
                false
            }
            Err(error) => error.is_repairable(),
        };
        (2..14).filter(fails).collect()
    }
}

#[test]
fn open_store_isolates_damage_and_restores_it_from_a_copy() {
    let mut member = Member::new(4);
    let digest = member.store.digest();
    member.damage("value 7.", 30);
    assert_eq!(member.unreadable(), [7, 8], "their neighbors are intact");
    member.rewrite();
    assert_eq!(member.unreadable(), [7, 8]);

    member.store = open(&member.engine).unwrap();
    assert_eq!(member.unreadable(), [7, 8]);
    assert_eq!(member.store.digest(), digest);

    let other = Member::new(3);
    let mut diverged = other
        .store
        .copies(&[Revision::end_of(6)..=Revision::end_of(7)])
        .unwrap();
    diverged[0].kv.value = "wrong".into();
    assert_eq!(member.store.offer_copies(diverged), 0);
    member.store.fill_placeholders_from(&other.store).unwrap();
    assert_eq!(member.unreadable(), [0; 0]);
    assert_eq!(member.store.placeholder_count(), 0);
}

#[test]
fn corruption_counts_until_its_repair_has_finished() {
    let (member, other) = (Member::new(4), Member::new(4));
    let store = &member.store;
    let rewrite_damaged = |needle| {
        member.damage(needle, 1);
        member.rewrite();
        store.fill_placeholders_from(&other.store).unwrap();
    };
    rewrite_damaged("value 3.");
    assert!(store.begin_repair().is_some());
    rewrite_damaged("value 7.");
    store.end_repair();
    assert!(
        store.has_unrepaired_damage(),
        "the second block awaits its repair"
    );
    assert!(store.begin_repair().is_some());
    store.end_repair();

    // Unreadable blocks and a damaged snapshot begin a repair too. A failure then must not discard the state.
    store.begin_repair();
    assert!(!store.has_unrepaired_damage());
}

#[test]
fn overwrite_and_compaction_remove_a_placeholder() {
    let member = Member::new(4);
    member.damage("value 7.", 1);
    member.rewrite();
    let key = KeyRange::new(&"k7".into(), &Bytes::new());
    assert!(member.store.has_damaged_value(&key));
    let restarted = open(&member.engine).unwrap();
    let had = |value| restarted.write().had_value(Revision { main: 7, sub: 0 }, value);
    assert_eq!([had(b"value 7."), had(b"\0alue 7.")], [Some(true), Some(false)]);
    member
        .store
        .apply(|write| write.put("k7".into(), "new".into(), 0));
    assert!(!member.store.has_damaged_value(&key));
    assert_eq!(member.store.placeholder_count(), 1);

    member.store.apply(|write| write.compact(14));
    member.save();
    let persister = member.store.persister();
    while persister.gc_step(100).unwrap() {}
    assert_eq!(member.store.placeholder_count(), 0);
    assert_eq!(open(&member.engine).unwrap().placeholder_count(), 0);
}

#[test]
fn rewrite_during_garbage_collection_never_brings_a_deleted_key_back() {
    let member = Member::new(4);
    member.store.apply(|write| write.delete(&"k2".into()));
    member
        .store
        .apply(|write| write.put("last".into(), "after the tombstone".into(), 0));
    member.store.apply(|write| write.compact(15));
    member.save();
    member.damage("after the tombstone", 1);
    member.store.scrub(Bytes::new(), u64::MAX).unwrap();
    let persister = member.store.persister();
    for _ in 0..10 {
        persister.gc_step(5).unwrap();
        persister.repair_step().unwrap();
        if let Ok(restarted) = open(&member.engine) {
            assert_eq!(restarted.digest(), member.store.digest());
        }
    }
    assert_eq!(member.store.gc_revision(), 15);
    assert_eq!(open(&member.engine).unwrap().placeholder_count(), 1);
}

#[test]
fn unopened_stores_repair_each_other() {
    let mut members = [Member::new(4), Member::new(12)];
    // The first damage runs into the next block, and the second is in a block that overlaps both.
    members[0].damage("value 5.", 60);
    members[1].damage("k12", 2);
    let mut stores = members
        .each_ref()
        .map(|member| UnopenedStore::survey(member.engine.clone()).unwrap());
    for (to, from) in [(0, 1), (1, 0)] {
        assert_eq!(stores[to].damaged_versions(), None);
        let wanted = stores[to].wanted();
        let copies = stores[from].copies(&wanted).unwrap();
        assert!(stores[to].offer_copies(&wanted[0], &copies).unwrap());
    }
    for (member, store) in members.iter_mut().zip(stores) {
        member.store = open(&store.finish().unwrap()).unwrap();
        assert_eq!(member.unreadable(), [0; 0]);
    }
}

#[test]
fn unopened_store_without_copies_opens_only_if_its_keys_are_intact() {
    let mut member = Member::new(4);
    let digest = member.store.digest();
    let finish = |member: &Member| UnopenedStore::survey(member.engine.clone())?.finish();
    member.damage("value 7.", 3);
    assert_matches!(open(&member.engine).err(), Some(Error::DamagedBlock(_)));
    member.store = open(&finish(&member).unwrap()).unwrap();
    assert_eq!(member.unreadable(), [7]);
    assert_eq!(member.store.digest(), digest);

    member.damage("k12", 1);
    assert_matches!(finish(&member).err(), Some(Error::Corrupt(_)));
}

#[test]
fn adjacent_damaged_blocks_are_rewritten_in_one_step() {
    let member = Member::new(1);
    (4..12).for_each(|main| member.damage(&format!("value {main}."), 1));
    assert!(member.load(4).is_err());
    member.store.persister().repair_step().unwrap();
    assert_eq!(member.store.placeholder_count(), 8);
}
