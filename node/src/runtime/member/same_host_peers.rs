//! Watches the daemons of same-host peers from the time they become members. The kernel reports the exit of one at
//! once, long before its heartbeats are missed.

use std::collections::BTreeMap;

use cluster::area::descriptor::HostProcess;
use cluster::engine::Engine;
use cluster::engine::io as membership;
use cluster::id::NodeId;
use futures_util::future::AbortHandle;

use super::Member;

/// The members and victims on this machine, each with the task that waits for its exit.
#[derive(Debug, Default)]
pub(super) struct SameHostPeers(BTreeMap<NodeId, AbortHandle>);

impl SameHostPeers {
    /// Begins to watch the epoch's new same-host members, and stops watching nodes that the epoch omits.
    pub(super) fn watch(&mut self, member: &Member, membership: &Engine) {
        let epoch = membership.epoch();
        self.0.retain(|node, task| {
            let stays = epoch.has(*node) || epoch.has_victim(*node);
            if !stays {
                task.abort();
            }
            stays
        });
        for node in epoch.members.iter().filter(|node| node.nonce != membership.nonce()) {
            let Some(host) = membership.descriptor(node.nonce).map(|descriptor| descriptor.host) else { continue };
            if member.0.fencer.host().same_boot(&host) {
                let watched = || member.clock().spawn_abortable(report_exit(member.clone(), *node, host));
                self.0.entry(*node).or_insert_with(watched);
            }
        }
    }

    /// Stops all watching. The next incarnation starts its own.
    pub(super) fn clear(&mut self) {
        for task in std::mem::take(&mut self.0).into_values() {
            task.abort();
        }
    }
}

/// Waits until the daemon of a peer has exited, and reports that to the membership.
async fn report_exit(member: Member, node: NodeId, host: HostProcess) {
    match member.fencer().wait_for_exit(host).await {
        Ok(has_write_in_flight) => {
            tracing::info!(%node, writes_in_flight = has_write_in_flight, "daemon of same-host peer exited");
            member.input(membership::Input::Exited { node, in_doubt: has_write_in_flight });
        }
        // Its missing heartbeats will reveal a failure instead.
        Err(error) => tracing::debug!(%node, %error, "cannot monitor the daemon of a same-host peer"),
    }
}
