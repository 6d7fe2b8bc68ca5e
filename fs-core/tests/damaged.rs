//! Runs the filesystem on corrupt volumes. No disk content may cause a panic, an endless loop, unbounded memory use or
//! a request outside the device, and each error names the block and the violated rule.
//!
//! A few base volumes are built once. Each variant is a slightly corrupted copy of one, which the test mounts, reads,
//! modifies and unmounts; on some variants the checker runs first. `LUNFS_DAMAGED=20000` sets the number of variants,
//! and `LUNFS_DAMAGED_SEED=77` repeats one. Another version of `mkfs.gfs2` makes different base volumes, so the image
//! of a failed variant is saved, and `LUNFS_DAMAGED_IMAGE` uses it instead of the one that the seed would produce.

// A test.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]
#![allow(clippy::cast_possible_truncation, clippy::cast_possible_wrap, clippy::cast_sign_loss)]

use std::collections::{BTreeMap, HashSet, VecDeque};
use std::mem::Discriminant;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use fs_core::error::{CorruptKind, FsError};
use fs_core::format::block_size::BlockSize;
use fs_core::format::dinode::flags::SYSTEM;
use fs_core::format::meta::BlockKind;
use fs_core::format::superblock::Superblock;
use fs_core::fs::Fs;
use fs_core::ops::copy::FilePosition;
use fs_core::types::attr::{
    Allocation, Attr, Capabilities, DirEntry, FileKind, InodeFlags, OpenFlags, RenameMode, SeekTarget, SetAttr,
    SetXattr, WriteFlags,
};
use fs_core::volume::atime::Atime;
use parking_lot::Mutex;

use crate::common::damage::{ACL, Base, attribute, damage, get, make_bases, put, seal};
use crate::common::{ACCESS, DEFAULT, ForkDisk, Maker, ROOT, Rng, Step, checker, mount, pattern, read_whole, run};

/// Cache of each mount, in bytes.
const CACHE_BYTES: u64 = 1 << 20;
/// The peak memory that a variant may use, in bytes. It covers caches, log readahead and the blocks written to the
/// in-memory disk.
const MEMORY_MAX: isize = 48 << 20;

/// Asserts that `result` is permitted on a corrupt volume, and returns its value. Corruption must withdraw the node,
/// and must never appear as a device error.
fn validate<T>(fs: &Fs, what: &str, result: Result<T, FsError>) -> Option<T> {
    match result {
        Ok(value) => return Some(value),
        Err(error @ FsError::Corrupt { .. }) => {
            assert!(fs.withdrawn().is_some(), "{what}: {error}, and nothing follows from it");
            assert!(error.to_string().starts_with("block "), "{what}: {error}");
        }
        Err(FsError::Withdrawn) => assert!(fs.withdrawn().is_some(), "{what}"),
        Err(error @ (FsError::Device(_) | FsError::Unsupported(_) | FsError::NotMountable(_))) => {
            panic!("{what}: {error:?}")
        }
        Err(_) => {}
    }
    None
}

/// Reads the tree, up to a fixed number of entries. With a `model`, it also verifies the contents.
async fn walk(fs: &Fs, model: Option<&BTreeMap<Vec<u8>, Vec<u8>>>) {
    let mut todo = VecDeque::from([(Vec::new(), fs.root())]);
    let mut budget = 600;
    while let Some((path, dir)) = todo.pop_front() {
        let mut names = Vec::new();
        let mut emit = |entry: &DirEntry| {
            names.push(entry.name.clone());
            names.len() < 1000
        };
        validate(fs, "readdir", fs.readdir(dir, 0, Atime::Update, &mut emit).await);
        let mut seen = 0;
        let mut emit = |_: &DirEntry, _: &Attr, _| {
            seen += 1;
            seen < 1000
        };
        validate(fs, "readdirplus", fs.readdirplus(dir, 0, Atime::Update, &mut emit).await);
        for name in names.iter().filter(|name| *name != b"." && *name != b"..") {
            if budget == 0 {
                return;
            }
            budget -= 1;
            let Some(attr) = validate(fs, "lookup", fs.lookup(dir, name).await) else { continue };
            let path = [&*path, b"/", name].concat();
            read_inode(fs, attr, model.and_then(|model| model.get(&path))).await;
            if attr.kind == FileKind::Directory && path.len() < 200 {
                todo.push_back((path, attr.ino));
            }
        }
    }
}

