#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| pontoon_fuzz::check_scanner(input));
