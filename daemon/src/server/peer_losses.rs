//! Decides whether a sync covers content that another mount has lost.
//!
//! A daemon answers for the losses of its own mount, because it knows which files have been rewritten. The
//! [fault table](super::recorded_losses) answers for every other loss, also for that of a member that is silent or
//! still mounting. So a sync waits for a peer only while a loss is on record, and never fails for want of a reply.
//!
//! Only a new daemon finds a loss, and it is a new incarnation. A peer that has once replied that it has none is
//! therefore not asked again, and a sync in a cluster without losses sends no message.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use cluster::area::release::LunfsVersion;
use cluster::id::NodeId;
use fuse_mount::takeover::{PeerLosses, Rewrite, SyncCheck, Tracker};
use futures_util::future::{BoxFuture, join_all};
use node::error::one_line;
use node::runtime::ClusterHandle;
use node::runtime::platform::Clock;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::inquiries::{Inquiry, ask_member};
use super::recorded_losses::RecordedLosses;

/// How often new peers are asked, and rewrites are sent.
const POLL: Duration = Duration::from_millis(250);
const RETRY_AFTER: Duration = Duration::from_millis(50);
/// How long the sync of a file waits for a member that may know more about a recorded loss than the table.
const ANSWER_MAX: Duration = Duration::from_secs(5);
/// The rewrites that fit one inquiry. Further ones are dropped, so the syncs of their files keep failing.
const REWRITES_MAX: usize = 500;
/// [`Known::passed`] is also emptied when it reaches this size.
const PASSED_MAX: usize = 4096;

#[derive(Serialize, Deserialize)]
pub(super) struct LossReply {
    /// The ID of the mount's ledger.
    ledger: Option<u64>,
    has_loss: bool,
    fails: bool,
}

impl LossReply {
    /// `None`: the daemon cannot tell yet, or has passed on its connection.
    pub(super) fn of(tracker: Option<&Tracker>, rewritten: &[Rewrite], check: Option<SyncCheck>) -> Option<Self> {
        Some(Self {
            ledger: tracker.map(|tracker| tracker.ledger().id()),
            has_loss: tracker.is_some_and(Tracker::may_fail_syncs),
            fails: tracker.map_or(Some(false), |tracker| tracker.answer_check(rewritten, check))?,
        })
    }
}

/// The replies to one inquiry.
#[derive(Default)]
struct Replies {
    fails: bool,
    /// The ledgers whose daemons have replied.
    ledgers: Vec<u64>,
    is_incomplete: bool,
}

/// The facts that earlier replies have established.
#[derive(Default)]
struct Known {
    /// The members that have no loss.
    intact: BTreeSet<NodeId>,
    /// The members that have one.
    affected: BTreeSet<NodeId>,
    /// The checks of writers that all of `affected` have passed since the last poll. A refusing daemon can lose more.
    passed: BTreeSet<SyncCheck>,
}

struct Peers {
    cluster: ClusterHandle,
    clock: Arc<dyn Clock>,
    tracker: Weak<Tracker>,
    own_ledger: u64,
    recorded: RecordedLosses,
    known: Mutex<Known>,
    /// Some member was not known to be intact when that was last checked.
    has_suspects: AtomicBool,
    rewritten: Mutex<Vec<Rewrite>>,
    /// Held while rewrites are in flight, so that no check overtakes them.
    sending: tokio::sync::Mutex<()>,
}

/// Makes the syncs of `tracker` ask the peers, until it leaves the connection.
pub(super) fn follow(cluster: ClusterHandle, tracker: &Arc<Tracker>, recorded: RecordedLosses) {
    let (known, has_suspects, rewritten, sending) = Default::default();
    let peers = Arc::new(Peers {
        cluster,
        clock: Arc::clone(&tracker.host.clock),
        tracker: Arc::downgrade(tracker),
        own_ledger: tracker.ledger().id(),
        recorded,
        known,
        has_suspects,
        rewritten,
        sending,
    });
    tracker.peer_losses.set(Arc::<Peers>::clone(&peers)).ok();
    Arc::clone(&peers.clock).spawn(async move {
        while peers.tracker.upgrade().is_some_and(|tracker| !tracker.is_closed()) {
            // Beside a silent member, each further check would wait for its reply.
            if !peers.ask(peers.suspects(), None).await.is_incomplete {
                peers.known.lock().passed.clear();
            }
            peers.clock.sleep(POLL).await;
        }
    });
}

