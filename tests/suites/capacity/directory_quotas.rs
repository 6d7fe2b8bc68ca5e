//! Directory quotas on default mounts: several nodes, kills, fsck, and other implementations of GFS2.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // A failed check panics.

use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use lunfs_tests::command::{Outcome, bash, run, until};
use lunfs_tests::mount::{Mount, detach};
use lunfs_tests::need;
use lunfs_tests::quota::{get, quota, used};
use lunfs_tests::scratch::Scratch;
use lunfs_tests::volume::{Kind, Volume, binary_named, kind};
use lunfs_tests::watchdog::Watchdog;

const WAIT_MAX: Duration = Duration::from_secs(60);

struct Site {
    volume: Volume,
    scratch: Scratch,
    _watchdog: Watchdog,
}

impl Site {
    fn new(name: &'static str) -> Self {
        need::root_and_fuse();
        need::tools(&["fsck.gfs2"]);
        if kind() != Kind::Lunfs {
            need::skip("needs lunfs");
        }
        let scratch = Scratch::new(name);
        let volume = Volume::make(scratch.path("volume.img"), "300M", &["-j", "3", "-J", "8M"]);
        Self { volume, scratch, _watchdog: Watchdog::minutes(name, 8) }
    }

    fn mount(&self, node: &str) -> Mount {
        Mount::foreground(&self.volume, &self.scratch.path(node), &format!("node={node}"))
    }

    /// Runs `lunfs COMMAND IMAGE`.
    fn lunfs(&self, command: &str) -> Outcome {
        bash(&format!("\"$1\" {command} \"$2\""), [&binary_named("lunfs"), self.volume.image()])
    }

    fn assert_consistent(&self) {
        self.volume.assert_consistent();
        quota(self.volume.image(), "check --dir").ok();
    }
}

#[track_caller]
fn shell(dir: &Path, script: &str) -> Outcome {
    bash(&format!("cd \"$1\"; {script}"), [dir])
}

fn du(node: &Mount, dir: &str) -> u64 {
    shell(node.dir(), &format!("du -sB4096 {dir} | cut -f1")).ok().stdout.trim().parse().unwrap()
}

#[track_caller]
fn await_usage_of_du(nodes: &[Mount], dir: &str) {
    until("the usage equals du on all nodes", WAIT_MAX, || {
        let found: Vec<_> =
            nodes.iter().map(|node| (get(node.dir(), &format!("--dir {dir}")), du(node, dir))).collect();
        found.iter().all(|(quota, du)| quota["counted"] == true && quota["used_blocks"] == *du)
    });
}

#[track_caller]
fn assert_over_quota(outcome: &Outcome) {
    assert!(outcome.status != 0 && outcome.text().contains("Disk quota exceeded"), "{}", outcome.text());
}

#[test]
fn a_limit_applies_to_root_on_all_nodes_and_df_shows_it() {
    let site = Site::new("dir-quota-limit");
    let nodes = ["one", "two"].map(|name| site.mount(name));
    let [one, two] = [nodes[0].dir(), nodes[1].dir()];
    shell(two, "mkdir -p www/a/b; head -c 1M /dev/zero >www/a/old; ln www/a/old www/link; echo x >outside").ok();
    quota(one, "set --dir www --limit 4M").ok();
    assert_eq!(used(two, "--dir /www"), du(&nodes[1], "www"));
    assert_over_quota(&shell(two, "head -c 5M /dev/zero >>www/a/old"));
    await_usage_of_du(&nodes, "www");
    assert_over_quota(&shell(one, "touch www/new"));
    let df = |path: &str| shell(one, &format!("df -B1M --output=size,used,avail {path} | tail -1 | xargs")).ok().stdout;
    assert_eq!([df("www/a/b"), df("www/link")], ["4 4 0\n"; 2]);
    // The peer's allocations reach the statfs file with a delay, possibly between the two calls.
    until("df shows the whole volume outside the quota", WAIT_MAX, || df("outside") == df("."));

    quota(one, &format!("set --dir {}/www --limit 8M", one.display())).ok();
    assert_eq!(std::fs::rename(two.join("outside"), two.join("www/in")).unwrap_err().raw_os_error(), Some(libc::EXDEV));
    shell(two, "mv outside www/in; mv www site").ok();
    assert!(quota(one, "report").ok().stdout.contains(" /site\n"));
    assert!(quota(one, "set --dir site/a --limit 1M").status_is(&[1]).stderr.contains("cannot be nested"));
    quota(two, "set --dir site --limit none").ok();
    shell(one, "head -c 9M /dev/zero >site/a/b/large").ok();
    nodes.into_iter().for_each(Mount::umount);
    quota(site.volume.image(), "set --dir /site/a --limit 1G").ok();
    site.assert_consistent();
}

