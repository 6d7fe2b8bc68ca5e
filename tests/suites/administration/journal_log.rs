//! Tests the daemon's messages to the systemd journal, and that a stalled log reader does not block the daemon.
#![allow(clippy::unwrap_used)] // A failed check panics.

use std::os::unix::net::UnixDatagram;
use std::time::Duration;

use lunfs_tests::command::run;
use lunfs_tests::need;
use lunfs_tests::scratch::Scratch;
use lunfs_tests::volume::{Kind, Volume, kind};
use lunfs_tests::watchdog::Watchdog;

/// Mounts and unmounts with a private /run, in which the journal's socket is the test's own.
const MOUNT: &str = r#"
set -e
mount -t tmpfs none /run
mkdir -p /run/systemd/journal "$3"
ln -s "$4" /run/systemd/journal/socket
"$1" mount -o addr=127.0.0.1 "$2" "$3"
"$1" umount "$3"
"#;

#[test]
fn the_message_in_the_journal_includes_the_fields() {
    let _watchdog = Watchdog::minutes("fields in the journal", 5);
    need::root_and_fuse();
    if kind() != Kind::Lunfs {
        return;
    }
    let scratch = Scratch::new("journal-log");
    let volume = Volume::make(scratch.path("volume.img"), "256M", &["-j", "1", "-J", "8"]);
    let (socket, dir) = (scratch.path("socket"), scratch.path("mnt"));
    let journal = UnixDatagram::bind(&socket).unwrap();
    journal.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    // Reads while the daemon runs: the socket queues only a few entries.
    let reader = std::thread::spawn(move || {
        let mut entry = vec![0; 64 << 10];
        loop {
            let len = journal.recv(&mut entry).unwrap();
            let text = String::from_utf8_lossy(&entry[..len]).into_owned();
            if text.contains("joined the cluster") {
                return text;
            }
        }
    });
    let lunfs = need::lunfs();
    let script = ["--mount", "bash", "-c", MOUNT, "bash"].map(std::ffi::OsStr::new);
    let paths = [lunfs.as_os_str(), volume.image().as_os_str(), dir.as_os_str(), socket.as_os_str()];
    run("unshare", script.into_iter().chain(paths)).ok();
    let entry = reader.join().unwrap();
    assert!(entry.contains("joined the cluster node=") && entry.contains(" members=1"), "{entry}");
}

/// Two nodes, of which `a` logs every failed request to a reader that the script can stop.
const STALLED: &str = include_str!("journal_log/stalled.sh");

fn stalled(reader: &'static str) {
    let _watchdog = Watchdog::minutes(reader, 5);
    need::root_and_fuse();
    need::tools(&["python3", "pgrep", "unshare"]);
    let scratch = Scratch::new(&format!("stalled-{reader}"));
    let volume = Volume::make(scratch.path("volume.img"), "256M", &["-j", "2", "-J", "8"]);
    let shell = ["-m", "-p", "-f", "--mount-proc", "--kill-child", "bash", "-euc", STALLED, "bash"];
    let arguments = [scratch.dir(), volume.image(), need::lunfs(), reader.as_ref()].map(std::path::Path::as_os_str);
    run("unshare", shell.map(std::ffi::OsStr::new).into_iter().chain(arguments)).ok();
    volume.assert_clean();
}

#[test]
fn a_stalled_journal_blocks_nothing_and_drops_are_reported() {
    stalled("journal");
}

#[test]
fn a_stalled_standard_error_blocks_nothing_and_drops_are_reported() {
    stalled("pipe");
}
