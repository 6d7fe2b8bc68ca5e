//! Tests the commands that a mounted volume serves: df, freeze, thaw and remount, and invalid input on the control
//! socket.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // A failed check panics.

use std::fs;
use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use lunfs_tests::command::{Outcome, run, until};
use lunfs_tests::files::errno;
use lunfs_tests::mount::{Mount, process_state};
use lunfs_tests::need;
use lunfs_tests::requests::Counter;
use lunfs_tests::scratch::Scratch;
use lunfs_tests::volume::{Kind, Volume, assert_fsck_clean, kind};
use lunfs_tests::watchdog::Watchdog;
use rustix::io::Errno;
use serde_json::Value;

/// The timeout of a step, sized for a busy machine.
const WAIT_MAX: Duration = Duration::from_secs(120);

/// Makes and mounts a volume. Returns `None` when the suite runs on ext4, which has no daemon.
fn mounted(scratch: &Scratch) -> Option<(Volume, Mount)> {
    need::root_and_fuse();
    need::tools(&["fsck.gfs2"]);
    if kind() == Kind::Ext4 {
        println!("not run: the stand-in has no daemon");
        return None;
    }
    let volume = Volume::make(scratch.path("volume.img"), "128M", &["-j", "1", "-J", "8M", "-L", "shelf"]);
    let mount = Mount::foreground(&volume, &scratch.path("mnt"), "single");
    Some((volume, mount))
}

fn lunfs<A: AsRef<std::ffi::OsStr>>(arguments: impl IntoIterator<Item = A>) -> Outcome {
    run(need::lunfs(), arguments)
}

fn run_on(command: &str, spec: &Path) -> Outcome {
    lunfs([command.as_ref(), spec.as_os_str()])
}

fn remount(mount: &Mount, volume: &Volume, options: &str) -> Outcome {
    let options = format!("remount,single,{options}");
    lunfs(["mount".as_ref(), "-o".as_ref(), options.as_ref(), volume.image().as_os_str(), mount.dir().as_os_str()])
}

/// The volume as `lunfs df --json` reports it.
fn df_json(spec: &Path) -> Value {
    let text = lunfs(["df".as_ref(), "--json".as_ref(), spec.as_os_str()]).ok().text();
    serde_json::from_str::<Value>(&text).unwrap()["volumes"][0].clone()
}

/// A process that appends a line to a file. Dropping this kills it.
struct Writer(Child);

impl Writer {
    fn start(file: &Path) -> Self {
        let script = "echo line >>\"$1\"";
        let child = Command::new("sh").args(["-c", script, "sh"]).arg(file).stdin(Stdio::null()).spawn().unwrap();
        Self(child)
    }

    fn wait_until_blocked(&self, mount: &Mount) {
        let waiting = mount.connection().join("waiting");
        until("the writer waits in the filesystem", WAIT_MAX, || fs::read_to_string(&waiting).unwrap().trim() != "0");
        assert!(process_state(self.0.id()).is_some_and(|state| state != 'Z'));
    }

    fn finish(&mut self) {
        assert!(self.0.wait().unwrap().success());
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.0.kill().ok();
        self.0.wait().ok();
    }
}

fn socket(mount: &Mount) -> PathBuf {
    use std::os::unix::fs::MetadataExt;
    let device = fs::metadata(mount.dir()).unwrap().dev();
    PathBuf::from(format!("/run/lunfs/{}:{}.sock", rustix::fs::major(device), rustix::fs::minor(device)))
}

#[test]
fn a_frozen_volume_can_be_copied_and_changes_wait() {
    // The mount of the copy waits for `dead_after`.
    lunfs_tests::mount::expect_evictions();
    let scratch = Scratch::new("freeze");
    let Some((volume, mount)) = mounted(&scratch) else { return };
    let _watchdog = Watchdog::minutes("freeze", 10);
    fs::write(mount.path("before"), "before").unwrap();
    run_on("freeze", mount.dir()).ok();
    assert_eq!(df_json(mount.dir())["state"], "frozen");
    let again = run_on("freeze", mount.dir()).status_is(&[1]).text();
    assert!(again.contains("frozen: thaw it first"), "{again}");

    let mut writer = Writer::start(&mount.path("during"));
    writer.wait_until_blocked(&mount);
    let copy = scratch.path("copy.img");
    fs::copy(volume.image(), &copy).unwrap();
    assert_fsck_clean(&copy);
    assert_eq!(fs::read_to_string(mount.path("before")).unwrap(), "before");
    let copied = Mount::foreground(&Volume::existing(copy), &scratch.path("copied"), "single,ro");
    assert_eq!(fs::read_to_string(copied.path("before")).unwrap(), "before");
    assert!(!copied.path("during").exists());
    copied.umount();

    let refused = run_on("umount", mount.dir()).status_is(&[32]).text();
    assert!(refused.contains("lunfs thaw"), "{refused}");
    // This time the device names the volume, not the mount point.
    run_on("thaw", volume.image()).ok();
    writer.finish();
    assert_eq!(fs::read_to_string(mount.path("during")).unwrap(), "line\n");
    let not_frozen = run_on("thaw", mount.dir()).status_is(&[1]).text();
    assert!(not_frozen.contains("not frozen"), "{not_frozen}");
    mount.umount();
    volume.assert_clean();
}

