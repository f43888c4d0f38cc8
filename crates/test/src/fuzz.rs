//! A mutation fuzzer for parsers.
//!
//! A unit test supplies valid samples for its parser. The parser is called with copies in which bytes are
//! changed, moved, removed or duplicated. It must return a result or an error, and must not panic or hang.
//!
//! Each input is derived from a seed, which is printed on failure. `PONTOON_FUZZ=NUMBER` runs only that seed.
//! `just fuzz 3600` runs for an hour from a random seed, and prints the number of inputs tried.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use rustix::time::{ClockId, clock_gettime};

/// The default number of inputs per test.
const DEFAULT_INPUTS: u64 = 5000;

/// Calls `parse` with mutated copies of `samples`.
pub fn fuzz(samples: &[impl AsRef<[u8]>], parse: impl Fn(&[u8])) {
    let env_number = |name| std::env::var(name).ok()?.parse::<u64>().ok();
    if let Some(number) = env_number("PONTOON_FUZZ") {
        return parse(&mutate(samples, number));
    }
    let end = env_number("PONTOON_FUZZ_SECONDS").map(|seconds| Instant::now() + Duration::from_secs(seconds));
    let start = end.map_or(0, |_| u64::from(rand::random::<u32>()) << 32);
    let should_continue = |number: u64| match end {
        Some(end) => Instant::now() < end,
        None => number < DEFAULT_INPUTS,
    };
    let mut tried = 0_u64;
    for number in (start..).take_while(|number| should_continue(*number)) {
        let input = mutate(samples, number);
        let outcome = catch_unwind(AssertUnwindSafe(|| parse(&input)));
        assert!(outcome.is_ok(), "reproduce with PONTOON_FUZZ={number}");
        tried += 1;
    }
    let test = std::thread::current();
    let cpu = clock_gettime(ClockId::ThreadCPUTime).tv_sec;
    println!(
        "{}: {tried} inputs in {cpu} s of CPU",
        test.name().unwrap_or_default()
    );
}

fn mutate(samples: &[impl AsRef<[u8]>], number: u64) -> Vec<u8> {
    let mut rng = StdRng::seed_from_u64(number);
    let mut bytes = samples[rng.random_range(0..samples.len())].as_ref().to_vec();
    // Formats with pages or offsets reject shifted data at their first check, so only some inputs shift
    // bytes.
    let may_shift = rng.random();
    for _ in 0..rng.random_range(1..8) {
        let at = pick_offset(&bytes, &mut rng);
        if may_shift && rng.random_bool(0.7) {
            insert_or_remove(&mut bytes, at, samples, &mut rng)
        } else {
            overwrite(&mut bytes, at, &mut rng)
        }
    }
    bytes
}

/// Picks an offset to mutate, rarely in the zero padding of a page.
fn pick_offset(bytes: &[u8], rng: &mut StdRng) -> usize {
    let is_padding = |at: usize| bytes[at.saturating_sub(8)..].starts_with(&[0; 16]);
    loop {
        let at = rng.random_range(0..=bytes.len());
        if !is_padding(at) || rng.random_bool(0.01) {
            return at;
        }
    }
}

fn insert_or_remove(bytes: &mut Vec<u8>, at: usize, samples: &[impl AsRef<[u8]>], rng: &mut StdRng) {
    let end = (at + rng.random_range(0..64)).min(bytes.len());
    let (removed, inserted) = match rng.random_range(0..6) {
        0 => (at..bytes.len(), Vec::new()),
        1 => (at..end, Vec::new()),
        2 => (at..at, bytes[at..end].to_vec()),
        3 => {
            let other = samples[rng.random_range(0..samples.len())].as_ref();
            (
                at..bytes.len(),
                other[rng.random_range(0..=other.len())..].to_vec(),
            )
        }
        4 => {
            let digits = bytes[at..]
                .iter()
                .take_while(|byte| byte.is_ascii_digit())
                .count();
            (
                at..at + digits,
                boundary_value(bytes, rng).to_string().into_bytes(),
            )
        }
        _ => (at..at, vec![rng.random()]),
    };
    bytes.splice(removed, inserted);
}

fn overwrite(bytes: &mut [u8], at: usize, rng: &mut StdRng) {
    let Some(byte) = bytes.get(at) else { return };
    let (number, width) = match rng.random_range(0..4) {
        0 => (u64::from(byte ^ (1 << rng.random_range(0..8))), 1),
        1 => (rng.random(), 1),
        _ => (boundary_value(bytes, rng), 1 << rng.random_range(0..4)),
    };
    let width = (bytes.len() - at).min(width);
    bytes[at..at + width].copy_from_slice(&number.to_le_bytes()[..width]);
}

/// Picks a boundary value for a length or number.
fn boundary_value(bytes: &[u8], rng: &mut StdRng) -> u64 {
    match [0, 1, 7, 8, 16, 31, 32, 63, 64].choose(rng) {
        Some(bits) if rng.random_bool(0.9) => u64::MAX.unbounded_shr(64 - bits),
        _ => bytes.len() as u64,
    }
}