async fn read_inode(fs: &Fs, attr: Attr, expected: Option<&Vec<u8>>) {
    let ino = attr.ino;
    validate(fs, "getattr", fs.getattr(ino).await);
    let list = validate(fs, "listxattr", fs.listxattr(ino, ROOT).await).unwrap_or_default();
    for name in list.split(|byte| *byte == 0).filter(|name| !name.is_empty()) {
        let Some(value) = validate(fs, "getxattr", fs.getxattr(ino, name).await) else { continue };
        if expected.is_some() && name.starts_with(b"user.") {
            let is_one = |index| {
                (0..10).any(|number| {
                    attribute(number, index, attr.block_size_bytes as usize) == (name.to_vec(), value.clone())
                })
            };
            assert!((0..40).any(is_one), "a wrong attribute");
        }
    }
    let matches_model = |found: &[u8]| expected.is_none_or(|expected| expected == found);
    match attr.kind {
        FileKind::Symlink => {
            if let Some(target) = validate(fs, "readlink", fs.readlink(ino).await) {
                assert!(matches_model(&target), "a wrong target");
            }
        }
        FileKind::Regular if expected.is_some() && attr.size_bytes < 8 << 20 => {
            if let Some(content) = validate(fs, "read", read_whole(fs, ino).await) {
                assert!(matches_model(&content), "wrong content");
            }
        }
        FileKind::Regular => {
            for offset in [0, attr.size_bytes / 2, attr.size_bytes.saturating_sub(5000), attr.size_bytes, u64::MAX] {
                validate(fs, "read", fs.read(ino, offset, 128 << 10).await);
            }
            for target in [SeekTarget::Data, SeekTarget::Hole] {
                for offset in [0, attr.size_bytes / 3, attr.size_bytes.saturating_sub(1), u64::MAX] {
                    validate(fs, "seek", fs.seek(ino, offset, target).await);
                }
            }
        }
        _ => {}
    }
}