impl Peers {
    /// The members that may have a loss. A victim has no daemon that could reply.
    fn suspects(&self) -> BTreeSet<NodeId> {
        let (epoch, present, own) = self.cluster.present();
        let peers = present.into_iter().filter(|peer| epoch.has(peer.node) && Some(peer.node) != own);
        // 0.5.0 does not reply.
        let peers = peers.filter(|peer| !peer.version.is_some_and(LunfsVersion::is_previous_release));
        let mut ids: BTreeSet<NodeId> = peers.map(|peer| peer.node).collect();
        // A node without a lease may know no members, which must not make it forget their replies.
        let mut known = self.known.lock();
        known.intact.retain(|id| ids.remove(id) || own.is_none());
        known.affected.retain(|id| ids.contains(id) || own.is_none());
        self.has_suspects.store(!ids.is_empty(), Ordering::Relaxed);
        ids
    }

    /// Sends the rewrites and `check` to `members`.
    async fn ask(&self, members: BTreeSet<NodeId>, check: Option<SyncCheck>) -> Replies {
        let mut replies = Replies::default();
        if members.is_empty() {
            self.rewritten.lock().clear();
            return replies;
        }
        let sending = self.sending.lock().await;
        let rewritten = std::mem::take(&mut *self.rewritten.lock());
        let _sending = (!rewritten.is_empty()).then_some(sending);
        let inquiry = &Inquiry::Losses { rewritten, check };
        let ask = async |id| (id, ask_member::<LossReply>(&self.cluster, id, inquiry).await);
        for (id, reply) in join_all(members.into_iter().map(ask)).await {
            replies.is_incomplete |= reply.is_none();
            let Some(reply) = reply else { continue };
            replies.fails |= reply.fails;
            replies.ledgers.extend(reply.ledger);
            let mut known = self.known.lock();
            if !reply.has_loss {
                known.affected.remove(&id);
                known.intact.insert(id);
            } else if known.affected.insert(id) {
                known.passed.clear();
            }
        }
        replies
    }

    /// Only a daemon can tell whether a writer has recovered its file, and a database stops at a false error. So this
    /// asks only the members that are known to have a loss, and only once in each poll.
    async fn fail_writer(&self, check: SyncCheck) -> bool {
        let affected = {
            let known = self.known.lock();
            if known.affected.is_empty() || known.passed.contains(&check) {
                return false;
            }
            known.affected.clone()
        };
        let replies = self.ask(affected.clone(), Some(check)).await;
        let mut known = self.known.lock();
        if !replies.fails && !replies.is_incomplete && known.affected.is_subset(&affected) {
            if known.passed.len() >= PASSED_MAX {
                known.passed.clear();
            }
            known.passed.insert(check);
        }
        replies.fails
    }

    async fn fail_checker(&self, check: SyncCheck) -> bool {
        let began = Instant::now();
        loop {
            let epoch = self.cluster.present().0.number;
            let Replies { fails, mut ledgers, is_incomplete } = self.ask(self.suspects(), Some(check)).await;
            if fails {
                return true;
            }
            ledgers.push(self.own_ledger);
            // The open of a lost file has waited for a recovery, whose epoch follows the guardian's record. The sync of
            // the volume waits for none, and a silent member can add a record at any time.
            let settled_in = (check != SyncCheck::Volume && !is_incomplete).then_some(epoch);
            let losses = match self.recorded.other_than(&ledgers, settled_in).await {
                Ok(losses) => losses,
                Err(error) => {
                    tracing::error!(error = %one_line(&error), "a sync fails because the records of lost changes cannot be read; check the disk");
                    return true;
                }
            };
            if losses.is_empty() || !is_incomplete || check == SyncCheck::Volume || began.elapsed() > ANSWER_MAX {
                return self.recorded.covers(&losses, check);
            }
            self.clock.sleep(RETRY_AFTER).await;
        }
    }
}

impl PeerLosses for Peers {
    fn fail(&self, check: SyncCheck) -> BoxFuture<'_, bool> {
        match check {
            SyncCheck::Writer { .. } => Box::pin(self.fail_writer(check)),
            SyncCheck::Volume | SyncCheck::File { .. } => Box::pin(self.fail_checker(check)),
        }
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
