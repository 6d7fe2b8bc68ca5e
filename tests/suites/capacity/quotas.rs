//! Tests user and group quotas on real mounts: limits on every kind of growth, `lunfs quota` on mounts and on devices,
//! killed daemons, and the result as `gfs2_edit` and `fsck.gfs2` read it.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // A failed check panics.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;

use lunfs_tests::command::{Outcome, bash, run, until};
use lunfs_tests::mount::{Mount, detach};
use lunfs_tests::need;
use lunfs_tests::quota::{get, quota, used};
use lunfs_tests::scratch::Scratch;
use lunfs_tests::volume::{Kind, Volume, binary_named, kind};
use lunfs_tests::watchdog::Watchdog;
use serde_json::Value;

/// The message of EDQUOT.
const REFUSED: &str = "Disk quota exceeded";
const BLOCK: u64 = 4096;

fn needs() {
    need::root_and_fuse();
    need::tools(&["fsck.gfs2", "gfs2_edit", "setpriv", "setfattr", "python3", "getent"]);
}

/// Runs a bash script in `dir` as user and group 1000, with the supplementary group 2000.
#[track_caller]
fn as_user(dir: &Path, script: &str) -> Outcome {
    let line = format!(
        "export PATH=/usr/sbin:/usr/bin:/sbin:/bin; cd \"$1\"; \
         exec setpriv --reuid=1000 --regid=1000 --groups=1000,2000 -- bash -c '{script}'"
    );
    bash(&line, [dir])
}

/// Asserts that the command failed and printed the message of EDQUOT.
#[track_caller]
fn assert_refused(outcome: &Outcome) {
    assert!(
        outcome.status != 0 && outcome.text().contains(REFUSED),
        "{}: {}, {}",
        outcome.line,
        outcome.status,
        outcome.text()
    );
}

#[track_caller]
fn new_mount(scratch: &Scratch, options: &str) -> (Volume, Mount) {
    let volume = Volume::make(scratch.path("volume.img"), "200M", &["-j", "1", "-J", "8M"]);
    let mount = Mount::foreground(&volume, &scratch.path("mnt"), &format!("single,{options}"));
    std::fs::set_permissions(mount.dir(), PermissionsExt::from_mode(0o777)).unwrap();
    (volume, mount)
}

/// Unmounts, and asserts that the volume is consistent and that the quota file matches the real usage.
#[track_caller]
fn finish(volume: &Volume, mount: Mount) {
    mount.umount();
    assert_counted(volume);
}

#[track_caller]
fn assert_counted(volume: &Volume) {
    volume.assert_clean();
    let outcome = quota(volume.image(), "check --json").ok();
    let found: Value = serde_json::from_str(&outcome.stdout).unwrap();
    assert_eq!(found["differing"], 0, "{}", outcome.stdout);
    let checked = run(binary_named("lunfs"), ["debug".as_ref(), volume.image().as_os_str(), "check".as_ref()]).ok();
    assert!(checked.stdout.contains("clean: 0 error(s)"), "{}", checked.stdout);
}

