//! Links the targets with libFuzzer. One program for all of them saves build time.
#![no_main]

libfuzzer_sys::fuzz_target!(init: lunfs_fuzz::write_seeds(), |input: &[u8]| lunfs_fuzz::run(input));