#[test]
fn usage_equals_du_after_concurrent_work_with_kills() {
    const WORK: &str = r#"set +e; cd top || exit; name() { echo "d$((RANDOM % 4))/f$((RANDOM % 8))"; }
        for _ in 1 2 3; do
            head -c $((RANDOM * 8)) /dev/zero >>$(name); mv $(name) $(name); ln $(name) $(name); rm -f $(name)
            truncate -s $RANDOM $(name); mkdir -p $(name).d/sub; rm -rf $(name).d; mv -T $(name).d $(name).d
        done; sync ."#;
    const NAMES: [&str; 3] = ["one", "two", "three"];
    let site = Site::new("dir-quota-kills");
    let mut nodes = Vec::from(NAMES.map(|name| site.mount(name)));
    shell(nodes[0].dir(), "mkdir -p top/d{0..3}").ok();
    for round in 0..need::amounts(1, 3, 30) {
        let done = AtomicU64::new(0);
        let await_work = |count| until("the nodes have worked", WAIT_MAX, || done.load(Ordering::SeqCst) >= count);
        std::thread::scope(|scope| {
            for dir in NAMES.map(|name| site.scratch.path(name)) {
                let done = &done;
                scope.spawn(move || {
                    for _ in 0..6 {
                        let _ = shell(&dir, WORK);
                        done.fetch_add(1, Ordering::SeqCst);
                    }
                });
            }
            await_work(3);
            // The first round counts a tree that is in use.
            quota(nodes[0].dir(), &format!("set --dir top --limit {}M", 100 + round)).ok();
            await_work(9);
            nodes.remove(0).kill();
        });
        detach(&site.scratch.path(NAMES[round % 3]));
        if round % 3 == 0 {
            await_usage_of_du(&nodes, "top");
        }
        nodes.push(site.mount(NAMES[round % 3]));
    }
    await_usage_of_du(&nodes, "top");
    assert!(du(&nodes[0], "top") > 20, "the work has left no files");
    nodes.into_iter().for_each(Mount::umount);
    site.assert_consistent();
}

#[test]
fn a_file_is_freed_although_its_remover_has_cached_a_former_name() {
    let site = Site::new("dir-quota-former-name");
    let nodes = ["one", "two"].map(|name| site.mount(name));
    shell(nodes[0].dir(), "mkdir top").ok();
    quota(nodes[0].dir(), "set --dir top --limit 1M").ok();
    // The dentries of a contended directory have no timeout, so nothing invalidates them.
    shell(nodes[1].dir(), "touch top/renamed top/linked; ln top/linked top/link").ok();
    shell(nodes[0].dir(), "stat top/renamed top/linked").ok();
    shell(nodes[1].dir(), "mv top/renamed top/new; rm top/linked").ok();
    shell(nodes[0].dir(), "rm top/new top/link").ok();
    await_usage_of_du(&nodes, "top");
    nodes.into_iter().for_each(Mount::umount);
}