#[test]
fn limits_hold_for_every_kind_of_growth() {
    needs();
    let _watchdog = Watchdog::minutes("limits_hold_for_every_kind_of_growth", 10);
    let scratch = Scratch::new("quota-limits");
    let (volume, mount) = new_mount(&scratch, "quota=on");
    let dir = mount.dir();
    quota(dir, "set --user 1000 --limit 1M --warn 512K").ok();
    quota(dir, "set --group 2000 --limit 40K").ok();
    assert_eq!(get(dir, "--user 1000")["limit_blocks"], 256);
    assert_eq!(get(dir, "--user 1000")["warn_blocks"], 128);
    assert_eq!(get(dir, "--user 1000")["mode"], "on");

    as_user(dir, "mkdir own; echo small > own/small; head -c 30000 /dev/zero > own/medium").ok();
    assert_refused(&as_user(dir, "head -c 2M /dev/zero > own/large"));
    assert_eq!(used(dir, "--user 1000"), 256, "up to the limit, and not a block more");
    for refused in [
        "echo more >> own/large",
        "echo new > own/new",
        "cp own/medium own/copy",
        "mkdir own/dir",
        "ln -s target own/link",
        "mkfifo own/fifo",
        "setfattr -n user.a -v 1 own/small",
        // A stuffed inode holds 3 KiB, but 5000 bytes need a data block.
        "truncate -s 5000 own/small",
        "dd if=/dev/zero of=own/large bs=4k count=1 seek=100000 conv=notrunc",
    ] {
        assert_refused(&as_user(dir, refused));
    }
    // Changes that allocate no block still succeed: overwrites, renames and holes.
    as_user(dir, "dd if=/dev/zero of=own/large bs=4k count=10 conv=notrunc; mv own/large own/l; truncate -s 1T own/l")
        .ok();
    let mapped = "import mmap, os
f = os.open(\"own/l\", os.O_RDWR)
m = mmap.mmap(f, 1 << 30)
m[900 << 20] = 1
try:
    m.flush()
    print(\"written\")
except OSError:
    print(\"refused\")";
    assert_eq!(as_user(dir, &format!("python3 -c \"\n{}\"", mapped.replace('"', "\\\""))).ok().stdout, "refused\n");
    assert_eq!(used(dir, "--user 1000"), 256);

    // Not even root can give a file to an owner that is at its limit.
    std::fs::write(dir.join("of root"), [1; 5000]).unwrap();
    assert_refused(&bash("chown 1000 \"$1\"/'of root'", [dir]));
    assert_refused(&as_user(dir, "chgrp 2000 own/l"));
    as_user(dir, "chgrp 2000 own/small own/medium").ok();
    assert_eq!(used(dir, "--group 2000"), 10, "an inode with 30000 bytes in 8 blocks, and a small one");
    assert_refused(&as_user(dir, "chgrp 2000 own"));
    bash("chown 5:2000 \"$1\"/own/small; chown 1000:2000 \"$1\"/own/small", [dir]).ok();

    // Root may exceed the limit, and the blocks are charged.
    bash("head -c 100K /dev/zero >> \"$1\"/own/medium", [dir]).status_is(&[0]);
    assert!(used(dir, "--user 1000") > 256);
    quota(dir, "set --group 2000 --limit 0").ok();

    // A removal frees the space with a delay, when the kernel evicts the inode.
    as_user(dir, "rm own/l").ok();
    until("the space is there again", Duration::from_secs(60), || {
        as_user(dir, "head -c 800K /dev/zero > own/again").status == 0
    });
    as_user(dir, "rm -r own").ok();
    until("all of it is there again", Duration::from_secs(60), || used(dir, "--user 1000") == 0);
    finish(&volume, mount);
}

#[test]
fn reaching_a_warning_level_or_a_limit_is_logged_once() {
    needs();
    let _watchdog = Watchdog::minutes("reaching_a_warning_level_or_a_limit_is_logged_once", 10);
    for (mode, lines) in [("on", 1), ("quiet", 0)] {
        let scratch = Scratch::new("quota-log");
        let (volume, mount) = new_mount(&scratch, &format!("quota={mode}"));
        let dir = mount.dir();
        quota(dir, "set --user 1000 --limit 1M --warn 512K").ok();
        as_user(dir, "head -c 500K /dev/zero > a").ok();
        assert!(!mount.log().replace("--user 1000", "").contains("user 1000"), "{}", mount.log());
        as_user(dir, "for i in 1 2 3; do head -c 20K /dev/zero > $i; done").ok();
        for _ in 0..3 {
            assert_refused(&as_user(dir, "head -c 1M /dev/zero >> a"));
        }
        // The daemon logs before it replies, but the log passes through a pipe.
        let count = |what: &str| mount.log().lines().filter(|line| line.contains(what)).count();
        until("the log has come", Duration::from_secs(30), || {
            count("quota warning: user 1000") >= lines && count("quota exceeded: user 1000") >= lines
        });
        assert_eq!([count("quota warning"), count("quota exceeded")], [lines; 2], "{}", mount.log());
        finish(&volume, mount);
    }
}

#[test]
fn users_see_only_their_own_quotas_and_only_root_sets_limits() {
    needs();
    let _watchdog = Watchdog::minutes("users_see_only_their_own_quotas_and_only_root_sets_limits", 10);
    let scratch = Scratch::new("quota-users");
    let (volume, mount) = new_mount(&scratch, "quota=account");
    let dir = mount.dir();
    // A copy that any user can execute.
    let lunfs = dir.join("lunfs");
    std::fs::copy(need::lunfs(), &lunfs).unwrap();
    quota(dir, "set --user 1000 --limit 4K").ok();
    as_user(dir, "head -c 30000 /dev/zero > a").ok();
    let own = as_user(dir, "./lunfs quota . get --user 1000 --json").ok().stdout;
    let own: Value = serde_json::from_str(&own).unwrap();
    assert_eq!([&own["used_blocks"], &own["limit_blocks"]], [9, 1], "counted, and not refused");
    as_user(dir, "./lunfs quota . get --group 1000; ./lunfs quota . get --group 2000").ok();
    let report = as_user(dir, "./lunfs quota . report --json").ok().stdout;
    let report: Value = serde_json::from_str(&report).unwrap();
    let ids: Vec<_> = report["quotas"].as_array().unwrap().iter().map(|quota| quota["id"].as_u64().unwrap()).collect();
    assert_eq!(ids, [1000, 1000, 2000]);
    for refused in ["get --user 0", "get --group 0", "get --user 1001", "set --user 1000 --limit 1G", "sync"] {
        let outcome = as_user(dir, &format!("./lunfs quota . {refused}")).status_is(&[1]);
        assert!(outcome.stderr.contains("only root"), "{}", outcome.stderr);
    }
    // Root gets the complete report.
    let report: Value = serde_json::from_str(&quota(dir, "report --json").ok().stdout).unwrap();
    let all: Vec<_> = report["quotas"].as_array().unwrap().iter().map(|quota| quota["used_blocks"].as_u64()).collect();
    assert!(all.len() == 4 && all.iter().all(Option::is_some), "{report}");
    assert_eq!((report["output_version"].as_u64(), report["block_size"].as_u64()), (Some(1), Some(BLOCK)));
    let users = quota(dir, "report --user").ok().stdout;
    assert!(users.contains("36 KiB") && !users.contains("group"), "{users}");
    // The image names the volume too, while it is mounted.
    assert_eq!(used(volume.image(), "--user 1000"), 9);
    let outcome = quota(volume.image(), "check").status_is(&[1]);
    assert!(outcome.stderr.contains("unmount it first"), "{}", outcome.stderr);
    std::fs::remove_file(lunfs).unwrap();
    finish(&volume, mount);
}

#[test]
fn a_killed_daemon_loses_nothing_and_counts_nothing_twice() {
    needs();
    let _watchdog = Watchdog::minutes("a_killed_daemon_loses_nothing", 20);
    let scratch = Scratch::new("quota-kill");
    let (volume, mut mount) = new_mount(&scratch, "quota=on,quota_quantum=1,commit=1");
    let work = "for i in $(seq 40); do mkdir -p d$i; head -c ${i}000 /dev/zero > d$i/f; setfattr -n user.a -v $i d$i/f;
        chgrp 2000 d$((i / 2 + 1)) || true; rm -rf d$((i / 3)); sync d$i/f; done";
    for _ in 0..need::amounts(2, 5, 30) {
        as_user(mount.dir(), work).status_is(&[0, 1]);
        mount.kill();
        mount = Mount::foreground(&volume, &scratch.path("mnt"), "single,quota=on,quota_quantum=1");
    }
    finish(&volume, mount);
}

#[test]
fn check_finds_and_repairs_usage_from_a_mount_without_quotas() {
    needs();
    let _watchdog = Watchdog::minutes("check_finds_and_repairs_usage_from_a_mount_without_quotas", 10);
    let scratch = Scratch::new("quota-check");
    let (volume, mount) = new_mount(&scratch, "noquota");
    as_user(mount.dir(), "head -c 30000 /dev/zero > a").ok();
    // Quotas can be read although they are off.
    assert_eq!((used(mount.dir(), "--user 1000"), get(mount.dir(), "--user 1000")["mode"].as_str()), (0, Some("off")));
    mount.umount();
    let outcome = quota(volume.image(), "check --json").status_is(&[1]);
    let found: Value = serde_json::from_str(&outcome.stdout).unwrap();
    assert_eq!(found["differing"], 2, "{found}");
    assert_eq!(found["differences"][0]["found_blocks"], 9, "{found}");
    quota(volume.image(), "check --repair").ok();
    assert_counted(&volume);
    assert_eq!(used(volume.image(), "--group 1000"), 9);
    quota(volume.image(), "set --user 1000 --limit 100M").ok();
    quota(volume.image(), "check --repair").ok();
    assert_eq!(get(volume.image(), "--user 1000")["limit_blocks"], 25600);

    // Limits can be set on the device, without a mount.
    quota(volume.image(), "set --user 1000 --limit 10000 --warn 5000").ok();
    assert_eq!(get(volume.image(), "--user 1000")["limit_blocks"], 3, "whole blocks, rounded up");
    let mount = Mount::new(&volume, &scratch.path("mnt"), "single,quota");
    assert_refused(&as_user(mount.dir(), "echo b > b"));
    finish(&volume, mount);

    // `check` refuses a volume with a dirty journal.
    quota(volume.image(), "set --user 1000 --limit none").ok();
    let mount = Mount::foreground(&volume, &scratch.path("mnt"), "single,quota=account");
    as_user(mount.dir(), "echo b > b; sync b").ok();
    mount.kill();
    detach(&scratch.path("mnt"));
    let outcome = quota(volume.image(), "check").status_is(&[1]);
    assert!(outcome.stderr.contains("replayed"), "{}", outcome.stderr);
    assert_eq!(used(volume.image(), "--user 1000"), 10);
    // `get` has replayed the journal, but only a writing command such as `sync` moves the changes into the quota file.
    quota(volume.image(), "sync").ok();
    assert_counted(&volume);
}

#[test]
fn gfs2_edit_shows_the_same_limits_and_usage() {
    needs();
    let _watchdog = Watchdog::minutes("gfs2_edit_shows_the_same_limits_and_usage", 10);
    let scratch = Scratch::new("quota-gfs2-edit");
    let (volume, mount) = new_mount(&scratch, "quota=on");
    quota(mount.dir(), "set --user 5 --limit 400K --warn 200K").ok();
    quota(mount.dir(), "set --group 6 --limit 800K").ok();
    bash("head -c 40000 /dev/zero > \"$1\"/a; chown 5:6 \"$1\"/a", [mount.dir()]).ok();
    quota(mount.dir(), "sync").ok();
    finish(&volume, mount);
    let shown = run("gfs2_edit", ["-p".as_ref(), "quota".as_ref(), volume.image().as_os_str()]).ok().stdout;
    let entries = shown.split_once("quota entries found: 14").unwrap_or_else(|| panic!("{shown}")).1;
    let numbers: Vec<u64> = entries
        .lines()
        .filter(|line| line.trim_start().starts_with("qu_"))
        .map(|line| line.split_whitespace().nth(1).unwrap().parse().unwrap())
        .collect();
    let mut wanted = vec![[0, 0, 0]; 14];
    (wanted[0], wanted[1]) = ([0, 0, 1], [0, 0, 1]);
    (wanted[10], wanted[13]) = ([100, 50, 11], [200, 0, 11]);
    assert_eq!(numbers, wanted.concat(), "{shown}");
}

#[test]
fn invalid_quota_commands_name_the_error() {
    needs();
    let _watchdog = Watchdog::minutes("invalid_quota_commands_name_the_error", 10);
    let scratch = Scratch::new("quota-wrong");
    let volume = Volume::make(scratch.path("volume.img"), "200M", &["-j", "1", "-J", "8M"]);
    for (args, status, words) in [
        ("", 2, "Usage"),
        ("set --user 5", 2, "required"),
        ("set --limit 5M", 2, "required"),
        ("set --user 5 --group 6 --limit 5M", 2, "cannot be used"),
        ("set --user 5 --limit much", 2, "invalid size"),
        ("set --user nobody-of-that-name --limit 5M", 1, "no user 'nobody-of-that-name'"),
        ("get", 2, "required"),
        ("get --group 4294967296", 1, "no group '4294967296'"),
        ("report --user --group", 2, "cannot be used"),
    ] {
        let outcome =
            bash(&format!("\"$1\" quota \"$2\" {args}"), [&binary_named("lunfs"), volume.image()]).status_is(&[status]);
        assert!(outcome.text().contains(words), "{args}: {}", outcome.text());
    }
    for (spec, words) in [("/proc", "not on a mounted lunfs volume"), ("/nowhere/at.all", "no such"), ("/dev/null", "")]
    {
        let outcome = quota(Path::new(spec), "report").status_is(&[1]);
        assert!(outcome.stderr.contains(words) && outcome.stderr.lines().count() == 1, "{spec}: {}", outcome.stderr);
    }
    volume.assert_clean();
}

/// Nodes learn each other's usage from the quota file. A node syncs its changes long before it alone could use up the
/// remaining quota.
#[test]
fn a_limit_counts_on_all_nodes_together() {
    const LIMIT_BLOCKS: u64 = 2048;
    needs();
    let _watchdog = Watchdog::minutes("a_limit_counts_on_all_nodes_together", 10);
    if kind() != Kind::Lunfs {
        println!("only lunfs has several nodes");
        return;
    }
    let scratch = Scratch::new("quota-nodes");
    let volume = Volume::make(scratch.path("volume.img"), "300M", &["-j", "3", "-J", "8M"]);
    let mount = |node: usize| {
        Mount::foreground(&volume, &scratch.path(&format!("node{node}")), &format!("node=node{node},quota=on"))
    };
    let mut nodes: Vec<Mount> = (0..3).map(mount).collect();
    std::fs::set_permissions(nodes[0].dir(), PermissionsExt::from_mode(0o777)).unwrap();
    quota(nodes[0].dir(), "set --user 1000 --limit 8M").ok();
    let synced_usage = |nodes: &[Mount]| {
        nodes.iter().for_each(|node| _ = quota(node.dir(), "sync").ok());
        used(nodes[1].dir(), "--user 1000")
    };
    std::thread::scope(|scope| {
        for (number, node) in nodes.iter().enumerate() {
            let fill =
                format!("mkdir {number}; n=0; while head -c 20000 /dev/zero > {number}/$n; do n=$((n + 1)); done");
            scope.spawn(move || assert_refused(&as_user(node.dir(), &format!("{fill}; false"))));
        }
    });
    let full = synced_usage(&nodes);
    assert!((LIMIT_BLOCKS - 100..LIMIT_BLOCKS * 9 / 8).contains(&full), "{full} of {LIMIT_BLOCKS} blocks");

    // The quota changes of a dead node are not lost.
    as_user(nodes[2].dir(), "rm 0/1* 1/1*").ok();
    bash("sync \"$1/0\" \"$1/1\"", [nodes[2].dir()]).ok();
    nodes.remove(2).kill();
    until("it is recovered", Duration::from_secs(60), || {
        let status = run(binary_named("lunfs"), ["status".as_ref(), nodes[0].dir().as_os_str()]).ok().stdout;
        status.contains("node2 failed and is offline")
    });
    detach(&scratch.path("node2"));
    until("the space is there again", Duration::from_secs(60), || synced_usage(&nodes) < full - 40);
    nodes.push(mount(2));
    as_user(nodes[0].dir(), "rm -r 0 1 2").ok();
    // A negative dentry pins its removed parent directory until the kernel looks that directory up again.
    for (node, name) in nodes.iter().flat_map(|node| ["0", "1", "2"].map(|name| (node, name))) {
        assert!(!node.path(name).exists());
    }
    until("all of it is there again", Duration::from_secs(60), || synced_usage(&nodes) == 0);
    nodes.into_iter().for_each(Mount::umount);
    assert_counted(&volume);
}

#[test]
fn a_limit_that_cannot_work_as_meant_is_set_with_a_warning() {
    needs();
    let _watchdog = Watchdog::minutes("a_limit_that_cannot_work_as_meant_is_set_with_a_warning", 5);
    let scratch = Scratch::new("quota-warnings");
    let volume = Volume::make(scratch.path("volume.img"), "200M", &["-j", "1", "-J", "8M"]);
    let set = |spec: &Path, levels: &str| quota(spec, &format!("set --user 5 {levels}")).ok().stderr;
    assert_eq!(set(volume.image(), "--limit 10GB --warn 1.5G"), "");
    let mount = Mount::foreground(&volume, &scratch.path("mnt"), "single");
    let warnings = set(mount.dir(), "--limit 10");
    assert!(["above the limit", "in bytes"].iter().all(|part| warnings.contains(part)), "{warnings}");
    assert_eq!(get(mount.dir(), "--user 5")["mode"], "on");
    assert_eq!(set(mount.dir(), "--limit none"), "");
    mount.umount();
}

#[test]
fn the_first_mount_with_quotas_counts_the_files_that_were_written_without() {
    needs();
    let _watchdog = Watchdog::minutes("uncounted usage", 3);
    for first in ["quota=on", "quota=off"] {
        let scratch = Scratch::new("quota-later");
        let (volume, mount) = new_mount(&scratch, first);
        as_user(mount.dir(), "fallocate -l 40M file").ok();
        mount.umount();
        let mount = Mount::foreground(&volume, &scratch.path("mnt"), "quota=on");
        assert_eq!(quota(mount.dir(), "report").ok().stderr, "");
        assert!(used(mount.dir(), "--user 1000") > 10_240, "{first}");
        mount.umount();
    }
}