/// Applies a random sequence of modifying operations.
async fn change(fs: &Fs, rng: &mut Rng) {
    let root = fs.root();
    let mut known = vec![root];
    for name in [&b"file1"[..], b"file2", b"file3", b"file4", b"sparse", b"many", b"dir"] {
        if let Some(attr) = validate(fs, "lookup", fs.lookup(root, name).await) {
            known.push(attr.ino);
        }
    }
    for step in 0..14_u64 {
        let (ino, dir) = (*rng.pick(&known), *rng.pick(&known));
        let old = [&b"file1"[..], b"file2", b"file3", b"file4", b"sparse", b"many", b"dir", b"sub", b"x3"];
        let (name, new) = (*rng.pick(&old), format!("x{step}").into_bytes());
        match rng.below(20) {
            12 | 13 => {
                let index = rng.below(50);
                let (name, _) = attribute(0, index, 512);
                let value = pattern(step, *rng.pick(&[0, 10, 300, 4000, 20_000]));
                validate(fs, "setxattr", fs.setxattr(ino, &name, &value, &SetXattr::default(), ROOT).await);
                let acl_name = if rng.one_in(2) { ACCESS } else { DEFAULT };
                validate(fs, "set a list", fs.setxattr(ino, acl_name, ACL, &SetXattr::default(), ROOT).await);
            }
            14 => {
                let chmod = SetAttr { permissions: Some(0o640), ..SetAttr::default() };
                validate(fs, "chmod", fs.setattr(ino, &chmod, ROOT).await);
                for index in 0..5 {
                    let (name, _) = attribute(0, index, 512);
                    validate(fs, "removexattr", fs.removexattr(ino, &name).await);
                }
            }
            15 | 16 => {
                let offset = *rng.pick(&[0, 5000, 300_000, 11 << 20, 3 << 40]);
                let len = *rng.pick(&[1, 4096, 300_000, 12 << 20, 1 << 40, i64::MAX as u64 - (3 << 40)]);
                let keep_size = rng.one_in(2);
                let modes = [Allocation::Punch, Allocation::Allocate { keep_size }, Allocation::Zero { keep_size }];
                let how = *rng.pick(&modes);
                validate(fs, "fallocate", fs.fallocate(ino, offset, len, how, ROOT, &|| true).await);
            }
            18 => {
                let flags = [InodeFlags::JOURNALED, InodeFlags::SYNC, InodeFlags::default()];
                let wanted = *rng.pick(&flags);
                validate(fs, "flags", fs.flags(ino).await);
                validate(fs, "set", fs.set_flags(ino, wanted, InodeFlags::JOURNALED, ROOT, Capabilities::ALL).await);
            }
            19 => {
                let (start, len) = (rng.below(20 << 20), rng.below(40 << 20));
                // The minimum length is so large that nothing is discarded: a corrupt bitmap may mark any block as
                // free.
                validate(fs, "trim", fs.trim(start, len, 1 << 30, Capabilities::ALL, &|| true).await);
            }
            17 => {
                let [source, target] =
                    [ino, dir].map(|ino| FilePosition { ino, offset: *rng.pick(&[0, 4000, 11 << 20]) });
                let len = *rng.pick(&[1, 5000, 1 << 20, u64::MAX]);
                validate(fs, "copy", fs.copy_range(source, target, len, ROOT, &|| true).await);
            }
            0 => drop(validate(fs, "mknod", fs.mknod(dir, &new, 0o100_644, (0, 0), ROOT).await)),
            1 => drop(validate(fs, "mkdir", fs.mkdir(dir, &new, 0o755, ROOT).await)),
            2 | 3 => {
                let offset = *rng.pick(&[0, 100, 5000, 300_000, 11 << 20, 3 << 40, i64::MAX as u64 - 100]);
                let data = pattern(step, *rng.pick(&[10, 4096, 60_000]));
                validate(fs, "write", fs.write(ino, offset, data, WriteFlags::default(), ROOT).await);
            }
            4 | 5 => {
                let size_bytes = Some(*rng.pick(&[0, 10, 5000, 100_000, 1 << 40, u64::MAX]));
                validate(fs, "setattr", fs.setattr(ino, &SetAttr { size_bytes, ..SetAttr::default() }, ROOT).await);
            }
            6 | 7 => drop(validate(fs, "unlink", fs.unlink(dir, name).await)),
            8 => drop(validate(fs, "rmdir", fs.rmdir(dir, name).await)),
            9 => {
                let mode = *rng.pick(&[RenameMode::Replace, RenameMode::Exchange, RenameMode::NoReplace]);
                let to = if rng.one_in(2) { *rng.pick(&old) } else { &*new };
                validate(fs, "rename", fs.rename(dir, name, *rng.pick(&known), to, mode, ROOT).await);
            }
            10 => drop(validate(fs, "link", fs.link(ino, dir, &new, ROOT).await)),
            _ => {
                let open = OpenFlags { write: true, truncate: true, append: false };
                validate(fs, "open", fs.open(ino, open, ROOT).await);
                validate(fs, "sync", fs.sync().await);
            }
        }
    }
    // Many names in one directory, so that leaves split.
    for index in 0..if rng.one_in(4) { 40 } else { 0 } {
        let name = format!("one more name in a directory that is damaged, {index}");
        validate(fs, "mknod", fs.mknod(*rng.pick(&known), name.as_bytes(), 0o100_644, (0, 0), ROOT).await);
    }
}

