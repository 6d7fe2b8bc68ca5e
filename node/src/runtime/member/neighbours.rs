//! Other nodes of this machine. Their processes are watched from the time they are members: the kernel tells at once when one exits.

use std::collections::BTreeMap;

use cluster::area::person::Host;
use cluster::engine::Engine;
use cluster::engine::io as membership;
use cluster::id::NodeId;
use futures_util::future::AbortHandle;

use super::Member;
use crate::engine::io::Input;

/// Members and victims on this machine, each with the task that waits for its end.
#[derive(Debug, Default)]
pub(super) struct Neighbours(BTreeMap<NodeId, AbortHandle>);

impl Neighbours {
    /// Watches whoever is new in the epoch, and nobody who is not in it any more.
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

    /// The next life watches anew.
    pub(super) fn clear(&mut self) {
        std::mem::take(&mut self.0).into_values().for_each(|task| task.abort());
    }
}

/// Waits until the process of a node has exited, and says so.
async fn tell_exit(member: Member, node: NodeId, host: Host) {
    match member.fencer().wait_for_exit(host).await {
        Ok(in_doubt) => {
            tracing::info!(%node, writes_in_flight = in_doubt, "daemon of same-host peer exited");
            member.tell(Input::Membership(membership::Input::Exited { node, in_doubt }));
        }
        // It is found out by its silence.
        Err(error) => tracing::debug!(%node, %error, "cannot monitor the daemon of a same-host peer"),
    }
}
