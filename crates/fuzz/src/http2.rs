//! The checks of the code that inspects HTTP/2 frames. An input is a read size, and the bytes after the
//! preface.

use super::authority::{AuthorityRewriter, MalformedBlock};
use super::frames::PREFACE;
use super::scanner::{Burst, Scanner};

fn split(input: &[u8]) -> (usize, Vec<u8>) {
    let (size, frames) = input.split_first().unwrap_or((&0, &[]));
    (usize::from(*size) + 1, [PREFACE, frames].concat())
}

/// The output does not depend on the size of the reads, and needs no further change.
pub fn check_authority(input: &[u8]) {
    let (size, sent) = split(input);
    let (output, result) = rewrite(&sent, sent.len());
    assert_eq!(rewrite(&sent, size), (output.clone(), result));
    assert!(output.len() <= sent.len());
    assert_eq!(rewrite(&output, size), (output, Ok(())));
}

fn rewrite(sent: &[u8], size: usize) -> (Vec<u8>, Result<(), MalformedBlock>) {
    let mut rewriter = AuthorityRewriter::default();
    let mut received = Vec::new();
    for data in sent.chunks(size) {
        received.extend(&data[..rewriter.inspect(data)]);
        while let Some(output) = rewriter.take_output(size).transpose() {
            match output {
                Ok(output) => received.extend(output),
                Err(error) => return (received, Err(error)),
            }
        }
    }
    (received, Ok(()))
}

/// The scanner always makes progress, and its results do not depend on the size of the reads.
pub fn check_scanner(input: &[u8]) {
    let (size, sent) = split(input);
    assert_eq!(scan(&sent, size), scan(&sent, sent.len()));
}

/// Returns the ends of the full bursts, the number of frames after them, and what is unfinished.
fn scan(sent: &[u8], size: usize) -> (Vec<usize>, u64, usize, u64) {
    let mut scanner = Scanner::default();
    let mut ends = Vec::new();
    let mut at = 0;
    while at < sent.len() {
        let scanned = scanner.scan(&sent[at..sent.len().min(at + size)]);
        assert!(scanned > 0);
        at += scanned;
        if scanner.burst.is_full() {
            ends.push(at);
            scanner.burst = Burst::default();
        }
    }
    (ends, scanner.burst.frames, scanner.left, scanner.block_bytes)
}
