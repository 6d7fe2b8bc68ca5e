//! `lunfs fence`: the policy on the volume, and agents and watchdogs in mounts.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // A failed check panics.

mod machines;
mod mock_watchdog;
mod power_loss;

use std::fs::{File, Permissions};
use std::io::Write;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::Command;

use cluster::area::layout::{Layout, START_BYTES};
use cluster::id::SlotNo;
use lunfs_tests::command::{Outcome, bash, finish, until};
use lunfs_tests::need;
use lunfs_tests::nodes::Io;
use lunfs_tests::scratch::Scratch;
use lunfs_tests::volume::Volume;
use lunfs_tests::watchdog::Watchdog;
use machines::{Machines, WAIT_MAX};
use serde_json::{Value, json};

/// A power agent. It logs its calls and kills the process in `PLUG.pid`; with the file `refuse` it fails. It hangs while
/// the file `hang-ACTION-PLUG` exists.
const AGENT: &str = r#"#!/bin/sh
cd "$(dirname "$0")" || exit 1
while IFS='=' read -r name value; do export "$name=$value"; done
echo "$action $plug" >> calls
while [ -e "hang-$action-$plug" ]; do sleep 0.1; done
case $action in
  metadata) echo '<resource-agent><parameter name="plug"/><parameter name="password"/>
    <action name="off"/><action name="status"/></resource-agent>' ;;
  off) [ ! -e refuse ] || { echo "login with $password refused" >&2; exit 1; }
    [ ! -e "$plug.pid" ] || kill -9 "$(cat "$plug.pid")"; touch "$plug.off" ;;
  on) rm "$plug.off" ;;
  status) [ ! -e "$plug.off" ] || exit 2 ;;
esac
"#;
const SECRET: &str = "correct-horse-battery";

