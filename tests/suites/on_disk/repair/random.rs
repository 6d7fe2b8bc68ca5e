//! Seeded random corruption of clean, crashed and kernel-written volumes.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use fs_core::format::block_size::BlockSize;
use fs_core::format::superblock;
use lunfs_tests::command;
use parking_lot::Mutex;

use super::oracle::{self, Subject, in_parallel, setting};
use super::snapshot::Snapshot;
use crate::common::damage::{Base, damage, fill, make_bases};
use crate::common::{
    ForkDisk, Maker, ROOT, Rng, Step, fixture, fsck_objects, mount, new_volume_of, pattern, run, write_all,
};

/// A volume with a cluster area and several resource groups, on which every kind of structure exists.
pub(crate) fn shared_volume(size: BlockSize) -> ForkDisk {
    let disk = run(async {
        let disk = Arc::new(new_volume_of(128 << 20, size, 2).await);
        let fs = mount(disk.clone(), 8 << 20, false).await.unwrap();
        fill(&fs, &mut BTreeMap::new(), size.bytes()).await.unwrap();
        fs.unmount().await.unwrap();
        disk.fork()
    });
    // The repair adds the cluster area, which this way of formatting leaves out.
    oracle::repair(&disk).unwrap().0
}

/// The volume after a crash that leaves an orphan, and synced files that only the journal has.
pub(crate) fn crashed(disk: &ForkDisk) -> ForkDisk {
    run(async {
        let disk = Arc::new(disk.fork());
        let fs = mount(disk.clone(), 8 << 20, false).await.unwrap();
        let dir = fs.mkdir(fs.root(), b"recent", 0o755, ROOT).await.unwrap().ino;
        for number in 0..8 {
            let ino = fs.mknod(dir, format!("{number}").as_bytes(), 0o100_644, (0, 0), ROOT).await.unwrap().ino;
            write_all(&fs, ino, 0, &pattern(number, 3000 * number as usize)).await.unwrap();
            fs.sync().await.unwrap();
        }
        fs.unlink(dir, b"7").await.unwrap();
        fs.sync().await.unwrap();
        disk.fork()
    })
}

/// Each base is built when a seed first needs it.
fn base(number: u64) -> &'static (Base, Subject) {
    static BASES: [OnceLock<(Base, Subject)>; 8] = [const { OnceLock::new() }; 8];
    let number = number as usize % BASES.len();
    BASES[number].get_or_init(|| {
        let size = BlockSize::new([4096, 4096, 1024, 512, 4096, 2048, 1024, 4096][number]).unwrap();
        let of_gfs2 = |index: usize| run(make_bases(Maker::Gfs2, size)).unwrap()[index].disk.fork();
        let (name, disk) = match number {
            0 | 2 | 3 => ("lunfs", shared_volume(size)),
            1 => ("lunfs, crashed", crashed(&shared_volume(size))),
            4 | 5 => ("mkfs.gfs2", of_gfs2(0)),
            6 => ("mkfs.gfs2, crashed", of_gfs2(1)),
            _ => ("kernel", fixture("features-4096")),
        };
        let name = format!("{name}, {} bytes", size.bytes());
        (Base::new(name, size, disk.fork(), BTreeMap::new()), Subject::new(disk, size))
    })
}

/// One to three corruptions: of a field, of some bits, a misdirected write, or a run of zeroed blocks.
pub(crate) fn corrupt(seed: u64) -> (&'static Subject, ForkDisk, String) {
    let (base, subject) = base(seed);
    let (mut rng, disk) = (Rng::from_state(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15)), base.disk.fork());
    let mut context = format!("LUNFS_SEED={seed}: {}", base.name);
    for _ in 0..*rng.pick(&[1, 1, 1, 2, 3]) {
        if rng.one_in(6) {
            let kinds: Vec<&Vec<u64>> = base.kinds.values().collect();
            let blocks = *rng.pick(&kinds);
            let (addr, count) = (*rng.pick(blocks), *rng.pick(&[1, 1, 2, 8]));
            disk.poke(addr << base.size.shift(), &vec![0; count * base.size.bytes()]);
            context += &format!("; {count} blocks from {addr} zeroed");
        } else {
            context += &format!("; {}", damage(&mut rng, base, &disk).0);
        }
    }
    undo_future_format(&base.disk, &disk);
    (subject, disk, context)
}

