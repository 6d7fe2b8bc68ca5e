//! Kills the daemon at random moments under a mixed load. All data that fsync has acknowledged must survive each kill.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // A failed check panics.

use lunfs_tests::load::{Load, Rules, check_recovered, create_skeleton, read_found};
use lunfs_tests::mount::{Mount, detach};
use lunfs_tests::need;
use lunfs_tests::rng::{Rng, seed};
use lunfs_tests::scratch::Scratch;
use lunfs_tests::site::{Mode, Site};
use lunfs_tests::tree;
use lunfs_tests::volume::{Kind, Volume, kind};
use lunfs_tests::watchdog::{Watchdog, step};

const THREADS: u64 = 4;

#[test]
fn fsynced_data_survives_every_kill() {
    kill_under_load(Mode::usual(), need::amounts(3, 6, 200));
}

#[test]
fn fsynced_data_survives_kills_in_single_node_mode() {
    kill_under_load(Mode::Single, need::amounts(2, 4, 200));
}

/// On a default mount, the second node recovers the journal in even rounds. In odd rounds it is killed too, and the
/// next mount recovers both journals.
fn kill_under_load(mode: Mode, rounds: u64) {
    need::root_and_fuse();
    need::tools(&["fsck.gfs2", "cp"]);
    let _watchdog = Watchdog::minutes("kill", need::amount(15, 120));
    let seed = seed();
    println!("{rounds} rounds; repeat with LUNFS_SEED={seed}");
    let mut rng = Rng::new(seed);
    let rules = Rules { unsynced_may_be_zero: kind() == Kind::Ext4 };

    let scratch = Scratch::new("kill");
    let volume = Volume::make(scratch.path("volume.img"), "512M", &["-j", "2", "-J", "16M"]);
    let (dir, copy_dir) = (scratch.path("mnt"), scratch.path("copy"));
    let site = Site::new(mode, &volume, &scratch);
    let mount = site.mount();
    let mut histories = create_skeleton(&dir, THREADS);
    site.umount(mount);

    let (mut operations, mut syncs, mut twice) = (0, 0, 0);
    for round in 0..rounds {
        let _step = step(&format!("round {round} of seed {seed}"));
        let mount = site.mount();
        // Sometimes right after the mount, sometimes after the journal has wrapped around.
        let target = match round % 4 {
            0 => rng.below(500),
            1 => rng.between(2000, 4000),
            2 => rng.below(50),
            _ => rng.below(4000),
        };
        let load = Load::start(histories, rng.next_u64(), &dir, u64::MAX);
        load.wait_for(target);
        // Spin, so that the kill falls inside an operation and not between two.
        for _ in 0..rng.below(20_000) {
            std::hint::spin_loop();
        }
        load.expect_crash();
        mount.kill();
        let survivor = site.peer_dir().filter(|_| round % 2 == 0);
        if survivor.is_none() {
            site.kill_peer();
        }
        let counts = load.counts();
        histories = load.join();
        (operations, syncs) = (operations + counts.0, syncs + counts.1);

        if let Some(survivor) = survivor {
            check_recovered(&mut histories, &read_found(survivor), rules);
        }

        // An image that a node still writes cannot be copied.
        let copy =
            (survivor.is_none() && (round == 1 || rng.chance(50))).then(|| volume.copy(scratch.path("copy.img")));
        if round % 3 == 1 && volume.kind() == Kind::Lunfs {
            // Kill the next daemon too, during its replay or soon after.
            let again = Mount::start(&volume, &dir, mode.options());
            std::thread::sleep(std::time::Duration::from_micros(rng.below(40_000)));
            again.kill();
            twice += 1;
        }
        // In half of the rounds, the next mount has to remove the dead mount of the killed daemon.
        if rng.chance(50) {
            detach(&dir);
        }
        let mount = Mount::foreground(&volume, &dir, mode.options());
        check_recovered(&mut histories, &read_found(&dir), rules);
        let ours = copy.as_ref().map(|_| tree::read_after_crash(&dir));
        site.umount(mount);

        if let (Some(copy), Some(ours)) = (copy, ours) {
            copy.repair();
            let mount = Mount::foreground(&copy, &copy_dir, "single");
            let theirs = tree::read_after_crash(&copy_dir);
            tree::assert_same("replayed by lunfs, replayed by the referee", &ours, &theirs);
            mount.umount();
            copy.assert_clean();
            std::fs::remove_file(copy.image()).unwrap();
        }
    }
    println!(
        "{rounds} kills, {twice} of them followed by another during replay: {operations} operations and {syncs} syncs \
         acknowledged, none lost"
    );
    assert!(syncs > rounds, "a load that never syncs proves nothing");
}
