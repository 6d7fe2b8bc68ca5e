//! All I/O paths, mount options and administrative commands at once, on two or three nodes and a slow disk. Every byte
//! that a call returns is compared with a model, and no call may hang.
//!
//! `LUNFS_MIXED_SEED` is the first seed, and `LUNFS_MIXED_SEEDS` their number.

use std::path::Path;

use lunfs_tests::mixed::{Event, Plan, run};
use lunfs_tests::need;
use lunfs_tests::volume::{Kind, kind};
use lunfs_tests::watchdog::Watchdog;

const PHASES: usize = 12;

fn agent() -> &'static Path {
    need::root_and_fuse();
    need::linux_at_least((6, 1), "O_TMPFILE");
    need::tools(&["fsck.gfs2", "unshare", "losetup"]);
    if kind() != Kind::Lunfs {
        need::skip("needs lunfs");
    }
    Path::new(env!("CARGO_BIN_EXE_mixed_agent"))
}

#[test]
fn all_operations_match_the_model_across_a_freeze_and_a_mount() {
    let _watchdog = Watchdog::minutes("a short mixed run", 10);
    run(1, Plan::Listed(&[Event::Freeze, Event::Mount]), agent());
}

#[test]
fn runs_drawn_from_seeds_match_the_model() {
    for seed in test_kit::seeds::from_env("LUNFS_MIXED", 1) {
        let _watchdog = Watchdog::minutes("a mixed run", 15);
        run(seed, Plan::Drawn(PHASES), agent());
    }
}
