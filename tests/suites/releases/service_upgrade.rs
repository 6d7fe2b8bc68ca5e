//! Tests the service definitions that late 0.1.0 has stored.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // A failed check panics.

use std::ffi::OsStr;
use std::path::Path;

use lunfs_tests::command::{Outcome, bash, run, until};
use lunfs_tests::mount::Mount;
use lunfs_tests::scratch::Scratch;
use lunfs_tests::services::WAIT_MAX;
use lunfs_tests::volume::{Kind, Volume, kind};
use lunfs_tests::watchdog::Watchdog;
use lunfs_tests::{need, released};

const RELEASE: &str = "678aa35";
const EXPORTED: &str = r#"# Services for: lunfs service apply MOUNTPOINT FILE

[service.app]
command = ["sh", "-c", 'echo "$LUNFS_NODE" >>"$LUNFS_MOUNT/starts"; exec sleep 600']
nodes = ["node1", "node0"]
check = "true"

[service.web]
unit = "apache2"
nodes = ["elsewhere"]
address = ["192.0.2.80/24"]
no-failback = true
enabled = false
"#;

fn service(program: &Path, action: &str, dir: &Path, arguments: &[&str]) -> Outcome {
    let start = ["service".as_ref(), action.as_ref(), dir.as_os_str()];
    run(program, start.into_iter().chain(arguments.iter().map(OsStr::new)))
}

fn fixture(name: &str) -> (Watchdog, Scratch, Volume) {
    need::root_and_fuse();
    need::tools(&["zstd", "getfattr", "tunegfs2"]);
    if kind() != Kind::Lunfs {
        need::skip("only lunfs has services");
    }
    let scratch = Scratch::new(name);
    let volume = Volume::existing(released::unpack(RELEASE, &format!("{name}.img"), &scratch));
    (Watchdog::minutes("service upgrade", 5), scratch, volume)
}

/// Mounts the volume, and waits until the list of its services contains `text`.
fn mount_until(volume: &Volume, scratch: &Scratch, text: &str) -> Mount {
    let mount = Mount::foreground(volume, &scratch.path("node0"), "node=node0,services");
    until(text, WAIT_MAX, || service(need::lunfs(), "list", mount.dir(), &[]).text().contains(text));
    mount
}

#[test]
fn released_definitions_run_and_can_be_edited_but_not_on_a_volume_with_another_uuid() {
    let (_watchdog, scratch, volume) = fixture("services");
    let starts = |mount: &Mount| std::fs::read_to_string(mount.path("starts")).unwrap().lines().count();
    let mount = mount_until(&volume, &scratch, "running");
    assert_eq!(service(need::lunfs(), "export", mount.dir(), &[]).ok().stdout, EXPORTED);
    assert!(service(need::lunfs(), "list", mount.dir(), &["--json"]).stdout.contains(r#""moved_to":"node0""#));
    assert_eq!(bash(r#"getfattr -d -m - "$1""#, [mount.dir()]).ok().stdout, "");
    service(need::lunfs(), "set", mount.dir(), &["app", "--stop-timeout", "5"]).ok();
    until("the service has started once more", WAIT_MAX, || starts(&mount) == 2);
    mount.umount();
    volume.assert_consistent();

    // The kernel's GFS2 does not hide the definitions, so a copy made there can carry them to another volume.
    let script =
        r#""$1" release --to lock_nolock "$2"; tunegfs2 -U 00000000-0000-4000-8000-000000000001 "$2"; "$1" adopt "$2""#;
    bash(script, [need::lunfs(), volume.image()]).ok();
    let mount = mount_until(&volume, &scratch, "another UUID");
    assert_eq!(starts(&mount), 2);
    service(need::lunfs(), "enable", mount.dir(), &["app"]).ok();
    until("the service has started", WAIT_MAX, || starts(&mount) == 3);
    assert!(!service(need::lunfs(), "list", mount.dir(), &[]).ok().stdout.contains("problems"));
    mount.umount();
}

#[test]
fn invalid_definitions_are_reported_and_replaced_only_on_request() {
    let (_watchdog, scratch, volume) = fixture("invalid-services");
    let mount = mount_until(&volume, &scratch, "definitions on the volume are invalid");
    let file = scratch.path("services.toml");
    std::fs::write(&file, EXPORTED).unwrap();
    let apply =
        |flags: &[&str]| service(need::lunfs(), "apply", mount.dir(), &[&[file.to_str().unwrap()], flags].concat());
    assert!(apply(&["--force"]).status_is(&[1]).stderr.contains("--prune"));
    assert!(apply(&["--prune"]).status_is(&[1]).stderr.contains("discards the definitions"));
    assert!(apply(&["--prune", "--force"]).ok().stdout.contains("running"));
    mount.umount();
    volume.assert_consistent();
}