#[test]
fn fsck_and_check_repair_the_counts() {
    let site = Site::new("dir-quota-fsck");
    let (node, image) = (site.mount("one"), site.volume.image());
    shell(node.dir(), "mkdir top; head -c 40K /dev/zero >top/file").ok();
    quota(node.dir(), "set --dir top --limit 1M").ok();
    let dinode_at = node.path("top/file").metadata().unwrap().ino() * 4096;
    node.umount();
    site.lunfs("fsck -fn").ok();
    // As another implementation would leave a new file: without a checksum and without a tag.
    let untag = || {
        let (disk, mut block) = (std::fs::File::options().read(true).write(true).open(image).unwrap(), [0; 4096]);
        disk.read_exact_at(&mut block, dinode_at).unwrap();
        block[8..16].fill(0);
        block[188..200].fill(0);
        disk.write_all_at(&block, dinode_at).unwrap();
    };
    let repairs: [&dyn Fn() -> Outcome; 3] =
        [&|| quota(image, "check --dir --repair").ok(), &|| site.lunfs("fsck -fy").status_is(&[1]), &|| {
            site.volume.repair()
        }];
    for repair in repairs {
        untag();
        assert!(quota(image, "check --dir").status_is(&[1]).stdout.contains("/top"));
        assert!(site.lunfs("fsck -fn").status_is(&[4]).text().contains("quota usage of directory"));
        let _ = repair();
        let nodes = [site.mount("one")];
        await_usage_of_du(&nodes, "top");
        nodes.into_iter().for_each(Mount::umount);
        site.assert_consistent();
    }
}

#[test]
fn quotas_are_recounted_after_kernel_gfs2_has_written() {
    let site = Site::new("dir-quota-kernel");
    if run("sh", ["-c", "modprobe gfs2; grep -qw gfs2 /proc/filesystems"]).status != 0 {
        need::skip("needs a kernel with GFS2; the group `guest` has one");
    }
    let node = site.mount("one");
    shell(node.dir(), "mkdir -p a/sub b gone; head -c 99K /dev/zero | tee a/sub/file a/leaves a/grows >enters").ok();
    for dir in ["a", "b", "gone"] {
        quota(node.dir(), &format!("set --dir {dir} --limit 2M")).ok();
    }
    node.umount();
    let in_kernel = |options: &str, script: &str| {
        let script =
            format!("mkdir -p \"$2\"; mount -t gfs2 -o {options} \"$1\" \"$2\"; (cd \"$2\"; {script}); umount \"$2\"");
        bash(&script, [site.volume.image(), &site.scratch.path("kernel")]).ok();
    };
    let assert_recounted = || {
        let nodes = [site.mount("one")];
        ["a", "b"].into_iter().for_each(|dir| await_usage_of_du(&nodes, dir));
        assert_over_quota(&shell(nodes[0].dir(), "head -c 2M /dev/zero >a/new/large"));
        shell(nodes[0].dir(), "rm a/new/large; head -c 3M /dev/zero >leaves").ok();
        assert!(!quota(nodes[0].dir(), "report --dir").ok().stdout.contains("gone"));
        nodes.into_iter().for_each(Mount::umount);
    };
    site.lunfs("release --to lock_nolock").ok();
    in_kernel("quota=on", "mkdir a/new; mv enters a/new; mv a/leaves .; mv a/sub b; rmdir gone; cat leaves >>a/grows");
    site.lunfs("adopt").ok();
    assert_recounted();
    // Without a release, only the journal shows that the kernel has written.
    in_kernel("lockproto=lock_nolock", "cp a/grows b/copy");
    assert_recounted();
    site.assert_consistent();
}

#[test]
fn commands_report_their_wait_for_a_frozen_volume_and_finish_after_the_thaw() {
    let site = Site::new("directory-quota-frozen");
    let node = site.mount("a");
    let script = r#"cd "$2/.."; mkdir a/www; "$1" freeze a
        "$1" quota a set --dir www --limit 1M 2>directory & pids=$!
        "$1" quota a/www set --user 5 --limit 1M 2>user & pids+=" $!"
        "$1" trim volume.img 2>trim & pids+=" $!"
        explained() { [ "$(cat directory user trim | grep -c 'still waiting.*lunfs thaw')" = 3 ]; }
        until explained || ((SECONDS > 60)); do sleep 0.1; done
        "$1" thaw a
        for pid in $pids; do wait $pid || exit; done
        explained"#;
    bash(script, [&binary_named("lunfs"), node.dir()]).ok();
    assert_eq!(get(node.dir(), "--dir www")["limit_blocks"], 256);
    node.umount();
}
