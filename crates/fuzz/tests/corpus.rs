//! Replays the inputs that the fuzzer has found.

use std::panic::catch_unwind;
use std::path::Path;

fn replay(target: &str, check: fn(&[u8])) {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("corpus").join(target);
    let files = Vec::from_iter(dir.read_dir().unwrap().map(|file| file.unwrap().path()));
    assert!(!files.is_empty(), "{} is empty", dir.display());
    for file in files {
        let input = std::fs::read(&file).unwrap();
        assert!(catch_unwind(|| check(&input)).is_ok(), "{}", file.display());
    }
}

#[test]
fn authority_corpus_passes() {
    replay("authority", pontoon_fuzz::check_authority);
}

#[test]
fn dns_corpus_passes() {
    replay("dns", pontoon_fuzz::check_dns);
}

#[test]
fn scanner_corpus_passes() {
    replay("scanner", pontoon_fuzz::check_scanner);
}

#[test]
fn x509_corpus_passes() {
    replay("x509", pontoon_fuzz::check_x509);
}
