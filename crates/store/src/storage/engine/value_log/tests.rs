use super::*;
use crate::storage::fs::SimFs;

const FILE_BYTES: u64 = 2 << 10;

fn open(fs: &SimFs) -> ValueLog {
    ValueLog::open(
        Arc::new(fs.clone()),
        Path::new("/values"),
        FILE_BYTES,
        Sizes::SMALL,
    )
    .unwrap()
}

fn pair(number: u8, length: usize) -> Pair {
    (vec![number].into(), vec![number; length].into())
}

fn append(values: &ValueLog, pair: &Pair) -> ValuePointer {
    values.append(std::slice::from_ref(pair)).unwrap()[0]
}

fn read(values: &ValueLog, pointer: &ValuePointer) -> Result<Option<Bytes>> {
    values.read(b"k", pointer, &mut ReadAhead::default())
}

#[test]
fn batches_are_stored_like_single_values() {
    let pairs: Vec<Pair> = (0..40)
        .map(|number| pair(number, 23 * usize::from(number)))
        .collect();
    let batched = open(&SimFs::default());
    let unbatched = open(&SimFs::default());
    let pointers = batched.append(&pairs).unwrap();
    for (pair, pointer) in pairs.iter().zip(pointers) {
        assert_eq!(append(&unbatched, pair), pointer);
        assert_eq!(read(&batched, &pointer).unwrap().unwrap(), pair.1);
    }
    assert_eq!(batched.size(), unbatched.size());
    assert!(batched.newest().0 > 3, "the values span several files");
}

#[test]
fn sequential_reads_return_every_value() {
    let values = open(&SimFs::default());
    let pairs: Vec<Pair> = (0..120)
        .map(|number| pair(number, 11 * usize::from(number % 37)))
        .collect();
    let pointers = values.append(&pairs).unwrap();
    for step in [1, 2, 7, 119] {
        let mut readahead = ReadAhead::default();
        for at in (0..pairs.len()).map(|at| at * step % pairs.len()) {
            let found = values.read(b"k", &pointers[at], &mut readahead).unwrap();
            assert_eq!(found.unwrap(), pairs[at].1, "{at} of each {step}");
        }
    }
    assert_eq!(read(&values, &pointers[1].in_file(99)).unwrap(), None);
}

#[test]
fn sequential_reads_read_ahead() {
    let values = open(&SimFs::default());
    let pointers: Vec<ValuePointer> = (0..9).map(|_| append(&values, &pair(7, 100))).collect();
    let mut readahead = ReadAhead::default();
    let mut buffered_after = |at: usize| {
        let found = values.read(b"k", &pointers[at], &mut readahead).unwrap();
        assert_eq!(found.unwrap(), [7; 100][..]);
        pointers
            .iter()
            .filter(|pointer| readahead.get(pointer).is_some())
            .count()
    };
    assert_eq!([0, 1, 2, 3].map(&mut buffered_after), [1, 1, 3, 3]);
    assert_eq!(
        [5, 0].map(&mut buffered_after),
        [4, 1],
        "readahead stops at the end of the file"
    );
}

#[test]
fn pointers_remain_valid_after_a_restart() {
    let fs = SimFs::default();
    let values = open(&fs);
    let pairs: Vec<Pair> = (0..9)
        .map(|number| pair(number, 300 * usize::from(number)))
        .collect();
    let pointers = values.append(&pairs).unwrap();
    let reopened = open(&fs);
    for ((key, value), pointer) in pairs.iter().zip(&pointers) {
        let mut encoded = Vec::new();
        pointer.encode(&mut encoded);
        assert_eq!(ValuePointer::decode(&encoded), Some(*pointer));
        reopened.add_live(key, pointer).unwrap();
        for values in [&values, &reopened] {
            assert_eq!(read(values, pointer).unwrap().as_ref(), Some(value));
        }
    }
    assert!(
        reopened.newest().0 > values.newest().0,
        "reopening creates a new file"
    );
    assert!(reopened.size() > 300 * 36);
}

#[test]
fn file_is_collected_when_less_than_half_is_live() {
    let values = open(&SimFs::default());
    let pointers: Vec<ValuePointer> = (0..4).map(|number| append(&values, &pair(number, 700))).collect();
    assert_eq!((pointers[2].file, pointers[3].file), (1, 2));
    values.remove_live(&[3], &pointers[3]);
    assert_eq!(
        values.gc_candidate(GcScope::default()),
        None,
        "the newest file is never collected"
    );
    values.remove_live(&[0], &pointers[0]);
    assert_eq!(values.gc_candidate(GcScope::default()), None);
    values.remove_live(&[2], &pointers[2]);
    assert_eq!(
        values.gc_candidate(GcScope::default()),
        Some((1, Bytes::from_static(&[0])))
    );
    assert!(values.remove(1).is_err(), "the file still has a live value");
    values.remove_live(&[1], &pointers[1]);
    values.remove(1).unwrap();
    assert_eq!(read(&values, &pointers[1]).unwrap(), None);
}

#[test]
fn value_that_fills_a_file_is_collected_without_further_writes() {
    let values = open(&SimFs::default());
    let pointer = append(&values, &pair(1, FILE_BYTES as usize));
    values.remove_live(&[1], &pointer);
    assert_eq!(values.garbage(GcScope::default()), values.size());
}

#[test]
fn corrupt_and_truncated_values_are_rejected() {
    let fs = SimFs::default();
    let values = open(&fs);
    let pointer = append(&values, &pair(7, 100));
    let file = fs.open(&values.path(pointer.file)).unwrap();
    file.write_at(pointer.start() + 50, b"x").unwrap();
    let error = read(&values, &pointer).unwrap_err().to_string();
    assert!(error.contains("/values/00000001.values"), "{error}");
    let beyond_the_end = ValuePointer {
        length: 101,
        ..pointer
    };
    assert!(open(&fs).add_live(&[7], &beyond_the_end).is_err());
}

#[test]
fn no_sync_succeeds_after_a_failed_one() {
    let fs = SimFs::default();
    let values = open(&fs);
    append(&values, &pair(7, 100));
    fs.fail_sync_after(0);
    assert!(values.sync().is_err());
    fs.heal();
    assert!(values.sync().is_err());
}
