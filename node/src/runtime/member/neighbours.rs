//! Watches the daemons of same-host peers from the time they become members. The kernel reports the exit of one at
//! once, long before its heartbeats are missed.

use std::collections::BTreeMap;

use cluster::area::person::Host;
use cluster::engine::Engine;
use cluster::engine::io as membership;
use cluster::id::NodeId;
use futures_util::future::AbortHandle;

use super::Member;
use crate::engine::io::Input;

/// The members and victims on this machine, each with the task that waits for its exit.
#[derive(Debug, Default)]
pub(super) struct Neighbours(BTreeMap<NodeId, AbortHandle>);

impl Neighbours {
    /// Begins to watch the epoch's new same-host members, and stops watching nodes that the epoch omits.
    pub(super) fn watch(&mut self, member: &Member, membership: &Engine) {
        let epoch = membership.epoch();
        self.0.retain(|node, task| {
            let stays = epoch.has(*node) || epoch.victims.iter().any(|victim| victim.node == *node);
            if !stays {
                task.abort();
            }
            stays
        });
        for node in epoch.members.iter().filter(|node| node.nonce != membership.nonce()) {
            let Some(host) = membership.person(node.nonce).map(|person| person.host) else { continue };
            if member.0.fencer.host().same_boot(&host) {
                let watched = || member.clock().spawn_abortable(tell_exit(member.clone(), *node, host));
                self.0.entry(*node).or_insert_with(watched);
            }
        }
    }

    /// Stops all watching. The next incarnation starts its own.
    pub(super) fn clear(&mut self) {
        std::mem::take(&mut self.0).into_values().for_each(|task| task.abort());
    }
}

/// Waits until the daemon of a peer has exited, and reports that to the membership.
async fn tell_exit(member: Member, node: NodeId, host: Host) {
    match member.fencer().wait_for_exit(host).await {
        Ok(in_doubt) => {
            tracing::info!(%node, writes_in_flight = in_doubt, "daemon of same-host peer exited");
            member.tell(Input::Membership(membership::Input::Exited { node, in_doubt }));
        }
        // Its missing heartbeats will reveal a failure instead.
        Err(error) => tracing::debug!(%node, %error, "cannot monitor the daemon of a same-host peer"),
    }
}
