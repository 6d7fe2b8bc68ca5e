//! Faults stay visible on every node until they are repaired or cleared, and status commands do not wait without limit.

use std::process::{Command, Stdio};

use cluster::area::layout::{Layout, START_BYTES};
use lunfs_tests::cgroup::Cgroup;
use lunfs_tests::command::finish;
use lunfs_tests::detached::{Detached, daemon_at, wait_for_successor};
use lunfs_tests::nodes::Nodes;
use lunfs_tests::volume::binary_named;

use super::*;

fn json(args: &[&dyn AsRef<OsStr>]) -> Value {
    serde_json::from_str(&lunfs(args).stdout).unwrap()
}

/// The output of `lunfs status --check`, which must fail.
#[track_caller]
fn unhealthy(spec: &Path) -> String {
    lunfs(&[&"status", &"--check", &spec]).status_is(&[1]).stdout
}

#[track_caller]
fn await_event(spec: &Path, text: &str) {
    eventually(&format!("the event '{text}'"), || lunfs(&[&"events", &spec]).ok().stdout.contains(text));
}

fn zero_block(site: &Site, block: u64) {
    File::options().write(true).open(site.volume.image()).unwrap().write_all_at(&[0; 4096], block * 4096).unwrap();
}

fn preen(site: &Site) -> Outcome {
    run(binary_named("fsck.lunfs"), ["-p".as_ref(), site.volume.image().as_os_str()])
}

#[test]
fn a_cluster_area_that_is_overwritten_under_a_mount_shows_as_corruption() {
    let site = Site::new("faults-area");
    let (image, a) = (site.volume.image(), site.mount("a", "rw"));
    let layout = Layout::of_volume(fs::metadata(image).unwrap().len()).unwrap();
    [0, layout.header_b].into_iter().for_each(|header| zero_block(&site, (START_BYTES + header) / 4096));
    eventually("status shows it", || unhealthy(a.dir()).contains("the cluster area has been overwritten"));
    let advice = lunfs(&[&"doctor", &a.dir()]).status_is(&[1]).stdout;
    assert!(advice.contains("lunfs fsck") && !advice.contains("-o single"), "{advice}");
    a.umount();
    for command in ["doctor", "status"] {
        let advice = lunfs(&[&command, &image]).stdout;
        assert!(advice.contains("lunfs fsck") && !advice.contains("-o single"), "{advice}");
    }
    run(binary_named("fsck.lunfs"), ["-y".as_ref(), image.as_os_str()]).status_is(&[1]);
    site.mount("a", "rw").umount();
    site.volume.assert_clean();
}

#[test]
fn corruption_shows_on_every_node_until_it_is_repaired() {
    let (site, port) = (Site::new("faults-corrupt"), free_port());
    let (image, first) = (site.volume.image(), site.mount("first", "rw"));
    fs::create_dir(first.path("docs")).unwrap();
    let inode = rustix::fs::stat(first.path("docs")).unwrap().st_ino;
    first.umount();
    zero_block(&site, inode);

    let a = Detached::mount(image, site.scratch.path("a"), "node=a");
    let (b, old) = (site.mount("b", &format!("metrics=127.0.0.1:{port}")), daemon_at(a.dir()));
    assert_eq!(metric(port, "lunfs_corrupt", ""), Some(0.0));
    assert!(fs::read_dir(a.path("docs")).is_err());
    wait_for_successor(a.dir(), old);
    let names_it = |text: &str| text.contains("Node a detected corruption") && text.contains(&format!("block {inode}"));
    for dir in [a.dir(), b.dir()] {
        eventually("the node is back", || lunfs(&[&"status", &dir]).stdout.contains(": CORRUPT"));
        assert!(names_it(&unhealthy(dir)));
        assert!(names_it(&lunfs(&[&"doctor", &dir]).status_is(&[1]).stdout));
    }
    await_event(b.dir(), &format!("node a detected corruption: block {inode}"));
    await_health(port, 200, "corrupt");
    eventually("the metric is set", || metric(port, "lunfs_corrupt", "") == Some(1.0));
    assert!(lunfs(&[&"clear", &b.dir()]).ok().stdout.contains("Not cleared: the volume is corrupt"));
    assert!(names_it(&unhealthy(b.dir())));
    a.umount();
    b.umount();

    assert!(names_it(&unhealthy(image)));
    run(binary_named("fsck.lunfs"), ["-y".as_ref(), image.as_os_str()]).status_is(&[1]);
    let b = site.mount("b", "rw");
    lunfs(&[&"status", &"--check", &b.dir()]).ok();
    assert!(lunfs(&[&"clear", &b.dir()]).ok().stdout.contains("nothing"));
    b.umount();
}