/// fsck refuses a format number that a future release may use. `each_rule_of_the_checker_has_a_repair` tests that.
fn undo_future_format(original: &ForkDisk, corrupt: &ForkDisk) {
    let offset = superblock::OFFSET_BYTES + 24;
    let mut format = [0; 4];
    corrupt.peek(offset, &mut format);
    if (superblock::FORMAT_MAX + 1..superblock::MULTIHOST_FORMAT).contains(&u32::from_be_bytes(format)) {
        original.peek(offset, &mut format);
        corrupt.poke(offset, &format);
    }
}

fn seeds(variable: &str, default: u64) -> std::ops::Range<u64> {
    let first = test_kit::seeds::first();
    setting("LUNFS_SEED").map_or(first..first + setting(variable).unwrap_or(default), |seed| seed..seed + 1)
}

#[test]
fn random_corruption_is_repaired_and_spares_other_files() {
    in_parallel(seeds("LUNFS_REPAIRED", 12), |seed| {
        let (subject, disk, context) = corrupt(seed);
        let _step = Step::new(context.clone());
        oracle::sample_on_two_nodes(
            &subject.assert_repairs(&disk, &context),
            seed.wrapping_sub(test_kit::seeds::first()),
        );
    });
}

/// The volume after `fsck.gfs2 -y`, which is repeated because its first run often leaves errors.
fn repaired_by_gfs2(disk: &ForkDisk) -> ForkDisk {
    let image = tempfile::NamedTempFile::new().unwrap();
    disk.save(image.path());
    let attempt =
        |_: &u32| command::run("timeout", ["-k1", "20", "fsck.gfs2", "-y", image.path().to_str().unwrap()]).status == 0;
    (0..3).find(attempt);
    ForkDisk::from_bytes(&std::fs::read(image.path()).unwrap())
}

#[test]
fn fsck_gfs2_saves_no_more_files() {
    // Per program: clean for fsck.gfs2, clean for both checkers, files intact, files intact under their own path.
    let (totals, files) = (Mutex::new([[0; 4]; 2]), Mutex::new(0));
    let seeds = seeds("LUNFS_COMPARED", 16);
    let compare = |seed| {
        let (subject, disk, context) = corrupt(seed);
        let results = [oracle::repair(&disk).unwrap().0, repaired_by_gfs2(&disk)].map(|disk| {
            let check = fsck::Volume::open(Arc::new(disk.fork()), &()).and_then(|volume| volume.check(&()));
            // Only the filesystem counts here, because `fsck.gfs2` does not repair the cluster area.
            let is_consistent = check.is_ok_and(|check| check.report.is_clean());
            let (is_clean, saved) = (fsck_objects(&disk).is_none(), subject.files.saved_in(&Snapshot::of(&disk)));
            [usize::from(is_clean), usize::from(is_clean && is_consistent), saved.0, saved.1]
        });
        *files.lock() += subject.files.saved_in(&subject.files).0;
        for (total, result) in totals.lock().as_flattened_mut().iter_mut().zip(results.as_flattened()) {
            *total += result;
        }
        let [ours, theirs] = results;
        assert!(
            ours.iter().zip(theirs).all(|(ours, theirs)| *ours >= theirs),
            "{context}: {ours:?} against {theirs:?}"
        );
    };
    let outcome = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| in_parallel(seeds.clone(), compare)));
    let [ours, theirs] = totals.into_inner();
    println!("{} volumes with {} files", seeds.end - seeds.start, files.into_inner());
    println!("clean for fsck.gfs2 -n, clean for both checkers, files intact, also under their own path:");
    println!("fsck.lunfs {ours:?}\nfsck.gfs2  {theirs:?}");
    assert!(outcome.is_ok());
}
