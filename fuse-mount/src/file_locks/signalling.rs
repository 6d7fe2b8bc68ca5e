//! Lets daemons signal each other through locks, blocking callbacks and glimpses. Any master can carry these, whatever
//! its release. The grace period and the witness protocol are built on them.

use std::time::Duration;

use dlm::{Class, GlimpseId, Input, LockId, Mode, Output, RequestFlags, ResourceName};
use fs_core::types::fast::HashMap;
use node::runtime::member::Member;
use node::runtime::platform::Clock;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};

const INCARNATION_POLL: Duration = Duration::from_millis(500);

/// The resource of `class` that belongs to one incarnation.
pub(super) fn resource_of(class: Class, node: dlm::NodeId) -> ResourceName {
    ResourceName { class, number: u64::from(node.slot) << 32 | u64::from(node.generation), generation: 0 }
}

/// The locks and glimpses of one signalling protocol.
pub(super) struct SignallingLocks {
    member: Member,
    /// `None`: the node has left.
    locks: Mutex<Option<HashMap<LockId, SignallingEntry>>>,
    glimpses: Mutex<HashMap<GlimpseId, oneshot::Sender<Option<Vec<u8>>>>>,
}

struct SignallingEntry {
    events: mpsc::UnboundedSender<SignallingEvent>,
    is_granted: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SignallingEvent {
    Granted,
    Blocking,
    Glimpsed(Glimpse),
}

/// A peer's glimpse, to which [`SignallingLocks::reply_to_glimpse`] replies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Glimpse {
    pub(super) requester: dlm::NodeId,
    id: GlimpseId,
}

/// A lock, or a request for one. Dropping it releases or cancels it.
pub(super) struct SignallingGuard<'a> {
    owner: &'a SignallingLocks,
    lock: LockId,
    events: mpsc::UnboundedReceiver<SignallingEvent>,
}

impl SignallingGuard<'_> {
    /// Waits for `event`. `None`: the request was refused, or the node has left.
    pub(super) async fn until(&mut self, event: SignallingEvent) -> Option<()> {
        while self.events.recv().await? != event {}
        Some(())
    }

    /// Waits for a peer's glimpse of this lock. `None`: the node has left.
    pub(super) async fn next_glimpse(&mut self) -> Option<Glimpse> {
        loop {
            if let SignallingEvent::Glimpsed(glimpse) = self.events.recv().await? {
                return Some(glimpse);
            }
        }
    }
}

impl Drop for SignallingGuard<'_> {
    fn drop(&mut self) {
        self.events.close();
        let lock = self.lock;
        let mut locks = self.owner.locks.lock();
        let Some(is_granted) = locks.as_ref().and_then(|locks| locks.get(&lock)).map(|entry| entry.is_granted) else {
            return;
        };
        if is_granted && let Some(entries) = locks.as_mut() {
            entries.remove(&lock);
        }
        drop(locks);
        self.owner.unlock_or_cancel(lock, is_granted);
    }
}

impl SignallingLocks {
    pub(super) fn new(member: Member) -> Self {
        Self { member, locks: Mutex::new(Some(HashMap::default())), glimpses: Mutex::default() }
    }

    /// The lock manager's ID of this incarnation.
    pub(super) fn local_node(&self) -> Option<dlm::NodeId> {
        self.member.inspect(|node| node.locks().map(|locks| locks.me()))
    }

    /// Completes when this node is no longer `incarnation`. A node that resumes after an eviction is a new incarnation.
    pub(super) async fn until_new_incarnation(&self, incarnation: dlm::NodeId, clock: &dyn Clock) {
        while self.local_node() == Some(incarnation) {
            clock.sleep(INCARNATION_POLL).await;
        }
    }

    fn unlock_or_cancel(&self, lock: LockId, is_granted: bool) {
        self.member
            .lock(if is_granted { Input::Unlock { lock, value: None, payload: None } } else { Input::Cancel { lock } })
            .ok();
    }

    /// Handles an event of the lock manager. Returns whether it concerned one of these locks or glimpses.
    pub(super) fn on_event(&self, event: &Output) -> bool {
        let lock = match event {
            Output::Glimpsed { glimpse, value } => {
                let Some(sender) = self.glimpses.lock().remove(glimpse) else { return false };
                sender.send(value.as_deref().map(Vec::from)).ok();
                return true;
            }
            Output::Granted { lock, .. }
            | Output::Refused { lock, .. }
            | Output::Blocking { lock, .. }
            | Output::GlimpseCallback { lock, .. } => *lock,
            _ => return false,
        };
        let mut guard = self.locks.lock();
        let Some(locks) = guard.as_mut() else { return false };
        let Some(entry) = locks.get_mut(&lock) else { return false };
        match *event {
            Output::Blocking { .. } => _ = entry.events.send(SignallingEvent::Blocking),
            Output::GlimpseCallback { requester, glimpse, .. } => {
                _ = entry.events.send(SignallingEvent::Glimpsed(Glimpse { requester, id: glimpse }))
            }
            Output::Granted { .. } if entry.events.send(SignallingEvent::Granted).is_ok() => entry.is_granted = true,
            _ => {
                locks.remove(&lock);
                drop(guard);
                if matches!(event, Output::Granted { .. }) {
                    self.unlock_or_cancel(lock, true);
                }
            }
        }
        true
    }

    /// Releases all locks, and takes no more.
    pub(super) fn close(&self) {
        let mut locks: Vec<_> = self.locks.lock().take().into_iter().flatten().collect();
        locks.sort_unstable_by_key(|(lock, _)| *lock);
        for (lock, entry) in locks {
            self.unlock_or_cancel(lock, entry.is_granted);
        }
        self.glimpses.lock().clear();
    }

    pub(super) async fn acquire(&self, name: ResourceName, mode: Mode, try_only: bool) -> Option<SignallingGuard<'_>> {
        self.locks.lock().as_ref()?;
        let (sender, events) = mpsc::unbounded_channel();
        let mut id = None;
        let requested = self.member.new_lock(|lock| {
            self.locks
                .lock()
                .as_mut()
                .map(|locks| locks.insert(lock, SignallingEntry { events: sender, is_granted: false }));
            id = Some(lock);
            Input::Request { lock, name, mode, flags: RequestFlags { try_only, alternate: None } }
        });
        let mut guard = SignallingGuard { owner: self, lock: id?, events };
        requested.ok()?;
        guard.until(SignallingEvent::Granted).await.map(|()| guard)
    }

    /// Fetches a value from the exclusive holder of `name`. `None`: there is no such holder, or it has no value.
    pub(super) async fn glimpse(&self, name: ResourceName) -> Option<Vec<u8>> {
        let (sender, value) = oneshot::channel();
        let make_input = |glimpse| {
            self.glimpses.lock().insert(glimpse, sender);
            Input::Glimpse { glimpse, name }
        };
        self.member.new_glimpse(make_input).ok()?;
        value.await.ok()?
    }

    pub(super) fn reply_to_glimpse(&self, glimpse: Glimpse, value: Option<Vec<u8>>) {
        self.member.lock(Input::GlimpseCallback { requester: glimpse.requester, glimpse: glimpse.id, value }).ok();
    }
}
