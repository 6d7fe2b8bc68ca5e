//! Describes the problems of one node although every node is a healthy member.

use control::symptoms::Symptoms;
use monitor::Health;
use mounts::event_program::{self, Problem};

use super::faults::Description;
use crate::text::escape;

const RUN_FULL_BYTES: u64 = 256 << 10;
const LONG_WAIT_MS: u64 = 10_000;

/// `is_blocked`: another problem explains why programs wait.
pub(crate) fn describe(symptoms: &Symptoms, place: &str, is_blocked: bool) -> Vec<Description> {
    let mut all = Vec::new();
    let mut add = |summary: &str, detail: String, remedy: String| {
        all.push(Description {
            health: Health::Degraded,
            summary: summary.to_owned(),
            detail,
            remedy,
            is_urgent: true,
        });
    };
    for name in symptoms.unstable_peers.iter().map(|name| escape(name.as_bytes())) {
        add(
            &format!("the connection to node {name} is failing"),
            format!(
                "Node {name} answers datagrams, but its TCP connection is down or keeps breaking, so programs wait."
            ),
            "Check the network between the nodes for packet loss, a small MTU or a firewall.".to_owned(),
        );
    }
    if symptoms.request_ms >= LONG_WAIT_MS && !is_blocked {
        let (cause, remedy) = if symptoms.glock_ms >= LONG_WAIT_MS / 2 {
            (
                "a lock",
                format!("Find its holder with: lunfs locks {place}. Then check that node's status, disk and network."),
            )
        } else {
            (
                "the disk",
                format!("Check its load and its paths (iostat, dmesg). To list the requests, run: lunfs locks {place}"),
            )
        };
        let detail = format!("A program on this node has waited {} s for {cause}.", symptoms.request_ms / 1000);
        add(&format!("programs wait for {cause}"), detail, remedy);
    }
    if let Some(free) = symptoms.free_bytes.filter(|_| symptoms.is_full()) {
        let caveat = if symptoms.is_space_stale { " This figure may be outdated." } else { "" };
        let free_kib = free >> 10;
        add(
            "the volume is full",
            format!("The volume is full: {free_kib} KiB are free, and writes beyond that fail with ENOSPC.{caveat}"),
            format!("Delete files, or enlarge the disk and run: lunfs grow {place}"),
        );
    }
    if !symptoms.stopped_units.is_empty() {
        let mut units = Vec::from_iter(symptoms.stopped_units.iter().map(|unit| escape(unit.as_bytes()))).join(" ");
        if symptoms.stopped_units_omitted > 0 {
            units += &format!(" and {} more, which /run/lunfs/*.stopped lists", symptoms.stopped_units_omitted);
        }
        add(
            "systemd units have stopped",
            format!(
                "These units need the volume, have stopped since its daemon failed, and have not started again: {units}."
            ),
            format!(
                "If they stay down, start them with systemctl. If they are meant to be stopped, run: lunfs clear {place}"
            ),
        );
    }
    if symptoms.run_free_bytes.is_some_and(|free| free < RUN_FULL_BYTES) {
        let detail = "/run is full on this node, so services and new mounts may fail to start here.";
        add("/run is full", detail.to_owned(), "Find the cause with: du -xh /run".to_owned());
    }
    all
}

/// The problems that affect nothing until something else fails, each with the name of its check in `lunfs doctor`.
pub(crate) fn risks(symptoms: &Symptoms, place: &str) -> Vec<(&'static str, Description)> {
    let describe = |summary: &str, detail: String, remedy: String| Description {
        health: Health::Degraded,
        summary: summary.to_owned(),
        detail,
        remedy,
        is_urgent: false,
    };
    let mut all = Vec::new();
    if let Some(program) = &symptoms.event_program
        && let Some(problem) = event_program::problem(program)
    {
        let (state, remedy) = match problem {
            Problem::CannotRun(error) => (format!("cannot run: {error}"), "Correct or remove it.".to_owned()),
            Problem::HasFailed(cause) => (
                format!("has failed {cause}"),
                format!(
                    "Its output is in the log (journalctl -t lunfs). It must exit with 0 also for events that it \
                     ignores. This report ends when you change the program, or run: lunfs clear {place}"
                ),
            ),
        };
        let [path, state] = [program.path.as_os_str().as_encoded_bytes(), state.as_bytes()].map(escape);
        let detail = format!("The event program {path} {state}. Alerts of this node are lost.");
        all.push(("events", describe("the event program fails", detail, remedy)));
    }
    if symptoms.lacks_guardian {
        let detail = "This mount has no guardian process, so programs get errors if its daemon fails.".to_owned();
        let remedy = "The log gives the cause (journalctl -t lunfs). Remove it, and mount the volume again.".to_owned();
        all.push(("guardian", describe("the mount would not outlive its daemon", detail, remedy)));
    }
    all
}