#[test]
fn a_signal_unmounts_a_frozen_volume_with_blocked_writers() {
    let scratch = Scratch::new("freeze-signal");
    let Some((volume, mount)) = mounted(&scratch) else { return };
    let _watchdog = Watchdog::minutes("freeze-signal", 10);
    run_on("freeze", mount.dir()).ok();
    let writer = Writer::start(&mount.path("during"));
    writer.wait_until_blocked(&mount);
    let pid = rustix::process::Pid::from_raw(i32::try_from(mount.pid().unwrap()).unwrap()).unwrap();
    rustix::process::kill_process(pid, rustix::process::Signal::TERM).unwrap();
    let (status, log) = mount.wait_for_end();
    assert_eq!(status, Some(0), "{log}");
    drop(writer);
    volume.assert_clean();
}

#[test]
fn a_mount_becomes_read_only_and_writable_again() {
    let scratch = Scratch::new("remount");
    let Some((volume, mount)) = mounted(&scratch) else { return };
    let _watchdog = Watchdog::minutes("remount", 10);
    let open = fs::File::create(mount.path("open")).unwrap();
    let busy = remount(&mount, &volume, "ro").status_is(&[32]).text();
    assert!(busy.contains("open for writing"), "{busy}");
    fs::write(mount.path("still writable"), "").unwrap();
    drop(open);

    until("files are closed", WAIT_MAX, || remount(&mount, &volume, "ro").status_is(&[0, 32]).text().is_empty());
    assert_eq!(errno(fs::write(mount.path("new"), "")), Errno::ROFS.raw_os_error());
    assert_eq!(df_json(mount.dir())["state"], "read-only");
    // The disk is consistent and the journal is clean, although the volume is still mounted.
    assert_fsck_clean(volume.image());
    remount(&mount, &volume, "rw,nosuid").ok();
    fs::write(mount.path("new"), "new").unwrap();
    assert_eq!(df_json(mount.dir())["state"], "writable");
    mount.umount();
    volume.assert_clean();

    let mount = Mount::foreground(&volume, &scratch.path("mnt"), "single,ro");
    let refused = remount(&mount, &volume, "rw").status_is(&[32]).text();
    assert!(refused.contains("mounted read-only") && refused.contains("umount"), "{refused}");
    assert_eq!(errno(fs::write(mount.path("new"), "")), Errno::ROFS.raw_os_error());
    mount.umount();
}

/// Remounts with `mount -i`, which calls no helper, so the daemon receives no command.
fn remount_without_helper(mount: &Mount, options: &str) {
    run("mount", ["-i".as_ref(), "-o".as_ref(), format!("remount,{options}").as_ref(), mount.dir().as_os_str()]).ok();
}

fn wait_for_state(mount: &Mount, state: &str) {
    until(&format!("the volume is {state}"), WAIT_MAX, || df_json(mount.dir())["state"] == state);
}

