//! Runs the mixed load of the kill test on any mounted directory: `load DIR SEED OPERATIONS`. `tests/kernel` uses it to
//! leave volumes dirty. After the first OPERATIONS operations, it exits without an error if the filesystem disappears.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // A tool for developers: an error ends it.

use std::path::PathBuf;

use lunfs_tests::load::{Load, create_skeleton};

fn main() {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let [dir, seed, operations] = &args[..] else { panic!("usage: load DIR SEED OPERATIONS") };
    let dir = PathBuf::from(dir);
    let histories = create_skeleton(&dir, 4);
    let load = Load::start(histories, seed.parse().expect("a number"), &dir, u64::MAX);
    load.wait_for(operations.parse().expect("a number"));
    // The caller kills the daemon when it reads this line, so errors are expected from here on.
    load.expect_crash_soon();
    println!("{} operations", load.counts().0);
    let _ = load.join();
}
