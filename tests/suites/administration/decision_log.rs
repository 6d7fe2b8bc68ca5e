//! Tests that `LUNFS_LOG=debug` explains a shipped rename, a demotion and a refusal in the journal of a detached
//! daemon, and that the default level logs none of it.
#![allow(clippy::unwrap_used)] // A failed check panics.

use std::ffi::OsStr;
use std::path::Path;

use lunfs_tests::command::run;
use lunfs_tests::need;
use lunfs_tests::scratch::Scratch;
use lunfs_tests::volume::{Kind, Volume, kind};
use lunfs_tests::watchdog::Watchdog;

/// Nodes `a` and `b` append to one file in turns, and rename files in one directory until one ships a rename. Then the
/// daemon of `a` is killed with an uncommitted change. `b` logs at the level `debug`, and `a` at `$4`.
const SCENARIO: &str = include_str!("decision_log/scenario.sh");

/// The logs of both nodes, and the inode number of the file.
fn logs(name: &str, level: &str) -> Option<[String; 3]> {
    need::root_and_fuse();
    need::uncommitted_changes();
    need::tools(&["python3", "unshare"]);
    if kind() != Kind::Lunfs {
        return None;
    }
    let _watchdog = Watchdog::minutes("decision log", 5);
    let scratch = Scratch::new(name);
    let volume = Volume::make(scratch.path("volume.img"), "256M", &["-j", "3", "-J", "8"]);
    let shell = ["-m", "-p", "-f", "--mount-proc", "--kill-child", "bash", "-euc", SCENARIO, "bash"];
    let arguments = [scratch.dir(), volume.image(), need::lunfs(), level.as_ref()].map(Path::as_os_str);
    run("unshare", shell.map(OsStr::new).into_iter().chain(arguments)).ok();
    volume.assert_clean();
    Some(["a.log", "b.log", "inode"].map(|file| std::fs::read_to_string(scratch.path(file)).unwrap()))
}

/// Whether `log` has a line for each of `steps`, in that order. Each `*` in a step stands for any text.
fn has_steps(log: &str, steps: &[&str]) -> bool {
    let matches = |line, step: &str| step.split('*').try_fold(line, |rest: &str, part| Some(rest.split_once(part)?.1));
    let mut lines = log.lines();
    steps.iter().all(|step| lines.any(|line| matches(line, step).is_some()))
}

#[test]
fn the_debug_level_explains_a_shipped_rename_a_demotion_and_a_refusal() {
    let Some([a, b, inode]) = logs("decision-log-debug", "debug") else { return };

    let ships = |requester: &str, server: &str, name: &str| {
        let call = format!(r#"call=rename("{name}", "{name}\n\"")"#);
        let (sent, returned) = (format!("shipping lock=inode/*{call} node="), format!("returned*{call} reply=done"));
        let (begun, served) = (format!("serving inode=*{call} node="), format!("served inode=*{call} reply=done"));
        has_steps(requester, &["turn ended", &sent, &returned]) && has_steps(server, &[&begun, &served])
    };
    assert!(ships(&a, &b, "a") || ships(&b, &a, "b"), "no shipped rename in:\n{a}\n{b}");

    let inode = inode.trim();
    let demotion: [&str; _] = [
        &format!(r#"demotion begins lock=inode/{inode} *reason="conflicting request""#),
        &format!("hold time ends lock=inode/{inode} *reason="),
        &format!("committing the glock's changes block={inode} "),
        &format!("writing back, revoking block={inode} *blocks="),
        &format!("glock demoted lock=inode/{inode} from=EX"),
    ];
    assert!(has_steps(&a, &demotion), "no demotion in:\n{a}");
    let invalidated = format!("invalidating attributes inode={inode}");
    assert!(has_steps(&a, &[&invalidated, &format!("glock demoted lock=inode/{inode} *to=UN")]), "{a}");
    let queued = format!("master queues a request resource=2/{inode}.*node=*mode=EX reason=");
    assert!([&a, &b].iter().any(|log| has_steps(log, &[&queued])), "no requester in:\n{a}\n{b}");

    let refusal = [
        "takeover: reclaiming file locks is_restart=false",
        r"loss found*path=/lost\n ",
        r#"request refused request="MKDIR"*errno=5 reason="its program may have lost changes or locks""#,
    ];
    assert!(has_steps(&a, &refusal), "no refusal in:\n{a}");
}

#[test]
fn the_default_level_logs_no_decision() {
    let Some([a, ..]) = logs("decision-log-default", "") else { return };
    assert!(has_steps(&a, &["5 joined the cluster", "3 daemon died"]), "{a}");
    // Debug messages have priority 6.
    assert_eq!(a.lines().find(|line| !line.starts_with(['3', '4', '5']) || line.contains("call=")), None);
}