#[test]
fn a_volume_follows_remounts_that_bypass_the_helper() {
    let scratch = Scratch::new("remount-untold");
    let Some((volume, mount)) = mounted(&scratch) else { return };
    let _watchdog = Watchdog::minutes("remount-untold", 10);
    fs::write(mount.path("before"), "before").unwrap();
    remount_without_helper(&mount, "ro");
    wait_for_state(&mount, "read-only");
    assert_fsck_clean(volume.image());
    remount_without_helper(&mount, "rw");
    wait_for_state(&mount, "writable");
    fs::write(mount.path("new"), "new").unwrap();

    // A read-only bind mount affects neither the other mounts nor the volume.
    let other = scratch.path("other");
    fs::create_dir(&other).unwrap();
    run("mount", ["--bind".as_ref(), mount.dir().as_os_str(), other.as_os_str()]).ok();
    run("mount", ["-o".as_ref(), "remount,bind,ro".as_ref(), other.as_os_str()]).ok();
    assert_eq!(errno(fs::write(other.join("new"), "")), Errno::ROFS.raw_os_error());
    fs::write(mount.path("new"), "newer").unwrap();
    assert_eq!(df_json(mount.dir())["state"], "writable");
    run("umount", ["-i".as_ref(), other.as_os_str()]).ok();

    // A remount of a frozen volume takes effect only after the thaw.
    run_on("freeze", mount.dir()).ok();
    remount_without_helper(&mount, "ro");
    assert_eq!(df_json(mount.dir())["state"], "frozen");
    run_on("thaw", mount.dir()).ok();
    wait_for_state(&mount, "read-only");
    mount.umount();
    volume.assert_clean();

    // A volume that was mounted read-only cannot become writable, so the daemon restores the kernel's `ro` flag.
    let mount = Mount::foreground(&volume, &scratch.path("mnt"), "single,ro");
    remount_without_helper(&mount, "rw");
    let shows = || fs::read_to_string("/proc/self/mountinfo").unwrap();
    let dir = mount.dir().to_str().unwrap().to_owned();
    until("the kernel shows it read-only again", WAIT_MAX, || {
        shows().lines().any(|line| line.contains(&dir) && line.contains(" ro,user_id"))
    });
    assert!(mount.log().contains("cannot remount read-write"), "{}", mount.log());
    mount.umount();
}

#[test]
fn a_lazy_unmount_of_a_frozen_volume_completes_blocked_writes() {
    let scratch = Scratch::new("freeze-detached");
    let Some((volume, mount)) = mounted(&scratch) else { return };
    let _watchdog = Watchdog::minutes("freeze-detached", 10);
    run_on("freeze", mount.dir()).ok();
    let mut writer = Writer::start(&mount.path("during"));
    writer.wait_until_blocked(&mount);
    run("umount", ["-i".as_ref(), "-l".as_ref(), mount.dir().as_os_str()]).ok();
    writer.finish();
    let (status, log) = mount.wait_for_end();
    assert_eq!(status, Some(0), "{log}");
    assert!(log.contains("unmounted while frozen"), "{log}");
    volume.assert_clean();
    let mount = Mount::foreground(&volume, &scratch.path("mnt"), "single");
    assert_eq!(fs::read_to_string(mount.path("during")).unwrap(), "line\n");
    mount.umount();
}

#[test]
fn df_shows_the_usage_of_mounted_volumes() {
    let scratch = Scratch::new("df");
    let Some((volume, mount)) = mounted(&scratch) else { return };
    let before = df_json(mount.dir());
    assert_eq!(before["label"], "shelf");
    assert_eq!(before["device"], volume.image().to_str().unwrap());
    assert_eq!(before["mounted_on"], mount.dir().to_str().unwrap());
    fs::write(mount.path("file"), vec![1; 1 << 20]).unwrap();
    let after = df_json(volume.image());
    let bytes = |shown: &Value, key: &str| shown[key].as_u64().unwrap();
    assert!(bytes(&after, "used") >= bytes(&before, "used") + (1 << 20));
    assert_eq!(bytes(&after, "used") + bytes(&after, "free"), bytes(&after, "size"));
    assert_eq!(bytes(&after, "inodes"), bytes(&before, "inodes") + 1);
    let all = lunfs(["df"]).ok().text();
    assert!(all.contains(mount.dir().to_str().unwrap()), "{all}");
    mount.umount();
    let gone = run_on("df", volume.image()).status_is(&[1]).text();
    assert!(gone.contains("no lunfs volume is mounted there"), "{gone}");
    let other = run_on("freeze", Path::new("/proc")).status_is(&[1]).text();
    assert!(other.contains("no lunfs volume is mounted there"), "{other}");
}

