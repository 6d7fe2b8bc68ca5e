//! A node that was evicted but not fenced [resumes](cluster::engine::resume) with its open files.
//!
//! The filesystem notices only a long suspension. The lease gate stays closed from the eviction until an epoch has
//! made the new incarnation the recoverer of the old one. Instead of a replay, the journal then gets its new writer.

use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use cluster::engine::stall::StallInput;
use cluster::id::{NodeId, Tick};
use fs_core::fs::Fs;
use parking_lot::Mutex;

use super::locks::writer;
use super::{Core, Sharing, Stage, recovery};
use crate::engine::io::Input;
use crate::linux::clock::now;
use crate::runtime::member::Member;

#[derive(Default)]
pub(super) struct Resume {
    fs: OnceLock<Weak<Fs>>,
    attempt: Mutex<Option<Attempt>>,
    /// A peer whose stream was lost, and the earliest end of a lease that is renewed after that.
    lost_stream: Mutex<Option<(dlm::NodeId, Tick)>>,
}

struct Attempt {
    predecessor: NodeId,
    /// The lease of the new incarnation, which does not open the gate yet; `None`: it does.
    withheld: Option<Tick>,
}

impl Sharing {
    /// From now on the node tries to resume after an eviction.
    pub fn resume_with(&self, fs: &Arc<Fs>) {
        self.core.locks.resume.fs.set(Arc::downgrade(fs)).ok();
    }
}

impl Resume {
    fn fs(&self) -> Option<Arc<Fs>> {
        self.fs.get()?.upgrade()
    }

    /// Whether the gate must stay closed although there is a lease until `until`.
    fn withholds(&self, until: Tick) -> bool {
        let mut attempt = self.attempt.lock();
        attempt.as_mut().and_then(|attempt| attempt.withheld.as_mut()).map(|withheld| *withheld = until).is_some()
    }

    pub(super) fn is_predecessor(&self, node: NodeId) -> bool {
        self.attempt.lock().as_ref().is_some_and(|attempt| attempt.predecessor == node)
    }

    /// A new incarnation has joined. Returns whether it is the successor of the mounted one.
    pub(super) fn joined(&self, node: NodeId) -> bool {
        let is_awaited = self.attempt.lock().as_ref().is_some_and(|attempt| attempt.withheld.is_some());
        self.fs().filter(|_| is_awaited).map(|fs| fs.set_journal_writer(writer(node))).is_some()
    }
}

impl Core {
    /// Peers drop the stream of a node that they evict, and the node may notice that first. It therefore leaves only
    /// if its next heartbeat shows that it is still a member. Until then the loss can only delay lock requests.
    pub(super) fn on_stream_lost(&self, member: &Member, peer: dlm::NodeId) {
        let times = member.look(|node| node.membership().epoch().lease.times());
        let until = Tick(now().after(times.lease).0.saturating_sub(times.gate_guard().0));
        self.locks.resume.lost_stream.lock().get_or_insert((peer, until));
    }

    /// The lease was renewed. Returns whether the gate must stay as it is.
    pub(super) fn intercept_lease(&self, member: &Member, until: Tick) -> bool {
        let lost = self.locks.resume.lost_stream.lock().take_if(|(_, earliest)| until >= *earliest);
        if let Some((peer, _)) = lost {
            self.end(&format!("messages to or from node {peer} were lost"));
            self.leave_to_others(member);
        }
        lost.is_some() || self.locks.resume.withholds(until)
    }

    /// The incarnation `node` is over. Returns whether this node tries to resume.
    pub(super) fn try_resume(&self, member: &Member, node: NodeId) -> bool {
        let is_serving = *self.stage.borrow() == Stage::Member && !self.has_ended.load(Ordering::Relaxed);
        let (may_resume, lease) = member.look(|node| (node.membership().may_resume(), node.membership().epoch().lease));
        let resumes = may_resume && is_serving && self.locks.resume.fs().is_some();
        *self.locks.resume.attempt.lock() = resumes.then_some(Attempt { predecessor: node, withheld: Some(Tick(0)) });
        *self.locks.resume.lost_stream.lock() = None;
        if resumes {
            tracing::warn!("this node was evicted but not fenced; I/O is suspended while it rejoins with its locks");
            self.gate.open_until(Tick(0));
            self.take_pages_back().detach_all();
            let (member, gate) = (member.clone(), Arc::clone(&self.gate));
            self.runtime.spawn(async move {
                gate.drained(Duration::from_millis(lease.times().drain().as_ms())).await;
                member.tell_stall(StallInput::Resume);
            });
        }
        resumes
    }

    /// This node is the recoverer of its predecessor.
    pub(super) fn finish_resume(&self, member: &Member, predecessor: NodeId) {
        let until = self.locks.resume.attempt.lock().as_mut().and_then(|attempt| attempt.withheld.take());
        let (Some(until), Some(fs)) = (until, self.locks.resume.fs()) else { return };
        self.gate.open_until(until);
        let member = member.clone();
        self.runtime.spawn(async move {
            // On an error the filesystem withdraws, and a peer recovers both incarnations.
            if fs.record_journal_writer().await.is_ok() {
                tracing::info!("rejoined the cluster; I/O resumed");
                member.tell(recovery::nothing_scanned(predecessor));
                member.tell(Input::Replayed { victim: predecessor });
            }
        });
    }
}
