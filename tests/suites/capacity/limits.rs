//! Tests every kind of operation on a full volume, and at a user's or group's quota limit. The errno is right, a
//! refused operation changes nothing, operations that allocate nothing succeed, and removals free the space again.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // A failed check panics.

use std::fs::Permissions;
use std::ops::Range;
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::PathBuf;
use std::time::Duration;

use lunfs_tests::command::{bash, until};
use lunfs_tests::files::space;
use lunfs_tests::mount::Mount;
use lunfs_tests::need;
use lunfs_tests::quota::{quota, used};
use lunfs_tests::scratch::Scratch;
use lunfs_tests::site::{Mode, Site};
use lunfs_tests::volume::Volume;
use lunfs_tests::watchdog::{Watchdog, step};

const BLOCK_BYTES: u64 = 4096;

/// The limit that the operations reach.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Limit {
    Volume,
    User,
    Group,
}

impl Limit {
    fn errno(self) -> &'static str {
        if self == Self::Volume { "ENOSPC" } else { "EDQUOT" }
    }
}

/// One line of the output of `grow.py`: an operation, its result, and the changes that it made.
struct OperationReport {
    name: String,
    result: String,
    changes: String,
}

struct UserDirectory {
    script: PathBuf,
    dir: PathBuf,
}

impl UserDirectory {
    /// Runs `grow.py` as user and group 1000.
    #[track_caller]
    fn grow(&self, command: &str, more: &str) -> Vec<OperationReport> {
        // With this PATH, an ordinary user can run python3 too.
        let line = "export PATH=/usr/sbin:/usr/bin:/sbin:/bin; exec setpriv --reuid=1000 --regid=1000 --clear-groups -- python3 -B \"$1\" \"$2\" \"$3\" $4";
        let args = [self.script.as_os_str(), command.as_ref(), self.dir.as_os_str(), more.as_ref()];
        let output = bash(line, args).ok().stdout;
        let reports = output.lines().map(|line| {
            let mut words = line.splitn(3, '\t').map(str::to_owned);
            let mut word = || words.next().unwrap();
            OperationReport { name: word(), result: word(), changes: word() }
        });
        reports.collect()
    }
}

/// Leaves exactly `left` blocks available to user and group 1000.
#[track_caller]
fn leave_blocks(limit: Limit, mount: &Mount, left: u64) {
    let owner_option = match limit {
        Limit::User => "--user 1000",
        Limit::Group => "--group 1000",
        Limit::Volume => return fill(mount, left),
    };
    let bytes = (used(mount.dir(), owner_option) + left) * BLOCK_BYTES;
    quota(mount.dir(), &format!("set {owner_option} --limit {bytes}")).ok();
}

/// Allocates all free blocks of the volume except `left`.
#[track_caller]
fn fill(mount: &Mount, left: u64) {
    let free = || space(mount.dir()).free / BLOCK_BYTES;
    let ballast = mount.path("ballast");
    std::fs::create_dir(&ballast).unwrap();
    // The two large files leave a margin for their indirect blocks. Empty files, of one block each, then take the rest.
    for (name, kept) in [("most", free() / 100 + 60), ("more", 60)] {
        let file = std::fs::File::create(ballast.join(name)).unwrap();
        rustix::fs::fallocate(file, rustix::fs::FallocateFlags::empty(), 0, (free() - kept) * BLOCK_BYTES).unwrap();
    }
    for number in 0.. {
        if free() <= left {
            break;
        }
        std::fs::write(ballast.join(number.to_string()), "").unwrap();
    }
    assert_eq!(free(), left);
}

/// The operations that may complete partially before they run out of space.
const MAY_BE_PARTIAL: [&str; 4] = ["fallocate", "fallocate keep size", "zero range", "copy"];

#[track_caller]
fn check_refusals(mode: Mode, limit: Limit, left: u64) {
    let _step = step(&format!("{limit:?}, {left} blocks left"));
    let scratch = Scratch::new("limits");
    std::fs::set_permissions(scratch.dir(), Permissions::from_mode(0o755)).unwrap();
    let script = scratch.path("grow.py");
    std::fs::copy(need::repository().join("tests/suites/capacity/limits/grow.py"), &script).unwrap();
    let volume = Volume::make(scratch.path("volume.img"), "128M", &["-j", "2", "-J", "8M"]);
    let site = Site::new(mode, &volume, &scratch);
    let mount = site.mount_with("quota=on");
    let user_dir = UserDirectory { script, dir: mount.path("of a user") };
    std::fs::create_dir(&user_dir.dir).unwrap();
    chown(&user_dir.dir, Some(1000), Some(1000)).unwrap();
    // Allocate the block of the quota file for ID 1000 now, because it is never freed.
    quota(mount.dir(), "set --user 1000 --limit 0").ok();
    quota(mount.dir(), "sync").ok();
    let free = space(mount.dir()).free;
    let owned = used(mount.dir(), "--user 1000");
    user_dir.grow("prepare", "");
    leave_blocks(limit, &mount, left);

    let reports = user_dir.grow("takes", &left.to_string());
    let mut refused = 0;
    for OperationReport { name, result, changes } in &reports {
        if result == "ok" {
            assert!(left > 0, "{limit:?}, {left} blocks left: {name} goes on where nothing is left: {changes}");
        } else {
            refused += 1;
            assert_eq!(result, limit.errno(), "{limit:?}, {left} blocks left: {name}");
            let whole = left == 0 || !MAY_BE_PARTIAL.contains(&name.as_str());
            assert!(
                !whole || changes.is_empty(),
                "{limit:?}, {left} blocks left: {name} was refused and changed {changes}"
            );
        }
    }
    assert!(refused > 0 && reports.len() >= 19, "{refused} of {} refused", reports.len());
    for OperationReport { name, result, changes } in user_dir.grow("free", "") {
        assert_eq!(result, "ok", "{limit:?}, {left} blocks left: {name} takes no space");
        assert!(name == "fsync" || name == "fallocate what is there" || !changes.is_empty(), "{name} has done nothing");
    }

    // The space is freed with a delay, when the kernel evicts the inodes.
    bash("rm -rf \"$1\"/* ; rm -rf \"$2\"", [user_dir.dir.as_path(), &mount.path("ballast")]).ok();
    quota(mount.dir(), "set --user 1000 --limit 0").ok();
    quota(mount.dir(), "set --group 1000 --limit 0").ok();
    until("what the user had is free again", Duration::from_secs(60), || used(mount.dir(), "--user 1000") == owned);
    until(&format!("{free} bytes are free again"), Duration::from_secs(60), || space(mount.dir()).free == free);
    site.umount(mount);
    assert!(quota(volume.image(), "check --json").ok().stdout.contains("\"differing\":0"), "a recount differs");
}

fn every_limit(mode: Mode, blocks_left: Range<u64>) {
    need::root_and_fuse();
    need::tools(&["fsck.gfs2", "setpriv", "python3"]);
    let _watchdog = Watchdog::minutes("limits", need::amount(15, 60));
    for left in blocks_left {
        for limit in [Limit::Volume, Limit::User, Limit::Group] {
            check_refusals(mode, limit, left);
        }
    }
}

#[test]
fn operations_without_space_fail_cleanly_with_enospc_or_edquot() {
    every_limit(Mode::usual(), need::amounts(2..3, 0..4, 0..30));
}

#[test]
fn refused_operations_change_nothing_in_single_node_mode() {
    every_limit(Mode::Single, 0..need::amount(1, 30));
}
