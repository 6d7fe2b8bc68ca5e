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
pub(super) struct Questions {
    open: Mutex<BTreeMap<GlimpseId, Asked>>,
}

enum Asked {
    Value(oneshot::Sender<Option<Arc<[u8]>>>),
    Holders(oneshot::Sender<Vec<dlm::NodeId>>),
}

impl Questions {
    fn ask(&self, member: &Member, asked: Asked, question: impl FnOnce(GlimpseId) -> dlm::Input) -> Result<(), Misuse> {
        member.new_glimpse(|glimpse| {
            self.open.lock().insert(glimpse, asked);
            question(glimpse)
        })
    }

    /// Glimpses a glock: returns the lock value block that its holder supplies.
    pub(super) async fn value(&self, member: &Member, name: Name) -> Option<Arc<[u8]>> {
        let (sender, answer) = oneshot::channel();
        let name = bridge::resource(name);
        self.ask(member, Asked::Value(sender), |glimpse| dlm::Input::Glimpse { glimpse, name }).ok()?;
        answer.await.ok()?
    }

    /// The peers that hold a glock. Empty if no reply arrives in time.
    pub(super) async fn holders(&self, member: &Member, name: Name) -> Vec<dlm::NodeId> {
        self.ask_holders(member, name).await.unwrap_or_default()
    }

    async fn ask_holders(&self, member: &Member, name: Name) -> Option<Vec<dlm::NodeId>> {
        let (sender, answer) = oneshot::channel();
        let name = bridge::resource(name);
        self.ask(member, Asked::Holders(sender), |glimpse| dlm::Input::WhoHolds { glimpse, name }).ok()?;
        member.clock().timeout(HOLDERS_MAX, answer).await?.ok()
    }

    /// The names of the peers that hold a glock. If no reply arrives in time, those of the unresponsive nodes.
    pub(super) async fn names_of_holders(&self, member: &Member, name: Name) -> Vec<String> {
        let answer = self.ask_holders(member, name).await;
        let (standings, times) =
            member.look(|node| (node.membership().standings(member.now()), node.membership().epoch().lease.times()));
        // Without an answer, the request waits for a member that does not respond: the master or the directory node.
        let silent = standings.iter().filter(|standing| !standing.is_heard && standing.silent >= times.net_silent());
        let holders =
            answer.unwrap_or_else(|| silent.map(|standing| crate::engine::lock_node(standing.node)).collect());
        let called = |holder: &dlm::NodeId| {
            let known = standings.iter().find(|standing| crate::engine::lock_node(standing.node) == *holder);
            known.map_or_else(|| holder.to_string(), |standing| standing.person.name.clone())
        };
        holders.iter().map(called).collect()
    }

    pub(super) fn answered(&self, glimpse: GlimpseId, value: Option<Arc<[u8]>>) {
        if let Some(Asked::Value(asker)) = self.take(glimpse) {
            asker.send(value).ok();
        }
    }

    pub(super) fn named(&self, glimpse: GlimpseId, holders: Vec<dlm::NodeId>) {
        if let Some(Asked::Holders(asker)) = self.take(glimpse) {
            asker.send(holders).ok();
        }
    }

    fn take(&self, glimpse: GlimpseId) -> Option<Asked> {
        self.open.lock().remove(&glimpse)
    }

    /// Fails all requests in flight, because no reply will come.
    pub(super) fn end(&self) {
        self.open.lock().clear();
    }
}
