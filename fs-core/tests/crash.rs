//! Cuts the power at random points of random workloads, on a disk that loses, keeps or tears each unflushed write.
//! Afterwards the volume must mount, all durable changes must be present, no content may be older than permitted or
//! never written, and neither the checker nor `fsck.gfs2` may find an error.
//!
//! `LUNFS_CRASH_IMAGES` sets the number of images, and `LUNFS_CRASH_SEED` the seed of the first workload. A failure
//! prints the command that repeats it, and the smallest failing workload that was found.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::cast_possible_truncation,
    clippy::cast_possible_wrap,
    clippy::cast_sign_loss
)] // a test

use std::sync::Arc;

use test_kit::Rng;

use crate::machine::clock::Clock;
use crate::machine::disk::{Disk, Image};
use crate::machine::medium::Medium;
use crate::machine::oracle::Oracles;
use crate::machine::plan::{Limits, Options, mount};
use crate::machine::run::ROOT;
use crate::machine::search::{Search, explain, search};
use crate::machine::{checker, on_this_thread, setting, volume};

#[test]
fn power_cuts_lose_no_durable_change() {
    let seed = setting("LUNFS_CRASH_SEED", test_kit::seeds::first());
    let images = setting("LUNFS_CRASH_IMAGES", 1000);
    let each = setting("LUNFS_CRASH_EACH", 50);
    let oracles = Oracles { fsck_permille: if volume::has_fsck() { 20 } else { 0 } };
    let (tally, failure) = search(Search {
        limits: Limits { foreign: volume::has_fsck(), short_journals: false, steps: 250, focus: None },
        oracles,
        seed,
        images,
        each,
    });
    if let Some(failure) = failure {
        let seed = failure.plan.seed;
        panic!(
            "{}\nrepeat: LUNFS_CRASH_SEED={seed} LUNFS_CRASH_IMAGES={each} LUNFS_CRASH_EACH={each} tests/run crash",
            explain(&failure, oracles)
        );
    }
    println!("{tally:?}");
    assert!(tally.images == images && tally.with_losses > images / 4 && tally.with_promises > images / 4, "{tally:?}");
    if tally.workloads >= 20 {
        let floor = if tally.workloads >= 50 { tally.workloads / 5 } else { 0 };
        let counts = [tally.refused_by_space, tally.refused_by_quota, tally.discards];
        assert!(counts.iter().all(|count| *count > floor), "{tally:?}");
    }
}

#[test]
fn orphans_are_freed_after_a_second_crash_during_mount() {
    on_this_thread(async {
        let image = volume::make(4096, 1, 100, None).await;
        let clock = || Arc::new(Clock::new(u64::MAX / 2));
        let all_kept = |base: &Image, disk: &Disk| {
            let log = disk.take_log();
            let mut medium = Medium::new(base, &log);
            medium.advance(log.events.len());
            medium.image(&Default::default())
        };
        // The power fails while an unlinked file is open.
        let disk = Disk::recording(image.clone(), Rng::new(1));
        let fs = mount(&disk, Options::default(), 1 << 20, clock()).await.unwrap();
        let ino = fs.mknod(fs.root(), b"name", 0o100_600, (0, 0), ROOT).await.unwrap().ino;
        fs.write(ino, 0, vec![1; 100_000], Default::default(), ROOT).await.unwrap();
        fs.unlink(fs.root(), b"name").await.unwrap();
        fs.sync().await.unwrap();
        let image = all_kept(&image, &disk);
        // The power fails again right after the replay, before the orphan is freed.
        let disk = Disk::recording(image.clone(), Rng::new(2));
        mount(&disk, Options::default(), 1 << 20, clock()).await.unwrap();
        let image = all_kept(&image, &disk);
        let disk = Disk::plain(image);
        let fs = mount(&disk, Options::default(), 1 << 20, clock()).await.unwrap();
        fs.unmount().await.unwrap();
        let errors = checker::errors(Arc::new(disk.clone())).await;
        assert!(errors.is_empty(), "{errors:#?}");
        if volume::has_fsck() {
            assert_eq!(volume::fsck(&disk.image()), None);
        }
    });
}

/// A mount finds the journals before any replay, so it may see a half-written `jindex` directory.
#[test]
fn a_journal_that_is_being_added_hides_no_other() {
    const JOURNALS: u32 = 8;
    on_this_thread(async {
        let base = volume::with_journals(JOURNALS).await;
        let disk = Disk::recording(base.clone(), Rng::new(1));
        let clock = || Arc::new(Clock::new(1));
        let fs = mount(&disk, Options::default(), 1 << 20, clock()).await.unwrap();
        fs.mknod(fs.root(), b"name", 0o100_600, (0, 0), ROOT).await.unwrap();
        fs.sync().await.unwrap();
        let begun = disk.position();
        fs.add_journal().await.unwrap();
        fs.unmount().await.unwrap();
        let log = disk.take_log();
        let (mut medium, mut rng) = (Medium::new(&base, &log), Rng::new(2));
        for cut in begun..=log.events.len() {
            medium.advance(cut);
            for _ in 0..setting("LUNFS_CRASH_EACH", 50) / 10 {
                let disk = Disk::plain(medium.image(&medium.fates(&mut rng)));
                // A mount that finds a half-created journal retries after a sleep, so the clock must advance while it
                // waits.
                let clock = clock();
                let time = async {
                    loop {
                        for _ in 0..1000 {
                            tokio::task::yield_now().await;
                        }
                        clock.step();
                    }
                };
                let fs = tokio::select! {
                    fs = mount(&disk, Options::default(), 1 << 20, Arc::clone(&clock)) => fs.unwrap(),
                    () = time => unreachable!(),
                };
                let journals = fs.journals().await.unwrap().count;
                assert!(journals == JOURNALS || journals == JOURNALS + 1, "{journals} after event {cut}");
                fs.lookup(fs.root(), b"name").await.unwrap();
            }
        }
    });
}
