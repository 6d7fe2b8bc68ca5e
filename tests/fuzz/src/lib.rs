//! The fuzz targets. `tests/fuzz/run` selects one through the environment.
//!
//! A panic, an arithmetic overflow, a hang or excessive memory use is a finding.
#![allow(clippy::unwrap_used, clippy::panic, clippy::cast_possible_truncation, unreachable_pub)] // Test code.

mod common;
mod control;
mod disk;
mod edits;
mod image;
mod vhdx;
mod volume;
mod wire;

use std::path::PathBuf;
use std::sync::LazyLock;

struct Target {
    /// Generates the initial inputs.
    seeds: fn() -> Vec<Vec<u8>>,
    run: fn(&[u8]),
}

static TARGET: LazyLock<Target> = LazyLock::new(|| match variable("LUNFS_FUZZ_TARGET").as_str() {
    "control" => control::TARGET,
    "disk" => disk::TARGET,
    "image" => image::TARGET,
    "vhdx" => vhdx::TARGET,
    "wire" => wire::TARGET,
    other => panic!("there is no fuzz target {other}"),
});

fn variable(name: &str) -> String {
    std::env::var(name).unwrap_or_else(|_| panic!("{name} is not set; use tests/fuzz/run"))
}

/// Writes the initial inputs to the corpus.
pub fn write_seeds() {
    let corpus = PathBuf::from(variable("LUNFS_FUZZ_CORPUS"));
    std::fs::create_dir_all(&corpus).unwrap();
    for (number, seed) in (TARGET.seeds)().iter().enumerate() {
        std::fs::write(corpus.join(format!("seed-{number}")), seed).unwrap();
    }
}

/// Runs one input.
pub fn run(input: &[u8]) {
    (TARGET.run)(input);
}