/// Installs [`AGENT`]. Returns its path and the argument of `lunfs fence set` that configures it.
fn install_agent(scratch: &Scratch) -> (PathBuf, String) {
    let (program, config) = (scratch.path("fence_mock"), scratch.path("agent.toml"));
    // Written by another process: a child of this one could inherit the open file and make it busy.
    bash(r#"printf %s "$2" > "$1" && chmod 755 "$1""#, [program.as_os_str(), AGENT.as_ref()]).ok();
    let text = format!(
        "[agent]\nprogram = '{}'\noptions.password = '{SECRET}'\nnodes.node0.plug = 'vm0'\nnodes.node1.plug = 'vm1'\n",
        program.display()
    );
    std::fs::write(&config, text).unwrap();
    std::fs::set_permissions(&config, Permissions::from_mode(0o600)).unwrap();
    (program, format!("agent={}", config.display()))
}

fn calls(scratch: &Scratch) -> String {
    std::fs::read_to_string(scratch.path("calls")).unwrap_or_default()
}

fn parsed(outcome: Outcome) -> Value {
    serde_json::from_str(&outcome.ok().stdout).unwrap()
}

#[track_caller]
fn assert_contains(text: &str, part: &str) {
    assert!(text.contains(part), "{part:?} is missing in: {text}");
}

fn write_synced(path: &Path, text: &str) {
    let mut file = File::create(path).unwrap();
    file.write_all(text.as_bytes()).and_then(|()| file.sync_all()).unwrap();
}

#[test]
fn the_policy_survives_bad_input_and_repair_but_not_a_metadata_image() {
    need::root();
    let scratch = Scratch::new("fence-offline");
    let volume = Volume::make(scratch.path("volume.img"), "256M", &["-j", "2", "-J", "8"]);
    let lunfs = |arguments: &[&str]| {
        let mut command = Command::new(need::lunfs());
        command.args(arguments).current_dir(scratch.dir()).env("LUNFS_FENCE_DIR", scratch.path("etc"));
        finish(command)
    };
    let policy = |image| parsed(lunfs(&["fence", "show", image, "--json"]))["policy"].clone();
    assert_eq!(policy("volume.img"), json!(["reservation"]));
    let (_, agent) = install_agent(&scratch);
    assert_contains(
        &lunfs(&["fence", "set", "volume.img", "silence", "no-reservation"]).ok().stdout,
        "corrupt the volume",
    );
    let stored = json!(["no-reservation", "silence"]);
    for (methods, reason) in [
        (&["stonith"][..], "unknown method"),
        (&["nvme", "no-reservation"], "contradict"),
        (&["agent"], "no agent is configured"),
        (&["agent:fence_pve,password=x"], "only agent=FILE"),
        (&["agent=fence_mock"], "users other than root"),
        (&[&agent, "watchdog=/dev/null"], "not a watchdog device"),
        (&["watchdog=on"], "expected a device"),
    ] {
        let refused = lunfs(&[&["fence", "set", "volume.img"], methods].concat()).status_is(&[1]);
        assert_contains(&refused.stderr, reason);
        assert!(policy("volume.img") == stored && !scratch.path("etc").exists(), "{methods:?}");
    }
    volume.assert_clean();

    lunfs(&["image", "save", "volume.img", "saved"]).ok();
    lunfs(&["image", "restore", "saved", "copy.img"]).ok();
    assert_eq!(policy("copy.img"), json!(["reservation"]));

    // A slot without a valid register makes fsck reinitialize the cluster area.
    let image = File::options().write(true).open(volume.image()).unwrap();
    image.write_all_at(&[0xff; 16384], START_BYTES + Layout::SMALL.register(SlotNo(0), 0)).unwrap();
    assert_contains(&lunfs(&["fsck", "-f", "-y", "volume.img"]).status_is(&[1]).text(), "reinitialize");
    assert_eq!(policy("volume.img"), stored);
}

#[test]
fn an_agent_is_added_without_a_remount_and_really_fences() {
    let _watchdog = Watchdog::minutes("fencing by agent", 5);
    let machines = Machines::new("fence-agent", 2);
    let scratch = &machines.scratch;
    let mut victim = machines.mount_in_foreground(1, "lease=1");
    assert_contains(&machines.status(1), "HEALTHY");
    let (status, warning) = machines.mount(0, "rw");
    assert_eq!(status, 0, "{warning}");
    assert_contains(&warning, "warning: No fencing method covers node");
    assert_contains(&machines.status(0), "DEGRADED");
    assert_contains(&machines.status(0), &format!("lunfs fence set {}", machines.dir()));
    assert_contains(&machines.fence(0, "test", &["node1", "--yes"]).status_is(&[1]).stderr, "no fencing method");

    let (_, agent) = install_agent(scratch);
    machines.fence(0, "set", &[&agent]).ok();
    let before = calls(scratch);
    until("node1 has read the policy", WAIT_MAX, || machines.status(1).contains("not configured on this host"));
    assert_eq!(calls(scratch), before, "the policy alone runs no program");
    // Copying the file is enough.
    bash(r#"cp -a "$1" "$2""#, [scratch.path("etc0"), scratch.path("etc1")]).ok();
    for node in 0..2 {
        machines.wait_for_coverage(node, 2, "fence agent");
        assert_contains(&machines.status(node), "HEALTHY");
    }

    for (arguments, reason) in
        [(&["node1"][..], "add --yes"), (&["node0", "-y"], "itself"), (&["node7", "-y"], "no such node")]
    {
        assert_contains(&machines.fence(0, "test", arguments).status_is(&[1]).stderr, reason);
    }
    assert!(!calls(scratch).contains("off"));
    write_synced(&machines.file(1, "file"), "synced");
    std::fs::write(scratch.path("vm1.pid"), victim.pid().to_string()).unwrap();
    let result = parsed(machines.fence(0, "test", &["node1", "--yes"]));
    assert_eq!(result["method"], "fence agent", "{result}");
    assert!(result["evicted_ms"].as_u64() < result["fenced_ms"].as_u64(), "{result}");
    assert!(victim.status().is_some() && !calls(scratch).contains("off vm0"));
    assert_eq!(std::fs::read_to_string(machines.file(0, "file")).unwrap(), "synced");
    until("the machine is powered on", WAIT_MAX, || calls(scratch).contains("on vm1"));
    machines.unmount(0);
    machines.volume.assert_clean();
}

#[test]
fn an_agent_that_passes_its_probe_and_fails_to_fence_is_reported_until_it_is_set_up_again() {
    let _watchdog = Watchdog::minutes("a failing agent", 5);
    let machines = Machines::new("fence-failing", 2);
    let (_, agent) = install_agent(&machines.scratch);
    let [_survivor, mut victim] = [0, 1].map(|node| machines.mount_in_foreground(node, "lease=1"));
    (0..2).for_each(|node| drop(machines.fence(node, "set", &[&agent]).ok()));
    machines.wait_for_coverage(0, 2, "fence agent");
    std::fs::write(machines.scratch.path("refuse"), "").unwrap();
    victim.kill();
    until("node0 is blocked", WAIT_MAX, || machines.status(0).contains("BLOCKED"));
    let is_available = || {
        let methods = machines.show(0)["methods"].as_array().unwrap().clone();
        methods.into_iter().find(|it| it["method"] == "fence agent").unwrap()["available"] == true
    };
    until("the agent counts as unavailable", WAIT_MAX, || !is_available());
    for command in ["status", "doctor", "report"] {
        let text = machines.lunfs(0, &[command, &machines.dir()]).stdout;
        assert!(
            text.contains("could not fence node1") && text.contains(" refused") && !text.contains(SECRET),
            "{text}"
        );
    }
    machines.lunfs(0, &["evict", &machines.dir(), "node1", "--confirm-dead"]).ok();
    assert!(!is_available());
    machines.fence(0, "set", &[&agent]).ok();
    assert!(is_available());
    machines.unmount(0);
}

#[test]
fn an_agent_is_not_run_for_a_name_that_two_machines_have() {
    let _watchdog = Watchdog::minutes("two machines with one name", 5);
    let machines = Machines::new("fence-same-name", 3);
    let (_, agent) = install_agent(&machines.scratch);
    let _survivors = [0, 1].map(|node| machines.mount_in_foreground(node, "lease=1"));
    let mut victim = machines.mount_in_foreground(2, "lease=1,node=node1");
    (0..3).for_each(|node| drop(machines.fence(node, "set", &[&agent]).ok()));
    machines.wait_for_coverage(0, 3, "fence agent");
    victim.kill();
    until("node0 has tried to fence", WAIT_MAX, || {
        let status = machines.status(0);
        assert!(!calls(&machines.scratch).contains("off"), "the agent has powered off the surviving node1");
        status.contains("BLOCKED") && status.contains("on another machine has the same name")
    });
}

#[test]
fn an_agent_has_not_fenced_a_node_that_goes_on_sending() {
    let _watchdog = Watchdog::minutes("an agent for the wrong machine", 5);
    let machines = Machines::new("fence-wrong-machine", 2);
    let (scratch, disk) = (&machines.scratch, machines.hosts[1].disk());
    // Without the file vm1.pid, the agent powers off a machine that is not the victim's.
    let (_, agent) = install_agent(scratch);
    let [survivor, mut victim] = [0, 1].map(|node| machines.mount_in_foreground(node, "lease=1"));
    (0..2).for_each(|node| drop(machines.fence(node, "set", &[&agent]).ok()));
    machines.wait_for_coverage(0, 2, "fence agent");
    std::fs::write(scratch.path("hang-off-vm1"), "").unwrap();
    // The pause brings the eviction forward, and the stalled disk hides it from the victim.
    disk.set(Io::Held);
    victim.pause();
    until("the agent runs", WAIT_MAX, || calls(scratch).contains("off vm1"));
    let logged = victim.lines().len();
    victim.resume();
    victim.wait_until("it runs again", |lines| lines[logged..].iter().any(|line| line.contains("lease")));
    std::fs::remove_file(scratch.path("hang-off-vm1")).unwrap();
    let has = |lines: &[String], text| lines.iter().any(|line| line.contains(text));
    survivor.wait_until("the agent has ended", |lines| has(lines, "node fenced") || has(lines, "fencing failed"));
    // The victim's silence must not make the next attempt count.
    victim.pause();
    survivor.wait_until("the next attempt", |lines| has(lines, "node fenced") || has(lines, "for this node before"));
    let lines = survivor.lines();
    victim.resume();
    disk.set(Io::Works);
    assert!(has(&lines, "has selected another machine") && !has(&lines, "node fenced"), "{lines:#?}");
}

#[test]
fn an_unmount_says_why_it_waits_for_a_stalled_disk_also_beside_a_bind_mount() {
    let _watchdog = Watchdog::minutes("unmounts during a stall", 5);
    let machines = Machines::new("umount-stalled", 1);
    let (disk, bound) = (machines.hosts[0].disk(), machines.scratch.path("bound").display().to_string());
    assert_eq!(machines.mount(0, "commit=3600").0, 0);
    let script = r#"mkdir "$2"; mount --bind "$1" "$2"; echo text >"$1/file"; echo ready"#;
    machines.start(0, &["sh", "-ec", script, "sh", &machines.dir(), &bound]).wait_for("ready");
    for dir in [bound, machines.dir()] {
        disk.set(Io::Held);
        let mut umount = machines.start(0, &[need::lunfs().to_str().unwrap(), "umount", &dir]);
        umount.wait_for("waiting for the daemon to write");
        disk.set(Io::Works);
        assert_eq!(umount.wait(), 0);
    }
    machines.volume.assert_clean();
}

/// Starting a saved guest would resume its writes.
#[test]
fn a_new_daemon_joins_and_keeps_its_power_although_its_agent_hangs_or_is_misconfigured() {
    let _watchdog = Watchdog::minutes("a new daemon with a hung agent", 5);
    let machines = Machines::new("fence-successor", 2);
    let scratch = &machines.scratch;
    let (_, agent) = install_agent(scratch);
    let [_, file] = [0, 1].map(|node| {
        // A daemon that waited 10 s for its first probe would miss this `dead_after`; one on a busy host does not.
        assert_eq!(machines.mount(node, "lease=2,dead_after=6").0, 0);
        PathBuf::from(parsed(machines.fence(node, "set", &[&agent]))["host_file"].as_str().unwrap())
    });
    let replace_daemon = |name: &str| {
        machines.wait_for_coverage(0, 2, "fence agent");
        let device = std::fs::metadata(machines.file(1, "")).unwrap().dev();
        let record = format!("/run/lunfs/{}:{}.json", rustix::fs::major(device), rustix::fs::minor(device));
        let record: Value = serde_json::from_slice(&std::fs::read(record).unwrap()).unwrap();
        bash(r#"kill -9 "$1""#, [record["pid"].to_string()]).ok();
        until("the new daemon serves", WAIT_MAX, || std::fs::write(machines.file(1, name), "").is_ok());
        machines.lunfs(1, &["sync", &machines.dir()]).ok();
        assert!(!calls(scratch).contains("off"), "{name}");
    };
    for hang in ["hang-status-vm0", "hang-metadata-"] {
        std::fs::write(scratch.path(hang), "").unwrap();
        replace_daemon(hang);
        std::fs::remove_file(scratch.path(hang)).unwrap();
    }
    machines.wait_for_coverage(1, 2, "fence agent");
    std::fs::set_permissions(&file, Permissions::from_mode(0o644)).unwrap();
    replace_daemon("misconfigured");
    assert_contains(&machines.status(1), "users other than root");
    (0..2).for_each(|node| machines.unmount(node));
}

#[test]
fn a_fenced_machine_is_powered_on_although_the_daemon_that_fenced_it_has_exited() {
    for is_killed in [false, true] {
        let _watchdog = Watchdog::minutes("power-on after an exit", 5);
        let machines = Machines::new(if is_killed { "fence-killed" } else { "fence-unmounted" }, 2);
        let scratch = &machines.scratch;
        let (_, agent) = install_agent(scratch);
        let mut victim = machines.mount_in_foreground(1, "rw");
        let mut survivor = machines.mount_in_foreground(0, "rw");
        for node in 0..2 {
            machines.fence(node, "set", &[&agent]).ok();
        }
        machines.wait_for_coverage(0, 2, "fence agent");
        std::fs::write(scratch.path("vm1.pid"), victim.pid().to_string()).unwrap();
        // The daemon pauses for a lease before it powers the machine on.
        victim.pause();
        until("the machine is powered off", WAIT_MAX, || scratch.path("vm1.off").exists());
        if is_killed {
            survivor.kill();
            until("the daemon has exited", WAIT_MAX, || survivor.status().is_some());
            assert!(!calls(scratch).contains("on vm1"), "the daemon has powered it on before its pause");
            assert_eq!(machines.mount(0, "rw").0, 0);
            // The first daemon may not have recorded how long its agent took, and the pause is then a minute.
            until("the next daemon powers the machine on", 2 * WAIT_MAX, || calls(scratch).contains("on vm1"));
        }
        until("the victim is evicted", WAIT_MAX, || machines.show(0)["nodes"].as_array().unwrap().len() == 1);
        machines.unmount(0);
        until("the daemon has exited", WAIT_MAX, || survivor.status().is_some());
        assert_eq!(calls(scratch).matches("on vm1").count(), 1);
    }
}

#[test]
fn a_machine_that_was_already_off_is_fenced_and_stays_off() {
    let _watchdog = Watchdog::minutes("fencing a saved guest", 5);
    let machines = Machines::new("fence-saved", 2);
    let (_, agent) = install_agent(&machines.scratch);
    let [survivor, mut victim] = [0, 1].map(|node| machines.mount_in_foreground(node, "lease=1"));
    (0..2).for_each(|node| drop(machines.fence(node, "set", &[&agent]).ok()));
    machines.wait_for_coverage(0, 2, "fence agent");
    write_synced(&machines.file(1, "file"), "synced");
    std::fs::write(machines.scratch.path("vm1.off"), "").unwrap();
    victim.kill();
    assert_eq!(std::fs::read_to_string(machines.file(0, "file")).unwrap(), "synced");
    survivor.wait_for("a fenced machine stays off");
    machines.unmount(0);
    assert!(!calls(&machines.scratch).contains("on vm1"));
}

#[test]
fn status_and_doctor_of_every_node_call_a_virtual_watchdog_unsafe_unless_it_is_trusted() {
    if !std::fs::read_to_string("/proc/cpuinfo").unwrap().contains(" hypervisor") {
        need::skip("needs a virtual machine");
    }
    let _watchdog = Watchdog::minutes("an unsafe watchdog", 5);
    let machines = Machines::new("fence-virtual", 2);
    assert_eq!(machines.mount(0, "rw").0, 0);
    for (prefix, is_unsafe) in [("", true), ("trusted:", false)] {
        assert_eq!(machines.mount(1, &format!("watchdog={prefix}{}", machines.watchdog.path.display())).0, 0);
        machines.wait_for_coverage(0, 1, "watchdog");
        for (node, command) in [(0, "status"), (1, "status"), (0, "doctor")] {
            let says_unsafe = || machines.lunfs(node, &[command, &machines.dir()]).stdout.contains("unsafe");
            until(&format!("{command} of node{node} is right"), WAIT_MAX, || says_unsafe() == is_unsafe);
        }
        machines.unmount(1);
    }
    machines.unmount(0);
}

/// Makes the installed [`AGENT`] state `name` in its metadata, as a wrapper of that agent does.
fn name_agent(program: &Path, name: &str) {
    bash(r#"sed -i "s/<resource-agent>/<resource-agent name=\"$2\">/" "$1""#, [program.as_os_str(), name.as_ref()])
        .ok();
}

#[test]
fn a_configured_agent_that_only_cuts_the_network_does_not_count_and_does_not_prevent_a_mount() {
    let _watchdog = Watchdog::minutes("a network agent", 5);
    let machines = Machines::new("fence-network", 1);
    let (program, agent) = install_agent(&machines.scratch);
    // Store the configuration as an earlier release would have, which accepted this agent.
    let image = machines.volume.image().display().to_string();
    machines.lunfs(0, &["fence", "set", &image, &agent]).ok();
    name_agent(&program, "fence_aws_vpc_net");
    let reason = "fence_aws_vpc_net only cuts the network";
    for options in ["rw".to_owned(), format!("fence=agent:{}", program.display())] {
        let (status, warning) = machines.mount(0, &options);
        assert!(status == 0 && warning.contains(reason), "{status}: {warning}");
        let status = machines.status(0);
        assert!(status.contains("DEGRADED") && status.contains(reason), "{status}");
        assert_eq!(machines.show(0)["nodes"][0]["fenced_by"], json!([]));
        assert_contains(&machines.fence(0, "set", &[&agent]).status_is(&[1]).stderr, reason);
        machines.unmount(0);
    }
    assert!(calls(&machines.scratch).lines().all(|call| call.starts_with("metadata")));
}

#[test]
fn status_and_doctor_of_every_node_call_sbd_in_a_guest_unsafe() {
    if !std::fs::read_to_string("/proc/cpuinfo").unwrap().contains(" hypervisor") {
        need::skip("needs a virtual machine");
    }
    let _watchdog = Watchdog::minutes("an unsafe agent", 5);
    let machines = Machines::new("fence-sbd", 2);
    let (program, _) = install_agent(&machines.scratch);
    name_agent(&program, "fence_sbd");
    assert_eq!(machines.mount(0, "rw").0, 0);
    assert_eq!(machines.mount(1, &format!("fence=agent:{}", program.display())).0, 0);
    for (node, command) in [(0, "status"), (1, "status"), (0, "doctor")] {
        until(&format!("{command} of node{node} warns"), WAIT_MAX, || {
            machines.lunfs(node, &[command, &machines.dir()]).stdout.contains("is unsafe")
        });
    }
    (0..2).for_each(|node| machines.unmount(node));
}

#[test]
fn a_test_reveals_an_agent_that_fails_or_misses_and_the_victim_returns() {
    let _watchdog = Watchdog::minutes("a fencing test that fails", 5);
    let machines = Machines::new("fence-failing", 2);
    let (_, agent) = install_agent(&machines.scratch);
    for node in 0..2 {
        assert_eq!(machines.mount(node, "lease=1").0, 0);
        machines.fence(node, "set", &[&agent]).ok();
    }
    write_synced(&machines.file(1, "file"), "synced");
    std::fs::write(machines.scratch.path("refuse"), "").unwrap();
    for reason in ["login with *** refused", "is still running"] {
        machines.wait_for_coverage(0, 2, "fence agent");
        machines.wait_until_healthy(0);
        assert_contains(&machines.fence(0, "test", &["node1", "--yes"]).status_is(&[1]).stderr, reason);
        std::fs::remove_file(machines.scratch.path("refuse")).ok();
        // This ends the report of the failed attempt.
        machines.fence(0, "set", &[&agent]).ok();
        let is_back = || std::fs::read_to_string(machines.file(1, "file")).is_ok_and(|text| text == "synced");
        until("node1 has mounted again", WAIT_MAX, || is_back() && machines.status(1).contains("HEALTHY, 2 nodes"));
    }
    (0..2).for_each(|node| machines.unmount(node));
    machines.volume.assert_clean();
}

/// A daemon in the foreground does not mount again, and may write no further heartbeat.
#[test]
fn a_test_reveals_an_agent_that_misses_although_the_victim_does_not_return() {
    let _watchdog = Watchdog::minutes("an agent that does nothing", 5);
    let machines = Machines::new("fence-missing", 2);
    let (_, agent) = install_agent(&machines.scratch);
    assert_eq!(machines.mount(0, "lease=1").0, 0);
    machines.fence(0, "set", &[&agent]).ok();
    for _ in 0..2 {
        let mut victim = machines.mount_in_foreground(1, "rw");
        machines.fence(1, "set", &[&agent]).ok();
        machines.wait_for_coverage(0, 2, "fence agent");
        machines.wait_until_healthy(0);
        assert_contains(&machines.fence(0, "test", &["node1", "--yes"]).status_is(&[1]).stderr, "is still running");
        assert_contains(&machines.status(0), "could not fence node1");
        until("the victim reports its eviction", WAIT_MAX, || machines.status(1).contains("FAILED"));
        machines.lunfs(1, &["umount", &machines.dir()]);
        until("the victim has exited", WAIT_MAX, || victim.status().is_some());
        // An agent that reports the next node as off would be found out without a test.
        std::fs::remove_file(machines.scratch.path("vm1.off")).ok();
        // This ends the report of the failed attempt.
        machines.fence(0, "set", &[&agent]).ok();
    }
    machines.unmount(0);
}

#[test]
fn a_mount_refuses_a_wrong_configuration_and_hides_secrets() {
    let _watchdog = Watchdog::minutes("mounts with a fence agent", 5);
    let machines = Machines::new("fence-refused", 1);
    let refused = |options: &str, reason: &str| {
        let (status, message) = machines.mount(0, options);
        assert!(status == 32 && message.contains(reason) && !message.contains(SECRET), "{status}: {message}");
    };
    refused(&format!("fence=\"agent:fence_missing,password={SECRET}\""), "fence_missing is not in PATH");
    refused("watchdog=/dev/null", "not a watchdog device");

    let (program, agent) = install_agent(&machines.scratch);
    let option = format!("fence=\"agent:{},password={SECRET}\"", program.display());
    let (status, messages) = machines.mount(0, &option);
    assert!(status == 0 && !messages.contains("warning"), "{status}: {messages}");
    machines.wait_for_coverage(0, 1, "fence agent");
    let commands =
        std::fs::read_dir("/proc").unwrap().filter_map(|entry| std::fs::read(entry.ok()?.path().join("cmdline")).ok());
    let commands = commands.map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
    let ours: Vec<String> = commands.filter(|line| line.contains(&machines.dir())).collect();
    assert!(ours.iter().any(|line| line.contains("--guard")) && !ours.concat().contains(SECRET), "{ours:?}");
    machines.lunfs(0, &["mount", "none", &machines.dir(), "-o", &format!("remount,noatime,{option}")]).ok();

    let file = PathBuf::from(parsed(machines.fence(0, "set", &[&agent]))["host_file"].as_str().unwrap());
    machines.unmount(0);
    for (path, mode, good) in [(&*file, 0o640, 0o600), (&file, 0o602, 0o600), (file.parent().unwrap(), 0o777, 0o755)] {
        std::fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
        refused("rw", "users other than root");
        std::fs::set_permissions(path, Permissions::from_mode(good)).unwrap();
    }
    // The file of another volume does not count.
    std::fs::rename(&file, file.with_file_name(format!("{}.toml", uuid::Uuid::nil()))).unwrap();
    let before = calls(&machines.scratch);
    let (status, warning) = machines.mount(0, "rw");
    assert!(status == 0 && warning.contains("not configured on this host"), "{warning}");
    assert_eq!(calls(&machines.scratch), before);
    machines.unmount(0);
}

#[test]
fn the_watchdog_is_armed_only_while_a_reset_may_be_needed() {
    let _watchdog = Watchdog::minutes("a mock watchdog", 5);
    let machines = Machines::new("fence-armed", 1);
    let (mock, disk) = (&machines.watchdog, machines.hosts[0].disk());
    let choice = format!("watchdog={}", mock.path.display());
    let is_petted = || {
        let pets = mock.state().pets;
        until("the watchdog is petted", WAIT_MAX, || mock.state().pets > pets + 1 && mock.state().is_armed());
    };
    let is_disarmed =
        |why: &str| until(&format!("the watchdog is disarmed {why}"), WAIT_MAX, || !mock.state().is_armed());

    assert_eq!(machines.mount(0, "lease=1").0, 0);
    machines.fence(0, "set", &[&choice]).ok();
    is_petted();
    assert_eq!(mock.state().timeout_s, 90);
    disk.set(Io::Held);
    is_disarmed("in a stall without writes in flight");
    disk.set(Io::Works);
    is_petted();
    machines.fence(0, "set", &["reservation"]).ok();
    is_disarmed("when the policy drops it");
    write_synced(&machines.file(0, "file"), "still mounted");
    machines.fence(0, "set", &["watchdog"]).ok();
    is_petted();
    machines.unmount(0);
    is_disarmed("by an unmount");

    std::fs::remove_dir_all(machines.scratch.path("etc0")).unwrap();
    let opens = mock.state().opens;
    assert_contains(&machines.mount(0, "rw").1, "not configured on this host");
    machines.unmount(0);
    assert_eq!(mock.state().opens, opens, "the policy alone opens no watchdog");

    let mut daemon = machines.mount_in_foreground(0, &choice);
    is_petted();
    daemon.kill();
    is_disarmed("when the daemon is killed");
}

#[test]
fn a_node_that_hangs_is_fenced_by_its_watchdog() {
    let _watchdog = Watchdog::minutes("fencing by watchdog", 5);
    let machines = Machines::new("fence-watchdog", 2);
    assert_eq!(machines.mount(0, "lease=1").0, 0);
    let mut victim = machines.mount_in_foreground(1, "rw");
    let file = PathBuf::from(machines.show(1)["host_file"].as_str().unwrap());
    let text = format!("[watchdog]\ndevice = '{}'\ntimeout = 4\n", machines.watchdog.path.display());
    bash(r#"umask 077; mkdir "$(dirname "$1")"; printf %s "$2" > "$1""#, [file.as_os_str(), text.as_ref()]).ok();
    assert_contains(&machines.fence(1, "set", &["watchdog"]).ok().stdout, "a disk stall of 4 s");
    machines.wait_for_coverage(0, 1, "watchdog");
    write_synced(&machines.file(1, "file"), "synced");
    let result = std::thread::scope(|scope| {
        let test = scope.spawn(|| parsed(machines.fence(0, "test", &["node1", "--yes"])));
        until("the watchdog expires", WAIT_MAX, || machines.watchdog.state().has_expired() || test.is_finished());
        assert!(!test.is_finished(), "the takeover came before the reset");
        victim.kill();
        test.join().unwrap()
    });
    assert_eq!(result["method"], "watchdog", "{result}");
    assert_eq!(std::fs::read_to_string(machines.file(0, "file")).unwrap(), "synced");
    machines.unmount(0);
    machines.volume.assert_clean();
}

#[test]
fn the_victim_resumes_when_the_testing_node_fails() {
    let _watchdog = Watchdog::minutes("an abandoned fencing test", 5);
    let machines = Machines::new("fence-abandoned", 2);
    let [mut tester, mut victim] = [0, 1].map(|node| machines.mount_in_foreground(node, "rw"));
    // This method takes a minute, so the test cannot end by itself.
    machines.fence(0, "set", &["silence"]).ok();
    until("node0 can fence node1", WAIT_MAX, || machines.show(0)["nodes"].to_string().contains("silence"));
    let has_logged = |text| victim.lines().iter().any(|line| line.contains(text));
    std::thread::scope(|scope| {
        let is_refused = || machines.fence(0, "test", &["node1", "--yes"]).stderr.contains("not tested");
        scope.spawn(move || until("the test is accepted", WAIT_MAX, || !is_refused()));
        until("the victim hangs", WAIT_MAX, || has_logged("simulating a hang"));
        tester.kill();
    });
    until("the victim resumes", WAIT_MAX, || has_logged("fencing test is over"));
    victim.kill();
}

/// The agents only describe and validate their options, so they contact no server.
#[test]
fn the_files_for_hypervisors_suit_the_real_agents() {
    need::root();
    need::tools(&["fence_pve", "fence_vmware_rest", "fence_openstack"]);
    let scratch = Scratch::new("fence-examples");
    let _volume = Volume::make(scratch.path("volume.img"), "256M", &["-j", "2", "-J", "8"]);
    let script = r#"
        cd "$1"; export LUNFS_FENCE_DIR=$1/etc
        for file in "$3"/packaging/fence/*.toml; do
            agent=$(sed -n 's/^program = "\(.*\)"/\1/p' "$file")
            printf '#!/bin/sh\nsed "/=metadata/!s/^action=.*/action=validate-all/" | %s' "/usr/sbin/$agent" >"$agent"
            chmod 700 "$agent"
            (umask 77; sed "s|\"$agent|\"$1/$agent|" "$file" >agent.toml)
            "$2" fence set volume.img agent=agent.toml
            echo 'mistyped = 1' >>agent.toml
            { ! "$2" fence set volume.img agent=agent.toml 2>&1; } | grep -c mistyped
        done"#;
    let outcome = bash(script, [scratch.dir(), need::lunfs(), need::repository()]).ok();
    assert_eq!((outcome.stdout.lines().filter(|line| *line == "1").count(), &*outcome.stderr), (3, ""));
}

#[test]
fn a_clone_of_a_running_machine_keeps_its_mount_but_gets_no_new_one() {
    if !Path::new("/etc/machine-id").exists() {
        need::skip("needs /etc/machine-id");
    }
    let _watchdog = Watchdog::minutes("cloned machines", 5);
    let machines = Machines::new("fence-clone", 2);
    for node in 0..2 {
        assert_eq!(machines.mount(node, "rw").0, 0);
    }
    machines.clone_machine_id(0, 1);
    machines.lunfs(1, &["restart", &machines.dir()]).ok();
    write_synced(&machines.file(1, "file"), "from the clone");
    let doctor = machines.lunfs(0, &["doctor", &machines.dir()]).status_is(&[1]);
    assert_contains(&doctor.stdout, "have the same machine ID");
    machines.unmount(1);

    let (status, message) = machines.mount(1, "rw");
    assert_eq!(status, 32, "{message}");
    assert_contains(&message, "node node0 runs on another machine with the same machine ID");
    assert_contains(&message, "systemd-machine-id-setup");
    assert_eq!(std::fs::read(machines.file(0, "file")).unwrap(), b"from the clone");
    machines.unmount(0);
}