#[test]
fn an_unprivileged_user_can_query_but_not_change_a_volume() {
    let scratch = Scratch::new("control-user");
    let Some((_volume, mount)) = mounted(&scratch) else { return };
    for mut stream in as_unprivileged(|| vec![UnixStream::connect(socket(&mount)).unwrap()]) {
        assert!(exchange(&mut stream, r#"{"version":1,"command":"volume"}"#)["result"]["pid"].is_u64());
        for command in [r#""freeze""#, r#""thaw""#, r#""read_only","read_only":true"#] {
            let answer = exchange(&mut stream, &format!(r#"{{"version":1,"command":{command}}}"#));
            assert_eq!(answer["error"]["errno"], Errno::PERM.raw_os_error(), "{command}: {answer}");
        }
    }
    assert_eq!(df_json(mount.dir())["state"], "writable");
    mount.umount();
}

/// Runs `work` on a thread without privileges.
fn as_unprivileged<T: Send>(work: impl FnOnce() -> T + Send) -> T {
    let uid = rustix::process::Uid::from_raw(65534);
    let unprivileged = || {
        rustix::thread::set_thread_res_uid(uid, uid, uid).unwrap();
        work()
    };
    std::thread::scope(|scope| scope.spawn(unprivileged).join().unwrap())
}

fn exchange(stream: &mut UnixStream, line: &str) -> Value {
    stream.write_all(line.as_bytes()).unwrap();
    stream.write_all(b"\n").unwrap();
    let mut answer = Vec::new();
    let mut byte = [0];
    while byte != *b"\n" {
        assert_eq!(stream.read(&mut byte).unwrap(), 1, "hung up");
        answer.push(byte[0]);
    }
    serde_json::from_slice(&answer).unwrap()
}

#[test]
fn the_socket_survives_invalid_requests_and_idle_clients() {
    let scratch = Scratch::new("control-socket");
    let Some((volume, mount)) = mounted(&scratch) else { return };
    let _watchdog = Watchdog::minutes("control-socket", 10);
    let path = socket(&mount);
    let mut stream = UnixStream::connect(&path).unwrap();
    for (line, wanted) in [
        ("", Errno::INVAL),
        ("{", Errno::INVAL),
        ("[1,2]", Errno::INVAL),
        (r#"{"version":1,"command":"explode"}"#, Errno::INVAL),
        (r#"{"version":1,"command":"read_only"}"#, Errno::INVAL),
        (r#"{"version":2,"command":"volume"}"#, Errno::PROTONOSUPPORT),
        (r#"{"version":1,"command":"thaw"}"#, Errno::INVAL),
    ] {
        let answer = exchange(&mut stream, line);
        assert_eq!(answer["error"]["errno"], wanted.raw_os_error(), "{line}: {answer}");
        assert_eq!(answer["version"], 1);
    }
    // A connection carries several requests, and a request may arrive in pieces.
    stream.write_all(br#"{"version":1,"comm"#).unwrap();
    assert!(exchange(&mut stream, r#"and":"volume"}"#)["result"]["frozen"] == false);
    // An endless line gets one reply, and then the daemon closes the connection.
    let mut endless = UnixStream::connect(&path).unwrap();
    let flood = vec![b'x'; 1 << 20];
    endless.write_all(&flood).ok();
    let mut answer = Vec::new();
    endless.read_to_end(&mut answer).ok();
    assert!(answer.len() < 1 << 16);
    // Idle connections do not lock other clients out, and a client that disconnects before its reply does no harm.
    let silent: Vec<UnixStream> = (0..200).map(|_| UnixStream::connect(&path).unwrap()).collect();
    drop(exchange(&mut UnixStream::connect(&path).unwrap(), r#"{"version":1,"command":"volume"}"#));
    drop(silent);
    let mut gone = UnixStream::connect(&path).unwrap();
    gone.write_all(b"{\"version\":1,\"command\":\"volume\"}\n").unwrap();
    drop(gone);
    assert_eq!(df_json(mount.dir())["state"], "writable");
    mount.umount();
    assert!(!path.exists(), "the socket outlives the mount");
    volume.assert_clean();
}

/// Unprivileged users have a limited number of connections, so they cannot lock root out.
#[test]
fn unprivileged_connections_do_not_lock_root_out() {
    let scratch = Scratch::new("control-crowd");
    let Some((_volume, mount)) = mounted(&scratch) else { return };
    let _watchdog = Watchdog::minutes("control-crowd", 10);
    let crowd: Vec<UnixStream> =
        as_unprivileged(|| (0..100).map(|_| UnixStream::connect(socket(&mount)).unwrap()).collect());
    run_on("freeze", mount.dir()).ok();
    run_on("thaw", mount.dir()).ok();
    drop(crowd);
    mount.umount();
}

#[test]
fn requests_are_counted_by_opcode() {
    let _watchdog = Watchdog::minutes("request counts", 5);
    need::root_and_fuse();
    if kind() == Kind::Ext4 {
        need::skip("the stand-in has no daemon");
    }
    let scratch = Scratch::new("control-counts");
    let volume = Volume::make(scratch.path("volume.img"), "128M", &["-j", "1", "-J", "8M"]);
    let mount = Mount::foreground(&volume, &scratch.path("mnt"), "single,transport=native");
    let counter = Counter::of(mount.dir());
    fs::create_dir(mount.path("before")).unwrap();
    let requests = counter.during(|| {
        fs::create_dir(mount.path("one")).unwrap();
        fs::create_dir(mount.path("two")).unwrap();
        fs::remove_dir(mount.path("one")).unwrap();
    });
    assert_eq!(["MKDIR", "RMDIR", "WRITE"].map(|opcode| requests.of(&[opcode])), [2, 1, 0], "{requests}");
    mount.umount();
}
