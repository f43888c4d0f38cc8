//! Tests of round trips and of corrupt files.

use std::collections::BTreeMap;
use std::io;

use bytes::Bytes;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;

type Contents = BTreeMap<Bytes, BTreeMap<Bytes, Bytes>>;

fn write(contents: &Contents) -> Bytes {
    let [mut measuring, mut writer] = [Writer::measuring(), Writer::default()];
    for (name, pairs) in contents {
        let name = std::str::from_utf8(name).unwrap();
        let pairs = pairs.iter().map(|(key, value)| Ok((key.clone(), value.clone())));
        measuring.bucket(name, pairs.clone()).unwrap();
        writer.bucket(name, pairs).unwrap();
    }
    let layout = writer.finish().unwrap();
    assert_eq!(measuring.finish().unwrap(), layout);
    let file = [layout.header(), writer.take()].concat();
    assert_eq!(layout.size(), file.len() as u64);
    file.into()
}

fn read(file: Bytes) -> io::Result<Contents> {
    let database = Database::open(file)?;
    let mut contents = Contents::new();
    for (name, bucket) in database.buckets()? {
        contents.insert(name, database.pairs(&bucket)?.collect::<io::Result<_>>()?);
    }
    Ok(contents)
}

fn bucket(pairs: impl IntoIterator<Item = (Bytes, Bytes)>) -> BTreeMap<Bytes, Bytes> {
    pairs.into_iter().collect()
}

fn bytes(rng: &mut StdRng, length: usize) -> Bytes {
    (0..length).map(|_| rng.random::<u8>()).collect()
}

/// A small file with all features: branches, a value with overflow pages, an empty bucket.
fn example() -> Contents {
    let mut rng = StdRng::seed_from_u64(1);
    let mut many = bucket((0..70u32).map(|n| (n.to_be_bytes().to_vec().into(), bytes(&mut rng, 60))));
    many.insert(Bytes::from_static(b"large"), bytes(&mut rng, 5000));
    Contents::from([
        (Bytes::from_static(b"alarm"), bucket([])),
        (Bytes::from_static(b"key"), many),
        (
            Bytes::from_static(b"meta"),
            bucket([(Bytes::from_static(b"m"), Bytes::new())]),
        ),
    ])
}

#[test]
fn random_buckets_round_trip() {
    for seed in 0..40 {
        println!("seed {seed}");
        let mut rng = StdRng::seed_from_u64(seed);
        let mut contents = Contents::new();
        for name in 0..rng.random_range(0..5) {
            let pairs = (0..rng.random_range(0..300)).map(|_| {
                let key = rng.random_range(1..40);
                let value = match rng.random_range(0..20) {
                    0 => rng.random_range(3000..20_000),
                    _ => rng.random_range(0..200),
                };
                (bytes(&mut rng, key), bytes(&mut rng, value))
            });
            contents.insert(format!("bucket {name}").into(), bucket(pairs));
        }
        assert_eq!(read(write(&contents)).unwrap(), contents);
    }
}

#[test]
fn deep_trees_round_trip() {
    let pairs = bucket((0..70_000u64).map(|n| (n.to_be_bytes().to_vec().into(), Bytes::from(n.to_string()))));
    let contents = Contents::from([(Bytes::from_static(b"key"), pairs)]);
    assert_eq!(read(write(&contents)).unwrap(), contents);
}

#[test]
fn keys_out_of_order_are_rejected() {
    let mut writer = Writer::default();
    let key = Bytes::from_static(b"k");
    let twice = [Ok((key.clone(), Bytes::new())), Ok((key, Bytes::new()))];
    assert!(writer.bucket("b", twice.into_iter()).is_err());
}

#[test]
fn truncated_files_are_rejected() {
    let file = write(&example());
    for length in (0..file.len()).step_by(13).chain(file.len() - 200..file.len()) {
        assert!(read(file.slice(..length)).is_err(), "cut to {length}");
    }
}

/// A flipped bit in a value is not detected here (the backup's trailing checksum detects it), and does not
/// affect the rest of the file. No flipped bit may cause a panic or an endless traversal.
#[test]
fn flipped_bits_never_panic() {
    let file = write(&example());
    let pairs = |contents: &Contents| contents.values().map(BTreeMap::len).sum::<usize>();
    let whole = pairs(&example());
    // Cover every byte of the headers, which hold the offsets and lengths, and a sample of the other bytes.
    let heads = (0..file.len()).filter(|at| at % PAGE < 400);
    for at in heads.chain((0..file.len()).step_by(17)) {
        let mut flipped = file.to_vec();
        flipped[at] ^= 1 << (at % 8);
        if let Ok(contents) = read(flipped.into()) {
            assert!(pairs(&contents) <= whole, "byte {at}");
        }
    }
}

#[test]
fn random_changes_never_panic() {
    let file = write(&example());
    for seed in 0..500 {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut changed = file.to_vec();
        for _ in 0..rng.random_range(1..20) {
            // Mostly hit page and element headers, which hold the offsets and lengths.
            let page = rng.random_range(2..changed.len() / PAGE) * PAGE;
            let at = page + rng.random_range(0..64);
            changed[at] = *[0, 1, 2, 3, 4, 255, rng.random()]
                .get(rng.random_range(0..7))
                .unwrap();
        }
        // Any result is acceptable, as long as the call returns.
        let _ = read(changed.into());
    }
}

#[test]
fn page_loops_are_rejected() {
    let contents = example();
    let mut file = write(&contents).to_vec();
    // Make a branch page its own child.
    let branch = (2..file.len() / PAGE)
        .map(|page| page * PAGE)
        .find(|at| file[at + 8] == BRANCH as u8)
        .unwrap();
    let id = (branch / PAGE) as u64;
    file[branch + PAGE_HEAD + 8..branch + PAGE_HEAD + 16].copy_from_slice(&id.to_le_bytes());
    assert!(read(file.into()).is_err());
}

#[test]
fn one_valid_meta_suffices() {
    let contents = example();
    for broken in [0, PAGE] {
        let mut file = write(&contents).to_vec();
        file[broken + PAGE_HEAD] ^= 1;
        assert_eq!(read(file.into()).unwrap(), contents);
    }
}

#[test]
fn damaged_files_do_not_panic() {
    let whole = write(&example());
    pontoon_test::fuzz::fuzz(&[whole], |bytes| {
        let _ = read(Bytes::copy_from_slice(bytes));
    });
}

#[test]
fn pages_are_well_filled_for_any_value_size() {
    for size in [1500, 2100, 4096, 9000] {
        let value = Bytes::from(vec![7; size]);
        let pairs = (0..200u8).map(|key| (vec![key].into(), value.clone()));
        let contents = Contents::from([(Bytes::from_static(b"key"), bucket(pairs))]);
        let file = write(&contents);
        assert!(
            file.len() < 250 * size,
            "{} bytes for values of {size}",
            file.len()
        );
        assert_eq!(read(file).unwrap(), contents);
    }
}
