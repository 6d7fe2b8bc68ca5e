//! The versions, the nodes in standby and the offline nodes in `lunfs status`.

use control::Nodes;
use control::roster::{Offline, Roster};
use mounts::client::{ControlError, Daemon};

use super::{Health, Problem};
use crate::text::escape;

/// The nodes in the order of their names, and the escaped roster.
pub(super) fn nodes_of(daemon: &Daemon) -> Result<(Option<Nodes>, Roster), ControlError> {
    let Some(mut nodes) = daemon.nodes()? else { return Ok((None, Roster::default())) };
    nodes.nodes.sort_by(|a, b| a.name.cmp(&b.name));
    let mut roster = daemon.roster()?;
    // A node may have gone between the two replies.
    roster.offline.retain(|offline| nodes.nodes.iter().all(|node| node.name != offline.name));
    Ok((Some(nodes), roster.escaped(escape)))
}

/// One problem for each node that has failed.
pub(super) fn problems(roster: &Roster, place: &str) -> Vec<Problem> {
    let problem = |Offline { name, .. }: &Offline| Problem {
        health: Health::Degraded,
        summary: format!("node {name} failed and is offline"),
        detail: format!(
            "Node {name} failed and has not returned. It holds no locks. If it is still mounted, it rejoins once it \
             reaches the network and the disk. Otherwise mount the volume on it again, or if it is retired, run: \
             lunfs forget {place} {name}"
        ),
    };
    let unreadable = roster.error.iter().map(|error| Problem {
        health: Health::Degraded,
        summary: "the list of offline nodes may be incomplete".to_owned(),
        detail: format!("The list of offline nodes cannot be read or written: {error}. Check the disk (dmesg)."),
    });
    roster.offline.iter().filter(|node| node.has_failed).map(problem).chain(unreadable).collect()
}

/// The end of the summary of a healthy volume.
pub(super) fn remark(roster: &Roster) -> String {
    let part = |count: usize, state: &str| if count == 0 { String::new() } else { format!(", {count} {state}") };
    part(roster.standby.len(), "in standby") + &part(roster.offline.len(), "offline")
}