#[test]
fn a_mount_that_fails_on_corruption_makes_preen_check_the_volume() {
    for options in ["node=a", "single"] {
        let site = Site::new("faults-mount");
        let (image, first) = (site.volume.image(), site.mount("a", "rw"));
        let root = rustix::fs::stat(first.dir()).unwrap().st_ino;
        first.umount();
        zero_block(&site, root);
        mount_lunfs(image, &site.scratch.path("a"), options).status_is(&[32]);
        assert!(unhealthy(image).contains(&format!("block {root}")));
        preen(&site).status_is(&[1, 4]);
    }
}

#[test]
fn status_and_df_answer_while_the_daemon_hangs() {
    let site = Site::new("faults-hung");
    let other = Volume::make(site.scratch.path("other.img"), "256M", &["-j", "1", "-J", "8"]);
    let (hung, healthy) = (site.mount("a", "rw"), Mount::foreground(&other, &site.scratch.path("well"), "rw"));
    signal(hung.pid().unwrap(), Signal::STOP);
    let ask = |command: &str| {
        let script = r#"timeout 60 "$1" "$2" "$3/" "$4""#;
        bash(script, [need::lunfs(), Path::new(command), hung.dir(), healthy.dir()]).status_is(&[1]).stdout
    };
    std::thread::scope(|scope| {
        let df = scope.spawn(|| ask("df"));
        let status = ask("status");
        assert!(status.contains("/a: UNKNOWN") && status.contains("/well: HEALTHY"), "{status}");
        let df = df.join().unwrap();
        assert!(df.contains("unknown") && df.contains("writable"), "{df}");
    });
    hung.kill();
    healthy.umount();
}

