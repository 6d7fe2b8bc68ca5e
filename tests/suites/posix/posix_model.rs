//! Runs random sequences of operations by several users on a real mount, where the kernel checks permissions. Results,
//! errors and the final tree must equal those of the POSIX model. `LUNFS_TEST_FS=ext4` runs them on ext4, which checks
//! the model itself.
//!
//! `LUNFS_MOUNT_SEQUENCES` sets the number of sequences, and `LUNFS_SEED` the first seed. A failure prints the command
//! that repeats it, and the shortest sequence that was found to fail.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // A failed check panics.

mod nodes;
mod run;

use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;

use lunfs_tests::mount::Mount;
use lunfs_tests::need;
use lunfs_tests::scratch::Scratch;
use lunfs_tests::volume::{Kind as Filesystem, Volume, kind};
use lunfs_tests::watchdog::{Watchdog, step};
use posix_model::errno::{EACCES, EPERM};
use posix_model::flags::Flags;
use posix_model::generate::{Generator, Profile};
use posix_model::op::{Kind, Path, Step, listing};
use posix_model::rng::Rng;
use posix_model::shrink::shrink;
use posix_model::tree::{self, Surface, Tree};
use run::{Runner, same, same_stat};

const STEPS: usize = 200;
/// Any user may create files in the directory of a sequence.
const MODE: u32 = 0o777;
const BLOCK_BYTES: u64 = 4096;

fn profile() -> Profile {
    Profile {
        block_bytes: BLOCK_BYTES,
        file_bytes_max: 30 * BLOCK_BYTES,
        write_bytes_max: 10 * BLOCK_BYTES,
        // Small enough for the attribute space of ext4.
        xattr_bytes_max: 50,
        users: true,
        syncs: 2,
        names_max: 60,
        single_blocks: false,
        // On ext4 the journaled-data flag needs CAP_SYS_RESOURCE, which root in a container lacks.
        flags: if kind() == Filesystem::Ext4 { Flags::ALL.without(Flags::JOURNALED) } else { Flags::ALL },
        favourites: &[],
    }
}

fn surface() -> Surface {
    let setting = std::fs::read_to_string("/proc/sys/fs/protected_hardlinks").unwrap_or_default();
    Surface::Kernel { protected_hardlinks: setting.trim() == "1", knows_flags: kind() == Filesystem::Ext4 }
}

/// The number of calls that failed with EACCES (`access`) and with EPERM (`owner`).
#[derive(Debug, Default)]
struct RefusalCounts {
    access: u64,
    owner: u64,
}

/// Runs `steps` in a new directory, and describes the first difference from the model. `dirs` are the mounts of one
/// volume.
fn find_difference(dirs: &[PathBuf], steps: &[Step], refused: &mut RefusalCounts) -> Option<String> {
    let root = dirs[0].join("w");
    std::fs::create_dir(&root).unwrap();
    std::fs::set_permissions(&root, PermissionsExt::from_mode(MODE)).unwrap();
    let mut runners: Vec<Runner> = dirs.iter().map(|dir| Runner::new(&dir.join("w"))).collect();
    let mut tree = Tree::new(surface(), MODE);
    let mut difference = None;
    for (number, step) in steps.iter().enumerate() {
        let Some(node) = nodes::node_of(step, runners.len()) else { continue };
        let (expected, found) = (tree.apply(step), runners[node].run(step));
        match found {
            Err(EACCES) => refused.access += 1,
            Err(EPERM) => refused.owner += 1,
            _ => {}
        }
        if !same(&expected, &found) {
            difference =
                Some(format!("step {number}, {step}: mount {node} answered {found:?} instead of {expected:?}"));
            break;
        }
    }
    let difference = difference.or_else(|| runners.iter_mut().find_map(|runner| find_tree_difference(runner, &tree)));
    runners[0].clear_protective_flags();
    drop(runners);
    std::fs::remove_dir_all(&root).unwrap();
    difference
}