/// The result of running one variant.
#[derive(Default)]
struct Outcome {
    mounted: bool,
    withdrawn: bool,
    /// The violated rule that failed the mount or withdrew the node.
    violated_rule: Option<Discriminant<CorruptKind>>,
    peak: isize,
}

fn violated_rule(error: &FsError) -> Option<Discriminant<CorruptKind>> {
    if let FsError::Corrupt { kind, .. } = error { Some(std::mem::discriminant(kind)) } else { None }
}

fn variant(bases: &[Base], seed: u64) -> Outcome {
    let mut rng = Rng::from_state(seed);
    let base = rng.pick(bases);
    let disk = Arc::new(base.disk.fork());
    let mut how = Vec::new();
    let mut detectable = base.protected;
    for _ in 0..*rng.pick(&[1, 1, 1, 1, 2, 4]) {
        let (what, by_checksum) = damage(&mut rng, base, &disk);
        how.push(what);
        detectable &= by_checksum;
    }
    let context = format!("variant {seed} of {}: {}", base.name, how.join("; "));
    let _step = Step::new(context.clone());
    if std::env::var_os("LUNFS_DAMAGED_SEED").is_some() {
        eprintln!("{context}");
    }
    // A new generator, so that the workload does not depend on how many numbers the corruption drew.
    let mut rng = Rng::from_state(!seed);
    let disk = match std::env::var_os("LUNFS_DAMAGED_IMAGE") {
        Some(image) => Arc::new(ForkDisk::from_bytes(&std::fs::read(image).unwrap())),
        None => disk,
    };
    let damaged = disk.fork();
    let fixed_headers = base.fixed_headers(&disk);
    let peak = test_kit::heap::watch_peak();
    let outcome = std::panic::catch_unwind(AssertUnwindSafe(|| {
        run(async {
            if seed.is_multiple_of(4) {
                checker::findings(disk.clone()).await;
            }
            let read_only = rng.one_in(8);
            let fs = match mount(disk.clone(), CACHE_BYTES, read_only).await {
                Ok(fs) => fs,
                Err(error @ FsError::Corrupt { .. }) => {
                    assert!(error.to_string().starts_with("block "), "{error}");
                    return Outcome { violated_rule: violated_rule(&error), ..Outcome::default() };
                }
                Err(FsError::NotMountable(_)) => return Outcome::default(),
                Err(error) => panic!("mount: {error:?}"),
            };
            validate(&fs, "statfs", fs.statfs().await);
            if detectable {
                walk(&fs, Some(&base.model)).await;
                change(&fs, &mut rng).await;
            } else if rng.one_in(2) {
                change(&fs, &mut rng).await;
                walk(&fs, None).await;
            } else {
                walk(&fs, None).await;
                change(&fs, &mut rng).await;
            }
            validate(&fs, "sync", fs.sync().await);
            validate(&fs, "unmount", fs.unmount().await);
            let withdrawn = fs.withdrawn();
            let violated_rule = withdrawn.as_ref().and_then(violated_rule);
            Outcome { mounted: true, withdrawn: withdrawn.is_some(), violated_rule, peak: 0 }
        })
    }));
    let peak = peak();
    // A journal replay may overwrite the superblock and the resource groups, but a write through a file's pointer must
    // not.
    let overwritten = fixed_headers != base.fixed_headers(&disk) && !base.name.ends_with("dirty");
    let complaint = match outcome {
        Ok(_) if overwritten => "file data was written over the volume's skeleton".to_owned(),
        Ok(outcome) if peak <= MEMORY_MAX => return Outcome { peak, ..outcome },
        Ok(_) => format!("takes {peak} bytes"),
        Err(_) => "see above".to_owned(),
    };
    let image = std::env::temp_dir().join(format!("damaged-{seed}.img"));
    damaged.save(&image);
    panic!("{context}: {complaint}; LUNFS_DAMAGED_SEED={seed} LUNFS_DAMAGED_IMAGE={}", image.display());
}

