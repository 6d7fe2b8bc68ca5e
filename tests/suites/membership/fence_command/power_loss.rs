//! The eviction of a node whose agent reports its machine as off.

use lunfs_tests::command::until;
use lunfs_tests::nodes::Process;
use lunfs_tests::watchdog::Watchdog;

use super::machines::{Machines, WAIT_MAX};
use super::{calls, install_agent, write_synced};

/// Two nodes with an agent. Only its reply can evict a node within [`WAIT_MAX`].
fn pair(machines: &Machines) -> [Process; 2] {
    let (_, agent) = install_agent(&machines.scratch);
    let nodes = [0, 1].map(|node| machines.mount_in_foreground(node, "dead_after=120"));
    (0..2).for_each(|node| drop(machines.fence(node, "set", &[&agent]).ok()));
    nodes
}

fn await_questions(machines: &Machines, count: usize) {
    let asked = || calls(&machines.scratch).matches("status vm1").count();
    let before = asked();
    until("the agent is asked", WAIT_MAX, || asked() >= before + count);
}

#[test]
fn a_paused_machine_stays_a_member_and_one_that_is_off_is_evicted_at_once() {
    let _watchdog = Watchdog::minutes("a power loss", 5);
    let machines = Machines::new("fence-power-loss", 2);
    let [survivor, mut victim] = pair(&machines);
    machines.wait_for_coverage(0, 2, "fence agent");
    write_synced(&machines.file(1, "file"), "synced");
    survivor.wait_for("the fence agent reports a peer as on");
    victim.pause();
    await_questions(&machines, 2);
    assert_eq!(machines.show(0)["nodes"].as_array().unwrap().len(), 2);
    assert!(!calls(&machines.scratch).contains("off"));

    victim.kill();
    std::fs::write(machines.scratch.path("vm1.off"), "").unwrap();
    survivor.wait_for("node fenced");
    assert_eq!(std::fs::read_to_string(machines.file(0, "file")).unwrap(), "synced");
    machines.unmount(0);
    assert!(calls(&machines.scratch).contains("off vm1") && !calls(&machines.scratch).contains("on vm1"));
}

#[test]
fn an_agent_that_reports_a_running_node_as_off_evicts_nothing() {
    let _watchdog = Watchdog::minutes("an agent for a machine that is off", 5);
    let machines = Machines::new("fence-always-off", 2);
    std::fs::write(machines.scratch.path("vm1.off"), "").unwrap();
    let [survivor, mut victim] = pair(&machines);
    until("status names the fault", WAIT_MAX, || machines.status(0).contains("another machine"));
    victim.pause();
    until("node0 misses its peer", WAIT_MAX, || machines.status(0).contains("node1 is"));
    victim.resume();
    write_synced(&machines.file(1, "file"), "synced");
    assert!(!survivor.lines().iter().any(|line| line.contains("evicted")), "{:#?}", survivor.lines());
    (0..2).for_each(|node| machines.unmount(node));
}