#[test]
fn df_and_generators_answer_while_a_failed_node_holds_the_root_directory() {
    let site = Site::new("faults-unfenced");
    let (a, far) = (site.mount("a", "rw"), site.mount_far("c", free_port()));
    fs::write(a.path("far"), "").unwrap();
    eventually("the far node has written", || site.scratch.path("written").exists());
    let namespace = format!("/proc/{}/ns", far.0.id());
    let script = r#"nsenter --mount="$1/mnt" --pid="$1/pid_for_children" touch "$2/c/new""#;
    bash(script, [Path::new(&namespace), site.scratch.dir()]).ok();
    drop(far);
    eventually("the node is unfenced", || lunfs(&[&"status", &a.dir()]).stdout.contains("BLOCKED"));

    let bounded = |script: &str| bash(&format!("timeout -s KILL 60 {script}"), [need::lunfs(), a.dir()]);
    let space = &serde_json::from_str::<Value>(&bounded(r#""$1" df --json "$2""#).ok().stdout).unwrap()["volumes"][0];
    assert!(space["stale"] == true && space["free"].as_u64() > Some(0), "{space}");
    bounded(r#"stat -f "$2""#).ok();
    let mut waiting = Command::new("stat").arg(a.dir()).stdout(Stdio::null()).spawn().unwrap();
    assert_generator_times_out(&site, a.dir());
    std::thread::scope(|scope| {
        scope.spawn(|| assert!(bounded(r#"df "$2""#).status_is(&[1]).stderr.contains("timed out")));
        assert!(bounded("df").status_is(&[0, 1]).stdout.contains(a.dir().to_str().unwrap()));
    });
    assert_eq!(waiting.try_wait().unwrap(), None, "any other program waits");
    lunfs(&[&"evict", &a.dir(), &"c", &"--confirm-dead"]).ok();
    assert!(waiting.wait().unwrap().success());
    assert_eq!(json(&[&"df", &"--json", &a.dir()])["volumes"][0]["stale"], false);
    a.umount();
}

/// Runs stat(1) as the fstab generator of systemd.
fn assert_generator_times_out(site: &Site, path: &Path) {
    let script = r#"install "$(type -P stat)" "$1"; timeout -s KILL 30 "$1" "$2""#;
    let outcome = bash(script, [&site.scratch.path("systemd-fstab-generator"), path]).status_is(&[1]);
    assert!(outcome.stderr.contains("timed out"), "{}", outcome.stderr);
}

#[test]
fn a_generator_does_not_wait_for_a_new_daemon() {
    let site = Site::new("faults-standby");
    let mount = Detached::mount(site.volume.image(), site.scratch.path("a"), "rw");
    let away = site.scratch.path("away.img");
    fs::rename(site.volume.image(), &away).unwrap();
    let old = mount.kill();
    eventually("an attempt has failed", || lunfs(&[&"status", &mount.dir()]).stdout.contains("last attempt failed"));
    assert_generator_times_out(&site, mount.dir());
    fs::rename(&away, site.volume.image()).unwrap();
    wait_for_successor(mount.dir(), old);
    mount.umount();
}

/// A file name and a process name that must stay text.
const ODD: &str = "<img src=x>\x1b[2J";
const SHOWN: &str = r"<img src=x>\u{1b}[2J";

/// Crashes the daemon under a process named [`ODD`] that writes to the file of that name, and does not exit after its
/// error.
fn lose_changes(site: &Site, node: &Detached, group: &Cgroup) -> Background {
    const SCRIPT: &str = r#"printf %s "$2" > /proc/$$/comm; exec 3>> "$1/$2"; sync "$1"; echo 1 >&3; echo ready
        while echo data >&3; do :; done; kill -STOP $$"#;
    let mut command = group.command("bash");
    command.args(["-c", SCRIPT, "bash"]).arg(node.dir()).arg(ODD);
    let writer = Background::start(&mut command, &site.scratch.path("writer"));
    eventually("the process writes", || site.read("writer").contains("ready"));
    node.crash();
    writer
}

#[test]
fn a_loss_shows_on_every_node_until_it_is_cleared() {
    need::tools(&["chromium"]);
    let (site, port) = (Site::new("faults-loss"), free_port());
    let token = site.scratch.path("token");
    fs::write(&token, TOKEN).unwrap();
    let b = site.mount("b", &format!("metrics=127.0.0.1:{port},metrics_token={}", token.display()));
    let a = Detached::mount(site.volume.image(), site.scratch.path("a"), "node=a,commit=600");
    let group = Cgroup::create();
    let writer = lose_changes(&site, &a, &group);
    let (file, process) = (format!("/{SHOWN}"), format!("{SHOWN} (PID {})", writer.0.id()));
    let names_both = |text: &str| text.contains(&file) && text.contains(&process) && !text.contains('\x1b');
    for spec in [a.dir(), b.dir()] {
        eventually("the loss is shown", || names_both(&lunfs(&[&"status", &spec]).stdout));
        assert!(unhealthy(spec).contains("DEGRADED, node a refuses changes"));
    }
    assert!(names_both(&lunfs(&[&"doctor", &b.dir()]).status_is(&[1]).stdout));
    await_event(b.dir(), "lost changes or locks of 1 file");
    await_health(port, 200, "degraded");
    eventually("the metric is set", || metric(port, "lunfs_refusing_changes", "node=\"a\"") == Some(1.0));

    let as_unprivileged = |command: &str| {
        let script = r#"cp "$1" "$2/lunfs"; chmod a+rx "$2"; setpriv --reuid 65534 "$2/lunfs" "$4" "$3""#;
        bash(script, [need::lunfs(), site.scratch.dir(), b.dir(), Path::new(command)])
    };
    assert!(as_unprivileged("clear").status_is(&[1]).stderr.contains("only root"));
    let remote = |path| request(port, path, "Host: node.test").1;
    for text in [as_unprivileged("status").ok().stdout, remote("/status.json"), remote("/metrics"), remote("/healthz")]
    {
        assert!(text.contains("refus") && !text.contains("src=x"), "{text}");
    }
    let mut browser = Browser::start(&site.scratch.path("profile"));
    browser.resize(1200, 800);
    browser.open(&format!("http://127.0.0.1:{port}/#token={TOKEN}"));
    eventually("the page names the file and the process", || names_both(&browser.text("#faults")));
    assert_eq!(browser.evaluate("document.images.length"), 0);
    browser.screenshot("faults");
    browser.resize(360, 800);
    assert_eq!(browser.evaluate("document.documentElement.scrollWidth <= document.documentElement.clientWidth"), true);
    browser.screenshot("faults-phone");
    drop(browser);

    // Only the node itself ends its refusal.
    assert!(lunfs(&[&"clear", &b.dir()]).ok().stdout.contains("run on a: lunfs clear"));
    let touch = || {
        let mut command = group.command("touch");
        command.arg(a.path("new"));
        finish(command)
    };
    touch().status_is(&[1]);
    let cleared = lunfs(&[&"clear", &a.dir()]).ok().stdout;
    assert!(names_both(&cleared) && cleared.contains("can corrupt their data"), "{cleared}");
    touch().ok();
    lunfs(&[&"status", &"--check", &a.dir(), &b.dir()]).ok();
    await_event(b.dir(), "cleared the faults of a");
    drop(writer);

    // A refusal that has ended leaves a record, which outlasts a restart and which any node can clear.
    let writer = lose_changes(&site, &a, &group);
    eventually("the node refuses changes", || lunfs(&[&"status", &b.dir()]).stdout.contains("refuses changes"));
    drop(writer);
    // The event of `lunfs clear` has the same words.
    eventually("the end is logged", || {
        lunfs(&[&"events", &b.dir()]).stdout.matches("accepts changes again").count() == 2
    });
    a.restart().ok();
    for spec in [a.dir(), b.dir()] {
        assert_eq!(unhealthy(spec).matches(&file).count(), 1);
    }
    assert_eq!(json(&[&"clear", &"--json", &b.dir()])["cleared"]["reports"][0]["loss"]["files"][0]["path"], *file);
    lunfs(&[&"status", &"--check", &a.dir(), &b.dir()]).ok();
    a.umount();
    b.umount();
}

#[test]
fn an_unreadable_block_shows_with_its_path_until_it_is_cleared() {
    let _watchdog = Watchdog::minutes("faults-unreadable", 5);
    need::root_and_fuse();
    let scratch = Scratch::new("faults-unreadable");
    let volume = Volume::make(scratch.path("volume.img"), "256M", &["-j", "2", "-J", "8"]);
    let hosts = Nodes::new(1, volume.image());
    let (disk, content) = (hosts[0].disk(), [b'x'; 4096]);
    let mount = || Mount::foreground(&Volume::existing(disk.path().to_owned()), &scratch.path("a"), "node=a");
    let a = mount();
    fs::write(a.path(ODD), [content; 2].concat()).unwrap();
    a.umount();
    let image = fs::read(volume.image()).unwrap();
    let block = image.chunks(4096).position(|block| block == content).unwrap() as u64;
    disk.set_bad_sectors(&[block * 4096]);
    let names_it = |text: String| text.contains(&format!("block {block}")) && text.contains(&format!("/{SHOWN}"));

    let (a, b) = (mount(), Mount::foreground(&volume, &scratch.path("b"), "node=b"));
    for _ in 0..2 {
        lunfs(&[&"status", &"--check", &a.dir(), &b.dir()]).ok();
        assert!(fs::read(a.path(ODD)).is_err());
        a.evict_unused();
        eventually("the peer shows it", || names_it(lunfs(&[&"status", &b.dir()]).stdout));
        assert!(names_it(unhealthy(a.dir())));
        await_event(b.dir(), "node a has found 1 unreadable block");
        assert!(names_it(lunfs(&[&"clear", &b.dir()]).ok().stdout));
    }
    lunfs(&[&"status", &"--check", &a.dir()]).ok();
    assert!(fs::read(a.path(ODD)).is_err());
    [a, b].into_iter().for_each(Mount::umount);

    let a = mount();
    assert!(names_it(unhealthy(a.dir())));
    a.umount();
    assert!(names_it(unhealthy(volume.image())));
    assert!(names_it(lunfs(&[&"clear", &volume.image()]).ok().stdout));
    lunfs(&[&"status", &"--check", &volume.image()]).ok();
    volume.assert_clean();
}