fn find_tree_difference(runner: &mut Runner, tree: &Tree) -> Option<String> {
    let mut names = tree.names();
    names.push((Path::default(), tree::ROOT));
    for (path, id) in names {
        let inode = tree.inode(id);
        let state = match runner.inspect(&path) {
            Ok(state) => state,
            Err(errno) => return Some(format!("at the end, {path}: {errno}")),
        };
        if !same_stat(&inode.stat(), &state.stat) {
            return Some(format!("at the end, {path} is {:?} instead of {:?}", state.stat, inode.stat()));
        }
        if inode.flags != state.flags {
            return Some(format!("at the end, {path} has the flags {} instead of {}", state.flags, inode.flags));
        }
        if *inode.content != state.content {
            return Some(format!("at the end, {path} has other content"));
        }
        let user = inode.xattrs.iter().map(|(name, value)| (format!("user.{name}"), value.to_vec()));
        let lists = [("access", inode.access), ("default", inode.default)];
        let lists = lists
            .iter()
            .filter_map(|(name, list)| Some((format!("system.posix_acl_{name}"), list.as_ref()?.to_bytes())));
        let mut attributes: Vec<_> = user.chain(lists).collect();
        attributes.sort_unstable();
        if attributes != state.attributes {
            return Some(format!("at the end, {path} has attributes {:?} instead of {attributes:?}", state.attributes));
        }
        if inode.kind == Kind::Directory {
            let listed = runner.run(&Step { user: 0, op: posix_model::op::Op::List { path: path.clone() } });
            let names = Ok(posix_model::op::Answer::Names(inode.entries.keys().cloned().collect()));
            if listed != names {
                return Some(format!("at the end, {path} lists {listed:?} instead of {names:?}"));
            }
        }
    }
    None
}

fn check(dirs: &[PathBuf], seed: u64, refused: &mut RefusalCounts) {
    let mut tree = Tree::new(surface(), MODE);
    let steps = Generator::new(profile(), Rng::new(seed)).steps(&mut tree, STEPS);
    let Some(reason) = find_difference(dirs, &steps, refused) else { return };
    let short = shrink(steps, 300, |steps| find_difference(dirs, steps, refused).is_some());
    let reason_now = find_difference(dirs, &short, refused).unwrap_or_default();
    panic!(
        "{reason}\nshortened to {} steps: {reason_now}\n{}repeat: LUNFS_SEED={seed} LUNFS_MOUNT_SEQUENCES=1 tests/run \
         posix_model",
        short.len(),
        listing(&short)
    );
}

/// Runs the sequences on `mounts`, which share one volume.
fn run_sequences(mounts: &[Mount], sequences: u64) {
    let number = |name: &str| std::env::var(name).ok().map(|text| text.parse::<u64>().unwrap());
    let first = lunfs_tests::rng::seed();
    // Several nodes are slower.
    let requested = number("LUNFS_MOUNT_SEQUENCES").map(|sequences| sequences.div_ceil(mounts.len().pow(3) as u64));
    let sequences = requested.unwrap_or(sequences);
    let dirs: Vec<PathBuf> = mounts.iter().map(|mount| mount.dir().to_owned()).collect();
    let mut refused = RefusalCounts::default();
    for seed in first..first + sequences {
        let _step = step(&format!("sequence {seed}"));
        check(&dirs, seed, &mut refused);
    }
    println!("{refused:?}");
    assert!(refused.access >= sequences && refused.owner >= sequences, "hardly anything was refused: {refused:?}");
}

#[test]
fn a_mount_matches_the_model() {
    need::root_and_fuse();
    let _watchdog = Watchdog::minutes("posix_model", need::amount(15, 600));
    let scratch = Scratch::new("posix-model");
    let extra: &[&str] = if kind() == Filesystem::Lunfs { &["-j", "1"] } else { &[] };
    let volume = Volume::make(scratch.path("volume.img"), "256M", extra);
    let mount = Mount::foreground(&volume, &scratch.path("mnt"), "single");
    run_sequences(std::slice::from_ref(&mount), need::amounts(30, 150, 20_000));
    mount.umount();
    volume.assert_clean();
}

/// Each step runs on one of three mounts of a volume, as if they were three machines.
#[test]
fn three_nodes_match_the_model() {
    need::root_and_fuse();
    if kind() != Filesystem::Lunfs {
        return println!("only lunfs has several nodes");
    }
    let _watchdog = Watchdog::minutes("posix_model with three nodes", need::amount(15, 600));
    let scratch = Scratch::new("posix-model-nodes");
    let volume = Volume::make(scratch.path("volume.img"), "256M", &["-j", "3", "-J", "8"]);
    let mount = |name| Mount::foreground(&volume, &scratch.path(name), &format!("node={name}"));
    let mounts = ["one", "two", "three"].map(mount);
    run_sequences(&mounts, need::amounts(4, 20, 5000));
    mounts.into_iter().for_each(Mount::umount);
    volume.assert_clean();
}
