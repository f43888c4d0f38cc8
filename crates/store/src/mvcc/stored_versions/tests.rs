use std::collections::BTreeMap;
use std::os::unix::fs::FileExt;

use pontoon_proto::pb::mvccpb::KeyValue;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tempfile::TempDir;

use super::*;
use crate::mvcc::{EncodedStamp, KeyRange, Options, Persister, Store, Versions, View, Write};
use crate::storage::{GcEffort, open_small_engine};

/// A store on sled that caches nothing.
struct Member {
    store: Arc<Store>,
    persister: Persister,
    dir: TempDir,
}

impl Member {
    fn new() -> Member {
        let dir = tempfile::tempdir().unwrap();
        let engine = open_small_engine(&dir.path().join("0")).unwrap();
        Member::open(engine, dir)
    }

    fn open(engine: Arc<dyn Engine>, dir: TempDir) -> Member {
        let (store, _) = Store::open(engine, Options::uncached()).unwrap();
        Member {
            persister: store.persister(),
            store,
            dir,
        }
    }

    fn apply(&self, change: impl FnOnce(&mut Write<'_>)) {
        let mut write = self.store.write();
        write.set_stamp(Some(EncodedStamp::from_bytes(b"stamp")));
        change(&mut write);
        write.finish();
        self.store.publish(Bytes::from_static(b"mark"));
        self.persister.save().unwrap();
    }

    /// Changes a few of 60 keys, and sometimes compacts, collects garbage or defragments.
    fn churn(&self, rng: &mut StdRng) {
        self.apply(|write| {
            for _ in 0..rng.random_range(1..8) {
                let key = Bytes::from(format!("k{}", rng.random_range(0..60)));
                match rng.random_range(0..200) {
                    0..30 => write.delete(&key),
                    len => write.put(key, vec![rng.random(); len - 30].into(), 0),
                }
            }
        });
        if rng.random_bool(0.1) {
            self.apply(|write| write.compact(write.revision()));
        }
        if rng.random_bool(0.05) && !self.persister.is_defragmenting() {
            let dir = self.dir.path().join(rng.random::<u64>().to_string());
            self.persister
                .defragment(open_small_engine(&dir).unwrap())
                .unwrap();
        }
        for _ in 0..4 {
            self.persister.gc_step(30).unwrap();
            self.persister
                .collect_garbage(GcEffort::Normal, u64::MAX)
                .unwrap();
            self.persister.defragment_step().unwrap();
        }
    }

    /// The pairs that direct reads return, by position.
    fn read_direct(&self, handles: &[PairHandle]) -> BTreeMap<usize, KeyValue> {
        let mut found = BTreeMap::new();
        let stored = self.store.stored();
        stored.read_direct(
            handles,
            &Vec::from_iter(0..handles.len()),
            0,
            &mut |at, verified| {
                found.insert(at, prost::Message::decode(verified.encoded).unwrap());
            },
        );
        found
    }
}

fn handles(view: &View) -> Vec<PairHandle> {
    view.handles("k".into(), "l".into(), view.revision())
}

/// The checksum by its definition: whole blocks, one version at a time.
fn plain_hash(store: &Store, view: &View) -> u32 {
    let mut versions = Vec::new();
    for (key, all) in store.read().index.iter() {
        all.readable_since(view.compacted(), |readable| {
            versions.extend(readable.iter().map(|meta| (key.to_bytes(), *meta)));
        });
    }
    versions.iter().fold(0, |crc, (key, meta)| {
        meta.add_to_checksum(crc, key, &store.load_version(meta.revision).unwrap().kv.value)
    })
}

#[test]
fn locations_follow_collections_defragmentations_and_restarts() {
    let mut rng = StdRng::seed_from_u64(1);
    let mut member = Member::new();
    for round in 0..300 {
        member.churn(&mut rng);
        if round % 100 == 99 {
            member = Member::open(member.store.engine(), member.dir);
        }
        let view = member.store.view();
        let handles = handles(&view);
        let from_blocks = handles
            .iter()
            .map(|it| member.store.load_version(it.revision).unwrap().kv);
        assert!(
            member.read_direct(&handles).into_values().eq(from_blocks),
            "round {round}"
        );
        assert_eq!(
            view.hash(view.revision()).unwrap(),
            plain_hash(&member.store, &view)
        );
    }
    member.apply(|write| _ = write.delete_range(&KeyRange::new(&"k".into(), &"l".into())));
    member.apply(|write| write.compact(write.revision()));
    while member.persister.gc_step(100).unwrap() {}
    assert_eq!(member.store.stored().footprint(), 0);
}

#[test]
fn defragmentation_keeps_one_table_of_locations_if_memory_is_short() {
    for (cache_percent, keeps_both) in [(100, true), (0, false)] {
        let member = Member::new();
        for number in 0..200 {
            member.apply(|write| write.put(format!("k{number}").into(), vec![1; 500].into(), 0));
        }
        let (old, hash) = (member.store.stored(), member.store.view().hash(201).unwrap());
        let copy = open_small_engine(&member.dir.path().join("1")).unwrap();
        member.store.set_cache_percent(cache_percent);
        member.persister.defragment(copy).unwrap();
        while member.persister.defragment_step().unwrap().is_none() {
            assert_eq!(old.footprint() > 0, keeps_both);
            assert_eq!(member.store.view().hash(201).unwrap(), hash);
        }
        assert_eq!(member.read_direct(&handles(&member.store.view())).len(), 200);
    }
}

#[test]
fn reads_succeed_while_their_versions_move() {
    let member = Member::new();
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            let mut rng = StdRng::seed_from_u64(2);
            (0..400).for_each(|_| member.churn(&mut rng));
        });
        while !writer.is_finished() {
            let view = member.store.view();
            let handles = handles(&view);
            let mut revisions = Vec::new();
            view.load_each(&handles, &mut |pair| revisions.push(pair.fields().mod_revision))
                .unwrap();
            assert!(
                revisions
                    .into_iter()
                    .eq(handles.iter().map(|it| it.revision.main))
            );
        }
    });
}

