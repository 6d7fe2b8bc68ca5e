//! Asks the peers whether a sync covers content that they have lost.
//!
//! Only a new daemon finds a loss, and it is a new incarnation. A peer that has once replied that it has none is
//! therefore not asked again, and a sync in a cluster without losses sends no message.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use node::runtime::ClusterHandle;
use node::runtime::platform::Clock;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::in_use::is_before_0_6;
use super::inquiries::{Inquiry, ask};
use super::recorded_losses::RecordedLosses;
use crate::control::faults::Report;
use crate::takeover::{PeerLosses, Rewrite, SyncCheck, Tracker};

/// How often new peers are asked, and rewrites are sent.
const POLL: Duration = Duration::from_millis(250);
const RETRY_AFTER: Duration = Duration::from_millis(20);
const WARN_AFTER: Duration = Duration::from_secs(5);
/// A sync fails if a member has not replied for this long whether it has a loss. A silent one is evicted much earlier.
const ANSWER_MAX: Duration = Duration::from_secs(60);
/// The rewrites that fit one inquiry. Further ones are dropped, so the syncs of their files keep failing.
const REWRITES_MAX: usize = 500;

#[derive(Serialize, Deserialize)]
pub(super) struct LossReply {
    has_loss: bool,
    /// Whether the check fails. `None`: ask again.
    fails: Option<bool>,
}

impl LossReply {
    pub(super) fn of(tracker: Option<&Tracker>, rewritten: &[Rewrite], check: Option<SyncCheck>) -> Self {
        let tracker = tracker.filter(|tracker| tracker.may_fail_syncs());
        let fails = tracker.map_or(Some(false), |tracker| tracker.answer_check(rewritten, check));
        Self { has_loss: tracker.is_some(), fails }
    }
}

struct Peers {
    cluster: ClusterHandle,
    clock: Arc<dyn Clock>,
    tracker: Weak<Tracker>,
    recorded: RecordedLosses,
    /// The members that have no loss.
    intact: Mutex<BTreeSet<String>>,
    /// Some member was not among them when that was last checked.
    has_suspects: AtomicBool,
    rewritten: Mutex<Vec<Rewrite>>,
    /// Held while rewrites are in flight, so that no check overtakes them.
    sending: tokio::sync::Mutex<()>,
}

/// Makes the syncs of `tracker` ask the peers, until it leaves the connection.
pub(super) fn follow(cluster: ClusterHandle, tracker: &Arc<Tracker>, recorded: RecordedLosses) {
    let (intact, has_suspects, rewritten, sending) = Default::default();
    let clock = Arc::clone(&tracker.host.clock);
    let peers = Arc::new(Peers {
        cluster,
        clock,
        tracker: Arc::downgrade(tracker),
        recorded,
        intact,
        has_suspects,
        rewritten,
        sending,
    });
    tracker.peer_losses.set(Arc::<Peers>::clone(&peers)).ok();
    Arc::clone(&peers.clock).spawn(async move {
        while peers.tracker.upgrade().is_some_and(|tracker| !tracker.is_closed()) {
            peers.ask(None).await;
            peers.clock.sleep(POLL).await;
        }
    });
}

impl Peers {
    /// The members that may have a loss. A victim has no daemon that could reply.
    fn suspects(&self) -> BTreeSet<String> {
        let (epoch, present, own) = self.cluster.present();
        let peers = present.into_iter().filter(|peer| epoch.has(peer.node) && Some(peer.node) != own);
        // Those releases do not reply.
        let peers = peers.filter(|peer| !peer.version.is_some_and(is_before_0_6));
        let mut ids: BTreeSet<String> = peers.map(|peer| peer.node.to_string()).collect();
        // A node without a lease may know no members, which must not make it forget their replies.
        let mut intact = self.intact.lock();
        intact.retain(|id| ids.remove(id) || own.is_none());
        self.has_suspects.store(!ids.is_empty(), Ordering::Relaxed);
        ids
    }

    /// The incarnations that an inquiry goes to, in the order of its replies. A daemon that resumes after an eviction
    /// is a new incarnation.
    fn asked(&self) -> Vec<String> {
        let (_, present, own) = self.cluster.present();
        present.into_iter().filter(|peer| Some(peer.node) != own).map(|peer| peer.node.to_string()).collect()
    }

    async fn is_on_record(&self, check: SyncCheck) -> bool {
        let epoch = self.cluster.present().0.number;
        let answering = self.suspects();
        let has_own_loss = self.tracker.upgrade().is_some_and(|tracker| tracker.may_fail_syncs());
        let answered = |report: &Report| if report.is_local { has_own_loss } else { answering.contains(&report.id) };
        self.recorded.fail(check, epoch, answered).await
    }

    /// Whether `check` fails on a peer. `None`: one has not replied.
    async fn ask(&self, check: Option<SyncCheck>) -> Option<bool> {
        let mut suspects = self.suspects();
        if suspects.is_empty() {
            self.rewritten.lock().clear();
            return Some(false);
        }
        let sending = self.sending.lock().await;
        let rewritten = std::mem::take(&mut *self.rewritten.lock());
        let _sending = (!rewritten.is_empty()).then_some(sending);
        let asked = self.asked();
        let replies = ask::<LossReply>(&self.cluster, &Inquiry::Losses { rewritten, check }).await;
        let mut fails = false;
        if asked != self.asked() {
            return None;
        }
        for (id, (_, reply)) in asked.into_iter().zip(replies) {
            let Some(reply) = reply.filter(|reply| reply.fails.is_some()) else { continue };
            fails |= reply.fails == Some(true);
            if suspects.remove(&id) && !reply.has_loss {
                self.intact.lock().insert(id);
            }
        }
        (fails || suspects.is_empty()).then_some(fails)
    }
}

impl PeerLosses for Peers {
    fn fail(&self, check: SyncCheck) -> BoxFuture<'_, bool> {
        Box::pin(async move {
            let (began, mut has_warned) = (Instant::now(), false);
            while began.elapsed() < ANSWER_MAX {
                if let Some(fails) = self.ask(Some(check)).await {
                    return fails || self.is_on_record(check).await;
                }
                if began.elapsed() > WARN_AFTER && !std::mem::replace(&mut has_warned, true) {
                    let nodes = Vec::from_iter(self.suspects()).join(", ");
                    tracing::warn!(%nodes, "a sync waits for peers to report whether they have lost changes");
                }
                self.clock.sleep(RETRY_AFTER).await;
            }
            tracing::error!(
                "a sync fails because a peer does not report whether it has lost changes; see 'lunfs status'"
            );
            true
        })
    }

    fn note_rewritten(&self, rewrite: Rewrite) {
        if self.has_suspects.load(Ordering::Relaxed) {
            let mut rewritten = self.rewritten.lock();
            if rewritten.len() < REWRITES_MAX {
                rewritten.push(rewrite);
            }
        }
    }
}
