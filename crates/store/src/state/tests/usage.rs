//! Compares the sizes of a prefix's children with a model.

use std::collections::BTreeMap;

use pontoon_proto::pb::pontoon::client::KeyUsage;

use super::*;
use crate::mvcc::{KeyRange, UsageScan};

/// The value size of each retained version of each key. `None` is a deletion.
type Model = BTreeMap<String, Vec<Option<usize>>>;

fn write(rng: &mut StdRng, model: &mut Model) -> Op {
    // One key gets more versions than one slice lists.
    let key = match rng.random_range(0..8) {
        0 => format!("p/{}", rng.random_range(0..9)),
        1 | 2 => format!("p/{}/{}", rng.random_range(0..9), rng.random_range(0..200)),
        3 => ["p/", "p", "q/1"][rng.random_range(0..3)].to_string(),
        _ => "p/4/hot".to_string(),
    };
    let versions = model.entry(key.clone()).or_default();
    let key = Bytes::from(key);
    if matches!(versions.last(), Some(Some(_))) && rng.random_ratio(1, 5) {
        versions.push(None);
        return Op::DeleteRange(DeleteRangeRequest {
            key,
            ..DeleteRangeRequest::default()
        });
    }
    let value = Bytes::from(vec![0; rng.random_range(0..100)]);
    versions.push(Some(value.len()));
    put_op(key, value)
}

/// What the keys that start with `start` have in common, after `p/`.
fn common_prefix<'a>(model: &'a Model, start: &str) -> &'a str {
    let mut keys = model
        .iter()
        .filter(|(key, versions)| key.starts_with(start) && !versions.is_empty());
    let (first, _) = keys.next().unwrap();
    let last = keys.next_back().map_or(first, |(key, _)| key);
    &first[2..first
        .bytes()
        .zip(last.bytes())
        .take_while(|(a, b)| a == b)
        .count()]
}

fn children(model: &Model, by_next_byte: bool) -> Vec<KeyUsage> {
    let mut children = BTreeMap::<&str, KeyUsage>::new();
    for (key, versions) in model
        .iter()
        .filter(|(key, versions)| key.starts_with("p/") && !versions.is_empty())
    {
        let name = if by_next_byte {
            common_prefix(model, &key[..key.len().min(3)])
        } else {
            key[2..].split_inclusive('/').next().unwrap_or_default()
        };
        let child = children.entry(name).or_default();
        let size = |value: &Option<usize>| (key.len() + value.unwrap_or(0)) as u64;
        child.name = name.to_string().into();
        child.versions += versions.len() as u64;
        child.retained_bytes += versions.iter().map(size).sum::<u64>();
        if let Some(live @ Some(_)) = versions.last() {
            child.keys += 1;
            child.live_bytes += size(live);
        }
    }
    let mut children = Vec::from_iter(children.into_values());
    children.sort_by_key(|child| std::cmp::Reverse(child.retained_bytes));
    children
}

#[test]
fn usage_matches_the_model_during_writes() {
    for (seed, limit, by_next_byte) in [(1, 100, false), (2, 5, false), (4, 100, true)] {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut member = Member::blank();
        let mut model = Model::new();
        let mut ops: Vec<Op> = (0..500).map(|_| write(&mut rng, &mut model)).collect();
        ops.push(compact(501));
        for versions in model.values_mut() {
            *versions = Vec::from_iter(versions.pop().filter(Option::is_some));
        }
        ops.extend((0..3000).map(|_| write(&mut rng, &mut model)));
        applied(&mut member, ops);
        let mut expected = children(&model, by_next_byte);

        let ranges = vec![KeyRange::new(&"p/".into(), &"p0".into())];
        let mut scan =
            UsageScan::new(member.state.reader().view(), 2, ranges, limit).by_next_byte(by_next_byte);
        let found = loop {
            applied(
                &mut member,
                (0..20).map(|_| write(&mut rng, &mut model)).collect(),
            );
            member.persister.save().unwrap();
            member.persister.gc_step(100).unwrap();
            if let Some(found) = scan.step() {
                break found;
            }
        };
        let versions: u64 = expected.iter().map(|child| child.versions).sum();
        assert_eq!(found.total.unwrap().versions, versions, "seed {seed}");
        assert_eq!(
            found.omitted as usize,
            expected.len().saturating_sub(limit),
            "seed {seed}"
        );
        expected.truncate(limit);
        assert_eq!(found.children, expected, "seed {seed}");
    }
}
