//! Sends this node's glimpses and its queries for the holders of a glock, and matches the replies to them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use dlm::{GlimpseId, Misuse};
use fs_core::glock::service::Name;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::engine::bridge;
use crate::runtime::member::Member;

/// How long to wait for the holders of a lock. The reply is immediate unless a recovery is running or the network is
/// slow, and callers can do without it.
const HOLDERS_MAX: Duration = Duration::from_secs(1);

/// The glimpses and holder queries in flight. Each gets a reply, even if its requester is gone by then.
#[derive(Default)]
pub(super) struct PendingGlimpses {
    pending: Mutex<BTreeMap<GlimpseId, ReplySender>>,
}

enum ReplySender {
    Value(oneshot::Sender<Option<Arc<[u8]>>>),
    Holders(oneshot::Sender<Vec<dlm::NodeId>>),
}

impl PendingGlimpses {
    fn submit(
        &self,
        member: &Member,
        reply_to: ReplySender,
        build: impl FnOnce(GlimpseId) -> dlm::Input,
    ) -> Result<(), Misuse> {
        member.new_glimpse(|glimpse| {
            self.pending.lock().insert(glimpse, reply_to);
            build(glimpse)
        })
    }

    /// Glimpses a glock: returns the lock value block that its holder supplies.
    pub(super) async fn lvb(&self, member: &Member, name: Name) -> Option<Arc<[u8]>> {
        let (sender, reply) = oneshot::channel();
        let name = bridge::resource(name);
        self.submit(member, ReplySender::Value(sender), |glimpse| dlm::Input::Glimpse { glimpse, name }).ok()?;
        reply.await.ok()?
    }

    /// The peers that hold a glock. `None` if no reply arrives in time.
    pub(super) async fn holders(&self, member: &Member, name: Name) -> Option<Vec<dlm::NodeId>> {
        let (sender, reply) = oneshot::channel();
        let name = bridge::resource(name);
        self.submit(member, ReplySender::Holders(sender), |glimpse| dlm::Input::WhoHolds { glimpse, name }).ok()?;
        member.clock().timeout(HOLDERS_MAX, reply).await?.ok()
    }

    /// The names of the peers that hold a glock. If no reply arrives in time, those of the unresponsive nodes.
    pub(super) async fn names_of_holders(&self, member: &Member, name: Name) -> Vec<String> {
        let reply = self.holders(member, name).await;
        let (statuses, times) = member
            .inspect(|node| (node.membership().peer_statuses(member.now()), node.membership().epoch().lease.times()));
        // Without an answer, the request waits for a member that does not respond: the master or the directory node.
        let unresponsive =
            statuses.iter().filter(|status| !status.is_reachable && status.heartbeat_age >= times.net_silent());
        let holders =
            reply.unwrap_or_else(|| unresponsive.map(|status| crate::engine::lock_node(status.node)).collect());
        let name_of = |holder: &dlm::NodeId| {
            let known = statuses.iter().find(|status| crate::engine::lock_node(status.node) == *holder);
            known.map_or_else(|| holder.to_string(), |status| status.descriptor.name.clone())
        };
        holders.iter().map(name_of).collect()
    }

    pub(super) fn on_glimpse_reply(&self, glimpse: GlimpseId, lvb: Option<Arc<[u8]>>) {
        if let Some(ReplySender::Value(requester)) = self.take(glimpse) {
            requester.send(lvb).ok();
        }
    }

    pub(super) fn on_holders_reply(&self, glimpse: GlimpseId, holders: Vec<dlm::NodeId>) {
        if let Some(ReplySender::Holders(requester)) = self.take(glimpse) {
            requester.send(holders).ok();
        }
    }

    fn take(&self, glimpse: GlimpseId) -> Option<ReplySender> {
        self.pending.lock().remove(&glimpse)
    }

    /// Fails all requests in flight, because no reply will come.
    pub(super) fn end(&self) {
        self.pending.lock().clear();
    }
}
