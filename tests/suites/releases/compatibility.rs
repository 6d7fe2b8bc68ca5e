//! Tests compatibility with earlier releases: volumes that they wrote, mixed clusters, and an upgrade while mounted.
//! The tests named `unsupported_release_*` need a build of 0.4.0, and belong to the soak.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // A failed check panics.

use std::fs::File;
use std::io::{Seek, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use cluster::area::Area;
use lunfs_tests::command::{Outcome, bash, run, until};
use lunfs_tests::detached::{Detached, daemon_at};
use lunfs_tests::load::{Load, Rules, check_recovered, create_skeleton, read_found};
use lunfs_tests::mount::{Mount, expect_evictions};
use lunfs_tests::ops::every_operation;
use lunfs_tests::released::{self, fixture, unpack};
use lunfs_tests::rng::seed;
use lunfs_tests::scratch::Scratch;
use lunfs_tests::site::{Mode, Site};
use lunfs_tests::volume::{Kind, Volume, binary_named, fsck_gfs2, kind};
use lunfs_tests::watchdog::{Watchdog, step};
use lunfs_tests::{direct, need, tree};
use node::linux::copies::{Relation, compare};
use rustix::fs::{FlockOperation, fcntl_lock, flock};
use serde_json::{Value, json};

/// A commit, and the version that it prints.
type Release = (&'static str, &'static str);

const NEWEST: Release = *released::ALL.last().unwrap();
/// The newest release that may not share a cluster with this one.
const UNSUPPORTED: Release = released::ALL[released::ALL.len() - 2];
const VERSION: &str = env!("CARGO_PKG_VERSION");

fn needs() {
    need::root_and_fuse();
    need::tools(&["fsck.gfs2", "zstd", "python3", "sha256sum"]);
    if kind() != Kind::Lunfs || Mode::usual() != Mode::Shared {
        need::skip("needs default mounts of lunfs");
    }
}

/// Both nodes show exactly the tree of the manifest, and the volume can be emptied and used again.
fn assert_opens_intact(commit: &str, name: &str, volume: &Volume, scratch: &Scratch, also: impl Fn(&Path)) {
    let manifest = unpack(commit, &format!("{name}.manifest"), scratch);
    let site = Site::new(Mode::Shared, volume, scratch);
    let mount = site.mount();
    for dir in [site.dir(), site.peer_dir().unwrap()] {
        let script = need::repository().join("tests/manifest");
        run("python3", [script.as_path(), "--check".as_ref(), &manifest, dir]).ok();
        also(dir);
    }
    site.umount(mount);
    volume.assert_consistent();

    let mount = site.mount();
    bash("cd \"$1\"; cp -a one copy; diff -r --no-dereference one/files copy/files; rm -r one two", [site.dir()]).ok();
    site.umount(mount);
    volume.assert_consistent();
}

#[test]
fn clean_volumes_of_all_releases_open_intact() {
    released::ALL.into_iter().for_each(assert_clean_volume_opens);
}

fn assert_clean_volume_opens((commit, _): Release) {
    needs();
    let _watchdog = Watchdog::minutes("clean released volume", 5);
    let scratch = Scratch::new(&format!("{commit}-clean"));
    let volume = Volume::existing(unpack(commit, "clean.img", &scratch));
    volume.assert_consistent();
    assert_opens_intact(commit, "clean", &volume, &scratch, |_| ());
}

#[test]
fn crashed_volumes_of_all_releases_keep_every_fsynced_file() {
    released::ALL.into_iter().for_each(assert_crashed_volume_recovers);
}

fn assert_crashed_volume_recovers((commit, _): Release) {
    needs();
    expect_evictions();
    let _watchdog = Watchdog::minutes("crashed released volume", 5);
    let scratch = Scratch::new(&format!("{commit}-crashed"));
    let volume = Volume::existing(unpack(commit, "crashed.img", &scratch));
    let fsck = fsck_gfs2(volume.image()).text();
    assert_eq!(fsck.matches("is dirty").count(), 2, "expected two dirty journals:\n{fsck}");
    // The nodes ran on another machine, so only the operator can confirm that they are dead.
    bash("\"$1\" evict \"$2\" one two --confirm-dead", [&binary_named("lunfs"), volume.image()]).ok();
    assert_opens_intact(commit, "crashed", &volume, &scratch, |dir| {
        bash("cd \"$1\"; sha256sum --check --quiet --strict \"$2\"", [dir, &fixture(commit, "crashed.ack")]).ok();
    });
}

#[test]
fn quotas_keys_roster_faults_and_services_of_0_2_0_survive_clean_or_crashed() {
    const COMMIT: &str = "d7090fa5";
    needs();
    expect_evictions();
    let _watchdog = Watchdog::minutes("the stored state of 0.2.0", 5);
    for name in ["state-clean", "state-crashed"] {
        let scratch = Scratch::new(name);
        let volume = Volume::existing(unpack(COMMIT, &format!("{name}.img"), &scratch));
        if name == "state-crashed" {
            bash(r#""$1" evict "$2" one --confirm-dead"#, [need::lunfs(), volume.image()]).ok();
        }
        let mount = Mount::foreground(&volume, &scratch.path("mnt"), "node=new,services");
        let lunfs = |words: &str| bash(&format!(r#"cd "$2"; "$1" {words}"#), [need::lunfs(), scratch.dir()]).stdout;
        let show = |words: &str| serde_json::from_str::<Value>(&lunfs(&format!("{words} --json"))).unwrap();
        let has_started = || std::fs::read(mount.path("started")).is_ok_and(|text| text == b"stored\n");
        until("the services run", Duration::from_secs(60), has_started);
        assert_eq!(lunfs("service export mnt"), std::fs::read_to_string(fixture(COMMIT, "services.toml")).unwrap());

        let (limited, key) = (show("quota mnt get --dir limited"), show("key show mnt"));
        assert_eq!([&limited["used_blocks"], &limited["limit_blocks"]], [258, 512]);
        let excess = std::fs::write(mount.path("limited/more"), vec![1; 2 << 20]);
        assert_eq!(excess.unwrap_err().kind(), std::io::ErrorKind::QuotaExceeded);
        assert_eq!(json!([key["rotations"], key["complete"], key["original_key"]]), json!([1, true, false]));

        let status = &show("status mnt")["volumes"][mount.dir().to_str().unwrap()];
        let roster =
            [0, 1].map(|node| ["name", "cause", "standby", "version"].map(|key| &status["offline"][node][key]));
        assert_eq!(json!(roster), json!([["failed", "failed", true, "0.2.0"], ["lossy", "unmounted", false, "0.2.0"]]));
        assert_eq!(status["faults"]["reports"][0]["loss"]["files"][0]["path"], "/lost");
        mount.umount();
        volume.assert_consistent();
    }
}

/// Only the lists of earlier slot owners show that the clean image lacks the last mounts of the crashed one.
#[test]
fn heartbeats_of_0_3_0_tell_diverged_copies_apart() {
    need::tools(&["zstd"]);
    let scratch = Scratch::new("stored-marks");
    let [clean, crashed] = ["state-clean.img", "state-crashed.img"].map(|name| unpack("56920390", name, &scratch));
    let device = block::open(&clean, block::OpenOptions { read_only: true, io_uring: false }).unwrap();
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let area = Area::open(device, &[]).await.unwrap();
        assert_eq!(compare(&area, &clean).await, Some(Relation::Equal));
        assert_eq!(compare(&area, &crashed).await, Some(Relation::Diverged));
    });
}

#[test]
fn a_reboot_confirmation_of_0_3_0_fences_its_node_and_listed_orphans_are_freed() {
    needs();
    expect_evictions();
    let _watchdog = Watchdog::minutes("the stored state of 0.3.0", 5);
    let scratch = Scratch::new("stored-proof");
    let [clean, crashed] = ["state-clean", "state-crashed"].map(|name| {
        let volume = Volume::existing(unpack("56920390", &format!("{name}.img"), &scratch));
        if name == "state-crashed" {
            // The node "one" needs no confirmation.
            bash(r#""$1" evict "$2" two --confirm-dead"#, [need::lunfs(), volume.image()]).ok();
        }
        let mount = || Mount::foreground(&volume, &scratch.path("mnt"), "node=new");
        mount().umount();
        volume.assert_consistent();
        let mount = mount();
        let free_blocks = rustix::fs::statvfs(mount.dir()).unwrap().f_bfree;
        mount.umount();
        free_blocks
    });
    assert_eq!(crashed, clean, "the orphans still occupy blocks");
}

#[test]
fn the_scrub_record_of_0_4_0_survives_and_its_receipts_hide_no_later_change() {
    needs();
    expect_evictions();
    let _watchdog = Watchdog::minutes("the stored state of 0.4.0", 5);
    for (name, stored) in [("state-clean", 100), ("state-crashed", 200)] {
        let scratch = Scratch::new(name);
        let volume = Volume::existing(unpack("823cf860", &format!("{name}.img"), &scratch));
        if name == "state-crashed" {
            bash(r#""$1" evict "$2" one two --confirm-dead"#, [need::lunfs(), volume.image()]).ok();
        }
        let nodes = ["one", "two"].map(|node| Mount::foreground(&volume, &scratch.path(node), &format!("node={node}")));
        let status = bash(r#""$1" status --json "$2""#, [need::lunfs(), nodes[0].dir()]).stdout;
        let status: Value = serde_json::from_str(&status).unwrap();
        let scrub = &status["volumes"][nodes[0].dir().to_str().unwrap()]["last_scrub"];
        assert_eq!(json!([scrub["node"], scrub["bad_blocks"]]), json!(["two", 0]));

        // Nodes that take turns with one small change each begin to ship.
        for number in stored + 1..=300 {
            let mut file = File::options().append(true).open(nodes[number % 2].path("numbers")).unwrap();
            file.write_all(format!("{number}\n").as_bytes()).unwrap();
        }
        let expected = String::from_iter((1..=300).map(|number| format!("{number}\n")));
        assert_eq!(std::fs::read_to_string(nodes[0].path("numbers")).unwrap(), expected);
        nodes.into_iter().for_each(Mount::umount);
        volume.assert_consistent();
    }
}

#[test]
fn an_unmanaged_service_of_0_5_0_starts_only_when_it_is_managed_again() {
    needs();
    expect_evictions();
    let _watchdog = Watchdog::minutes("the stored state of 0.5.0", 5);
    for name in ["state-clean", "state-crashed"] {
        let scratch = Scratch::new(name);
        let volume = Volume::existing(unpack("0fd96f33", &format!("{name}.img"), &scratch));
        if name == "state-crashed" {
            bash(r#""$1" evict "$2" one --confirm-dead"#, [need::lunfs(), volume.image()]).ok();
        }
        let mount = Mount::foreground(&volume, &scratch.path("mnt"), "node=new,services");
        let service = |words: &str| bash(&format!(r#"cd "$2"; "$1" service {words}"#), [need::lunfs(), scratch.dir()]);
        let await_states = |expected: [[&str; 2]; 3]| {
            until(&format!("the services are {expected:?}"), Duration::from_secs(60), || {
                let list = service("list mnt").stdout.split_whitespace().collect::<Vec<_>>().join(" ");
                expected.iter().all(|[name, state]| format!(" {list}").contains(&format!(" {name} state {state} ")))
            });
        };
        await_states([["managed", "running"], ["unmanaged", "stopped"], ["disabled", "disabled"]]);
        service("manage mnt unmanaged").ok();
        await_states([["managed", "running"], ["unmanaged", "running"], ["disabled", "disabled"]]);
        mount.umount();
        volume.assert_consistent();
    }
}

/// Files and directories created on `writer` are the same on `reader`, also where `reader` has cached older contents.
fn assert_files_are_coherent(writer: &Path, reader: &Path, name: &str) {
    std::fs::create_dir(writer.join(name)).unwrap();
    every_operation(&writer.join(name));
    tree::assert_same("on the two nodes", &tree::read(&writer.join(name)), &tree::read(&reader.join(name)));
    std::fs::remove_dir_all(reader.join(name)).unwrap();
    assert!(!writer.join(name).exists());
    for length in [10, 100_000, 5000, 0, 300] {
        let content = lunfs_tests::data::bytes(length as u64, 0, length);
        std::fs::write(writer.join("rewritten"), &content).unwrap();
        assert!(std::fs::read(reader.join("rewritten")).unwrap() == content, "stale data at length {length}");
    }
}

/// flock(2) and fcntl(2) locks of `holder` exclude `other` until they are released.
fn assert_locks_exclude(holder: &Path, other: &Path) {
    type Lock = fn(&File, FlockOperation) -> rustix::io::Result<()>;
    let open = |dir: &Path| File::options().append(true).create(true).open(dir.join("locked")).unwrap();
    for lock in [(|file, how| flock(file, how)) as Lock, |file, how| fcntl_lock(file, how)] {
        let (held, contender) = (open(holder), open(other));
        lock(&held, FlockOperation::LockExclusive).unwrap();
        assert_eq!(lock(&contender, FlockOperation::NonBlockingLockExclusive), Err(rustix::io::Errno::AGAIN));
        lock(&held, FlockOperation::Unlock).unwrap();
        lock(&contender, FlockOperation::LockExclusive).unwrap();
        lock(&contender, FlockOperation::Unlock).unwrap();
    }
}

/// Both nodes append to one file concurrently, and no line is lost.
fn assert_appends_interleave(dirs: [&Path; 2]) {
    const LINES: usize = 200;
    std::thread::scope(|scope| {
        for (node, dir) in dirs.into_iter().enumerate() {
            scope.spawn(move || {
                let mut log = File::options().append(true).create(true).open(dir.join("log")).unwrap();
                (0..LINES).for_each(|line| log.write_all(format!("{node} {line}\n").as_bytes()).unwrap());
            });
        }
    });
    for dir in dirs {
        let log = std::fs::read_to_string(dir.join("log")).unwrap();
        for node in ["0 ", "1 "] {
            let lines = log.lines().filter_map(|line| line.strip_prefix(node)?.parse::<usize>().ok());
            assert!(lines.eq(0..LINES), "lines of node {node}are lost or out of order:\n{log}");
        }
    }
}

/// Kills `victim` under load. `survivor` replays its journal, finds all fsynced data, and gets its file lock.
fn assert_recovers(victim: Mount, survivor: &Path, name: &str) {
    let dir = victim.path(name);
    std::fs::create_dir(&dir).unwrap();
    let held = File::create(victim.path("held")).unwrap();
    flock(&held, FlockOperation::LockExclusive).unwrap();
    let seed = seed();
    println!("{name}: repeat with LUNFS_SEED={seed}");
    let histories = create_skeleton(&dir, 2);
    let load = Load::start(histories, seed, &dir, u64::MAX);
    load.wait_for(200);
    load.expect_crash();
    victim.kill();
    assert!(load.counts().1 > 0, "the load never called fsync");
    let mut histories = load.join();
    check_recovered(&mut histories, &read_found(&survivor.join(name)), Rules { unsynced_may_be_zero: false });
    let contender = File::open(survivor.join("held")).unwrap();
    until("the lock of the dead node is released", Duration::from_secs(60), || {
        flock(&contender, FlockOperation::NonBlockingLockExclusive).is_ok()
    });
}

/// Each version is killed twice.
#[test]
fn previous_release_and_current_code_form_one_cluster() {
    let (commit, old_version) = NEWEST;
    needs();
    Mode::Shared.need_writable_mappings();
    let _watchdog = Watchdog::minutes("mixed cluster", 15);
    let old = released::program(commit);
    let programs = [("old", &*old), ("new", need::lunfs())];
    // Each version formats a volume once. The old one mounts first, because it refuses the in-use mark.
    for order in [programs, [programs[1], programs[0]]] {
        let _step = step(&format!("formatted by the {} version", order[0].0));
        let scratch = Scratch::new("mixed-cluster");
        let volume = Volume::existing(scratch.path("volume.img"));
        bash("\"$1\" mkfs -q -j 3 -J 16M \"$2\" 512M", [order[0].1, volume.image()]).ok();
        let mount = |(name, program): (&str, &Path)| {
            Mount::foreground_of(program, &volume, &scratch.path(name), &format!("node={name}"))
        };
        let [old_node, new_node] = programs.map(mount);
        let [first, second] = if order[0].0 == "old" { [old_node, new_node] } else { [new_node, old_node] };
        await_versions(&scratch.path("new"), &[("old", old_version), ("new", VERSION)]);
        for (one, other) in [(&first, &second), (&second, &first)] {
            assert_files_are_coherent(one.dir(), other.dir(), "operations");
            assert_locks_exclude(one.dir(), other.dir());
        }
        assert_appends_interleave([first.dir(), second.dir()]);
        direct::assert_writers_are_coherent([first.dir(), second.dir()], 110);

        assert_recovers(first, second.dir(), "first-killed");
        let first = mount(order[0]);
        assert_recovers(second, first.dir(), "second-killed");
        let second = mount(order[1]);
        let [on_first, on_second] = [first.dir(), second.dir()].map(tree::read_after_crash);
        tree::assert_same("after both recoveries", &on_first, &on_second);
        first.umount();
        second.umount();
        volume.assert_consistent();
    }
}

/// Waits until `lunfs status` succeeds and lists each node with its version.
fn await_versions(dir: &Path, nodes: &[(&str, &str)]) {
    until(&format!("status lists {nodes:?}"), Duration::from_secs(60), || {
        let Outcome { status, stdout, .. } = run(need::lunfs(), ["status".as_ref(), dir]);
        let has = |line: &str, word| line.split_whitespace().any(|found| found == word);
        status == 0
            && nodes.iter().all(|(name, version)| stdout.lines().any(|line| has(line, *name) && has(line, *version)))
    });
}

#[test]
fn rolling_restart_from_the_previous_release_keeps_data_open_files_and_locks() {
    const NAMES: [&str; 3] = ["one", "two", "three"];
    let (commit, old_version) = NEWEST;
    needs();
    let old = released::program(commit);
    let _watchdog = Watchdog::minutes("rolling restart", 10);
    let scratch = Scratch::new("rolling-restart");
    let volume = Volume::existing(scratch.path("volume.img"));
    bash("\"$1\" mkfs -q -j 3 -J 16M \"$2\" 512M", [&old, volume.image()]).ok();
    let nodes = NAMES
        .map(|name| Detached::mount_of(&old, volume.image(), scratch.path(name), &format!("node={name},services")));
    let add = r#""$1" service add "$2" app -- \
        sh -c 'exec 9>"$0/lock"; flock -n 9 || touch "$0/twice"; exec sleep 600' "$3""#;
    bash(add, [&old, nodes[0].dir(), scratch.dir()]).ok();
    let mut versions = NAMES.map(|name| (name, old_version));
    let [previous, current] = [(&*old, old_version), (need::lunfs(), VERSION)];
    // The second node falls back to the previous release once.
    for (index, (program, version)) in [(0, current), (1, current), (1, previous), (1, current), (2, current)] {
        let _step = step(&format!("restarting {} with {version}", NAMES[index]));
        let (node, peer) = (&nodes[index], &nodes[(index + 1) % nodes.len()]);
        let restart = || drop(run(program, ["restart".as_ref(), node.dir()]).ok());
        keeping_locks_and_an_orphan(node, peer, || under_appends(&nodes, restart));
        assert_eq!(program_of(node), program.canonicalize().unwrap());
        versions[index].1 = version;
        await_versions(node.dir(), &versions);
        until("the service runs", Duration::from_secs(60), || {
            run(need::lunfs(), ["service".as_ref(), "list".as_ref(), node.dir()]).stdout.contains("running")
        });
    }
    assert!(scratch.path("lock").exists() && !scratch.path("twice").exists());
    nodes.into_iter().for_each(Detached::umount);
    volume.assert_consistent();
}

fn program_of(node: &Detached) -> PathBuf {
    std::fs::canonicalize(format!("/proc/{}/exe", daemon_at(node.dir()))).unwrap()
}

/// A volume that the unsupported release has formatted, and the programs of that release and the previous one.
fn beside_unsupported_release(name: &'static str) -> (Watchdog, Scratch, Volume, [PathBuf; 2]) {
    needs();
    let programs = [UNSUPPORTED, NEWEST].map(|(commit, _)| released::program(commit));
    let scratch = Scratch::new(name);
    let volume = Volume::existing(scratch.path("volume.img"));
    bash(r#""$1" mkfs -q -j 4 -J 8M "$2" 256M"#, [&programs[0], volume.image()]).ok();
    (Watchdog::minutes(name, 5), scratch, volume, programs)
}

/// The message of a mount that must fail.
fn refusal(program: &Path, volume: &Volume, scratch: &Scratch, options: &str) -> String {
    let script = format!(r#"mkdir -p "$3"; "$1" mount -o {options} "$2" "$3""#);
    let outcome = bash(&script, [program, volume.image(), &scratch.path("refused")]);
    assert_ne!(outcome.status, 0, "the mount has succeeded");
    outcome.text()
}

#[test]
fn unsupported_release_is_refused_beside_new_nodes_and_beside_a_mixed_cluster() {
    let (_watchdog, scratch, volume, [old, previous]) = beside_unsupported_release("old-joins");
    let new = Detached::mount(volume.image(), scratch.path("alone"), "node=new");
    let message = refusal(&old, &volume, &scratch, "node=old");
    assert!(message.contains("format 1899 is not supported"), "{message}");
    new.umount();

    // The node of the previous release proposes every admission that the new one leaves out.
    let previous = Detached::mount_of(&previous, volume.image(), scratch.path("previous"), "node=previous");
    let new = Detached::mount(volume.image(), scratch.path("new"), "node=new");
    refusal(&old, &volume, &scratch, "node=old");
    let events = run(need::lunfs(), ["events".as_ref(), new.dir()]).ok().stdout;
    assert!(events.contains("refused to admit old (lunfs 0.4.0)") && !events.contains("node old "), "{events}");
    assert_appends_interleave([previous.dir(), new.dir()]);
    [previous, new].into_iter().for_each(Detached::umount);
    volume.assert_consistent();
}

#[test]
fn unsupported_release_is_not_joined_by_a_mount_or_a_restart_but_is_recovered() {
    expect_evictions();
    let (_watchdog, scratch, volume, [old, previous]) = beside_unsupported_release("new-joins");
    let mount = |program: &Path, name: &str| {
        Detached::mount_of(program, volume.image(), scratch.path(name), &format!("node={name}"))
    };
    let crashing = Mount::foreground_of(&old, &volume, &scratch.path("one"), "node=one");
    let (two, peer) = (mount(&old, "two"), mount(&previous, "peer"));
    let message = refusal(need::lunfs(), &volume, &scratch, "node=new");
    let parts = ["one (lunfs 0.4.0)", "two (lunfs 0.4.0)", "needs 0.5.0 or later"];
    assert!(parts.iter().all(|part| message.contains(part)), "{message}");
    let message = refusal(need::lunfs(), &volume, &scratch, "single");
    assert!(message.contains("mounted on"), "{message}");

    for (node, program, other) in [(&peer, &previous, &two), (&two, &old, &peer)] {
        keeping_locks_and_an_orphan(node, other, || drop(node.restart().status_is(&[1])));
        assert_eq!(program_of(node), program.canonicalize().unwrap());
    }
    [two, peer].into_iter().for_each(Detached::umount);

    bash(r#"echo kept | dd of="$1" conv=fsync status=none"#, [crashing.path("synced")]).ok();
    crashing.kill();
    let new = mount(need::lunfs(), "new");
    assert_eq!(std::fs::read(new.path("synced")).unwrap(), b"kept\n");
    new.umount();
    volume.assert_consistent();
}

/// Across `action`, `node` keeps both kinds of file lock, and the unsynced data of a file that it has unlinked.
fn keeping_locks_and_an_orphan(node: &Detached, peer: &Detached, action: impl FnOnce()) {
    let (held, mut orphan) = (File::create(node.path("held")).unwrap(), File::create_new(node.path("orphan")).unwrap());
    flock(&held, FlockOperation::LockExclusive).unwrap();
    fcntl_lock(&held, FlockOperation::LockExclusive).unwrap();
    std::fs::remove_file(node.path("orphan")).unwrap();
    orphan.write_all(b"before ").unwrap();
    action();
    orphan.write_all(b"after").unwrap();
    orphan.rewind().unwrap();
    assert_eq!(std::io::read_to_string(orphan).unwrap(), "before after");
    let contender = File::create(peer.path("held")).unwrap();
    assert_eq!(flock(&contender, FlockOperation::NonBlockingLockExclusive), Err(rustix::io::Errno::AGAIN));
    assert_eq!(fcntl_lock(&contender, FlockOperation::NonBlockingLockExclusive), Err(rustix::io::Errno::AGAIN));
}

/// Each node appends to one file before, during and after `action`. No write fails, is lost or is repeated.
fn under_appends(nodes: &[Detached; 3], action: impl FnOnce() + Send) {
    File::create(nodes[0].path("log")).unwrap();
    let logs = nodes.each_ref().map(|node| File::options().append(true).open(node.path("log")).unwrap());
    let mut expected = String::new();
    let mut append = || {
        for mut log in &logs {
            let line = format!("{}\n", expected.len());
            log.write_all(line.as_bytes()).unwrap();
            expected += &line;
        }
    };
    append();
    std::thread::scope(|scope| {
        let action = scope.spawn(action);
        while !action.is_finished() {
            append();
        }
    });
    append();
    for node in nodes {
        assert_eq!(std::fs::read_to_string(node.path("log")).unwrap(), expected);
    }
}

#[test]
fn quotas_wait_for_the_upgrade_and_notice_writes_of_the_previous_release() {
    needs();
    let (_watchdog, scratch) = (Watchdog::minutes("quotas beside 0.5.0", 5), Scratch::new("release-quotas"));
    let script = r#"set -e; cd "$1"; new=$2 old=$3; mkdir a b
        trap '"$new" umount a || :; "$old" umount b || :' EXIT
        mount() { "$1" mount volume.img "$2" -o "node=$2,addr=127.0.0.1,dead_after=120"; }
        "$new" mkfs -q -j 2 -J 8M volume.img 256M
        mount "$old" b; mount "$new" a
        { ! "$new" set a quota=on; } 2>&1 | grep "node b runs an older release"
        "$old" umount b; "$new" set a quota=on; "$new" umount a
        mount "$old" b; fallocate -l 40M b/file; "$old" umount b
        mount "$new" a
        "$new" quota a report 2>&1 | grep "check --repair"
        "$new" quota a check --repair
        test -z "$("$new" quota a report 2>&1 >/dev/null)""#;
    bash(script, [scratch.dir(), need::lunfs(), &released::program(NEWEST.0)]).ok();
}
