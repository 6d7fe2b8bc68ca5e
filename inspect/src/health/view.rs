//! The status of a mount, as the status page, the metrics and `lunfs top` show it.

use std::path::Path;

use control::roster::Roster;
use control::{Fencing, NodeStatus};
use monitor::{Health, Node, Status};
use mounts::client::Daemon;
use mounts::mountinfo;
use support::shell;

use super::mount::{ask, assess, failure, no_daemon, state_words};
use super::services::Services;
use super::{Problem, summarize};
use crate::text::escape;

/// The status of the mount on `point`. This does not access the mount, and blocks only if its daemon hangs.
pub fn of_mount(point: &Path) -> Status {
    let place = shell::word(point);
    let Some(daemon) = Daemon::at(point) else { return headline(&[without_daemon(point, &place)], "") };
    let mut replies = match ask(&daemon) {
        Ok(replies) => replies,
        Err(cause) => return headline(&[failure(&place, &cause)], ""),
    };
    replies.services.redact();
    let (problems, healthy) = assess(&place, daemon.device(), &replies);
    let mut status = Status { services: replies.services.view(), ..headline(&problems, &healthy) };
    if let Ok(Some(nodes)) = replies.report {
        status.epoch = Some(nodes.epoch);
        status.nodes = nodes.nodes.iter().map(node).collect();
        status.fencing = nodes.fencing.iter().map(method).collect();
    }
    status
}

/// The escaped roster of the mount on `point`, with the nodes in standby.
pub fn roster_of_mount(point: &Path) -> Option<Roster> {
    let daemon = Daemon::at(point)?;
    let mut roster = daemon.roster().ok()?.escaped(escape);
    roster.standby = Services::of(&daemon).standby();
    Some(roster)
}

fn without_daemon(point: &Path, place: &str) -> Problem {
    let mounts = mountinfo::read().unwrap_or_default();
    if let Some(mount) = mountinfo::at(&mounts, point).filter(|mount| mount.is_ours()) {
        return no_daemon(place, mount);
    }
    let detail = format!("No lunfs volume is mounted on {place}. A mount in progress logs to journalctl -t lunfs.");
    Problem { health: Health::Failed, summary: "the volume is not mounted".to_owned(), detail }
}

fn headline(problems: &[Problem], healthy: &str) -> Status {
    let (health, summary) = summarize(problems, healthy);
    let problems = problems.iter().map(|problem| problem.detail.clone()).collect();
    Status { health, summary, problems, ..Status::default() }
}

fn node(node: &NodeStatus) -> Node {
    Node {
        name: escape(node.name.as_bytes()),
        id: node.id.clone(),
        state: state_words(node.state).1,
        local: node.is_asked,
        reachable: node.is_reachable,
        heartbeat_age_ms: node.silent_ms,
        addresses: node.addresses.iter().map(ToString::to_string).collect(),
    }
}

fn method(Fencing { method, problem }: &Fencing) -> Fencing {
    let reason = |text: &str| escape(text.strip_prefix(&format!("{method}: ")).unwrap_or(text).as_bytes());
    Fencing { method: escape(method.as_bytes()), problem: problem.as_deref().map(reason) }
}