#[test]
fn mount_refuses_a_system_inode_as_the_root() {
    const OWN_ADDR_OFFSET: usize = 32;
    const FLAGS_OFFSET: usize = 128;
    const ROOT_ADDR_OFFSET: usize = 88;
    run(async {
        let size = BlockSize::new(4096).unwrap();
        let [base, _] = make_bases(Maker::Lunfs, size).await.unwrap();
        let is_system = |addr: &&u64| {
            let block = base.disk.block(**addr, size);
            // The journal holds copies of dinodes too.
            get(&block, OWN_ADDR_OFFSET, 8) == **addr && get(&block, FLAGS_OFFSET, 4) as u32 & SYSTEM != 0
        };
        let system: Vec<_> = base.kinds[&BlockKind::DINODE.0].iter().filter(is_system).collect();
        assert!(system.len() > 8, "{system:?}");
        for addr in system {
            let disk = Arc::new(base.disk.fork());
            let at = Superblock::addr(size).0;
            let mut superblock = disk.block(at, size);
            put(&mut superblock, ROOT_ADDR_OFFSET, 8, *addr);
            seal(at, &mut superblock);
            disk.poke(at << size.shift(), &superblock);
            let error = mount(disk, CACHE_BYTES, false).await.err().map(|error| error.to_string());
            let expected = format!("block {addr}: system file root directory has an invalid size or layout");
            assert_eq!(error, Some(expected));
        }
    });
}

#[test]
fn corruption_causes_at_most_an_error_that_names_the_block() {
    let bases: Vec<Base> = run(async {
        let mut bases = Vec::new();
        for bytes in [512, 1024, 2048, 4096] {
            for maker in [Maker::Lunfs, Maker::Gfs2] {
                bases.extend(make_bases(maker, BlockSize::new(bytes).unwrap()).await.unwrap());
            }
        }
        bases
    });
    let number = |name: &str| std::env::var(name).ok().map(|text| text.parse::<u64>().unwrap());
    if let Some(seed) = number("LUNFS_DAMAGED_SEED") {
        variant(&bases, seed);
        return;
    }
    let count = number("LUNFS_DAMAGED").unwrap_or(1000);
    let (next, mounted, withdrawn) = <(AtomicU64, AtomicU64, AtomicU64)>::default();
    let largest = Mutex::new((0, 0));
    let (failed, rules) = (Mutex::new(Vec::new()), Mutex::new(HashSet::new()));
    let threads = std::thread::available_parallelism().map_or(1, |count| count.get().min(8));
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                loop {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed >= count {
                        return;
                    }
                    let seed = test_kit::seeds::first() + seed;
                    match std::panic::catch_unwind(AssertUnwindSafe(|| variant(&bases, seed))) {
                        Ok(outcome) => {
                            mounted.fetch_add(u64::from(outcome.mounted), Ordering::Relaxed);
                            withdrawn.fetch_add(u64::from(outcome.withdrawn), Ordering::Relaxed);
                            rules.lock().extend(outcome.violated_rule);
                            let mut largest = largest.lock();
                            *largest = (*largest).max((outcome.peak >> 10, seed));
                        }
                        Err(_) => failed.lock().push(seed),
                    }
                }
            });
        }
    });
    let (failed, rules) = (failed.into_inner(), rules.into_inner().len() as u64);
    let (mounted, withdrawn, largest) = (mounted.into_inner(), withdrawn.into_inner(), largest.into_inner());
    println!(
        "{count} variants: {mounted} mounted, {withdrawn} of them withdrew, {rules} different rules broken; at most {} KiB of memory (variant {})",
        largest.0, largest.1
    );
    // Without this check, the test would also pass if nothing mounted or no corruption had an effect.
    if count >= 1000 {
        assert!(mounted * 2 > count && withdrawn * 20 > count && rules >= 20, "too little happened");
    }
    assert!(failed.is_empty(), "{} variants: LUNFS_DAMAGED_SEED={:?}", failed.len(), &failed[..failed.len().min(40)]);
}