#[test]
fn every_flipped_bit_is_harmless_or_recorded_as_damage() {
    let member = Member::new();
    member.apply(|write| (1..4).for_each(|n| write.put(format!("k{n}").into(), "value".into(), n - 1)));
    let view = member.store.view();
    let handles = handles(&view);
    let original = member.read_direct(&handles);
    let path = member.dir.path().join("0/values/00000001.values");
    let bytes = std::fs::read(&path).unwrap();
    let file = std::fs::File::options().write(true).open(path).unwrap();
    let mut failures = 0;
    for (offset, bit) in (0..bytes.len()).flat_map(|offset| (0..8).map(move |bit| (offset, bit))) {
        file.write_at(&[bytes[offset] ^ 1 << bit], offset as u64).unwrap();
        for (at, handle) in handles.iter().enumerate() {
            match view.load(*handle) {
                Ok(pair) => assert_eq!(pair, original[&at]),
                Err(error) => {
                    assert!(matches!(error, Error::DamagedBlock(_)) && member.store.is_repairing());
                    failures += 1;
                }
            }
        }
        file.write_at(&bytes[offset..=offset], offset as u64).unwrap();
    }
    let protected: usize = handles.iter().map(|it| "stamp".len() + it.len as usize).sum();
    assert_eq!(failures, 8 * protected);
}

#[test]
fn neighbors_share_a_read_unless_it_would_waste_too_much() {
    let run = |spans: &[(u32, u32, u32)], free_gap| {
        let extent = |&(file, offset, end): &(u32, u32, u32)| Extent {
            location: Location {
                file,
                offset,
                stamp_len: 0,
            },
            end,
            handle: 0,
        };
        run_len(&Vec::from_iter(spans.iter().map(extent)), free_gap)
    };
    assert_eq!(
        run(&[(1, 0, 100), (1, 114, 200), (1, 250, 300), (2, 300, 400)], 0),
        3
    );
    assert_eq!(run(&[(1, 0, 100), (1, 201, 301)], 0), 1);
    assert_eq!(run(&[(1, 0, 100), (1, 201, 301)], 101), 2);
    assert_eq!(run(&[(1, 0, 100), (1, 100, SLICE_BYTES as u32 + 1)], 0), 1);
}
