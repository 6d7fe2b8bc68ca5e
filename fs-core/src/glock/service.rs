//! What a node needs from a lock manager. Alone on a volume, everything is granted.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::future::Future;
use std::ops::Range;
use std::pin::Pin;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::error::FsError;
use crate::format::log::Writer;
use crate::journal::owner::Owner;
use crate::stats::Contention;
use crate::types::InodeNo;
pub use crate::types::lock::{Kind, Name};

impl Name {
    /// The content of the quota file: all users and groups at once. It is not that inode's lock, so that a directory on a
    /// damaged volume which names the quota file makes nobody wait for himself.
    pub const QUOTAS: Self = Self { kind: Kind::Quota, number: Owner::QUOTAS.number().0 };
}

/// Modes of a glock. Each allows what those before it allow.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Mode {
    /// Not held.
    Unlocked,
    /// To read.
    Shared,
    /// To change.
    Exclusive,
}

impl Mode {
    /// Holding this mode allows what `other` allows.
    #[must_use]
    pub const fn covers(self, other: Self) -> bool {
        self as u8 >= other as u8
    }
}

impl std::fmt::Display for Mode {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Unlocked => "UN",
            Self::Shared => "SH",
            Self::Exclusive => "EX",
        })
    }
}

/// What comes of a wish for a lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Grant {
    /// The node has it. Others may have had it until just now.
    Anew,
    /// The node has it in another mode, and nobody else has had it exclusively meanwhile.
    Still,
    /// What the node held, it holds. Others have it as well, and the wish was not to wait; or another one that has it wants the same as
    /// this node: then one of the two has to let go of it first.
    Refused,
}

/// Answers a wish for a lock.
pub type Answer<'a> = Pin<Box<dyn Future<Output = Result<Grant, FsError>> + Send + 'a>>;

/// Ready when something is done.
pub type Done<'a> = Pin<Box<dyn Future<Output = ()> + Send + 'a>>;

/// What somebody tells of a thing; `None`: ask for its lock.
pub type Told<'a> = Pin<Box<dyn Future<Output = Option<Arc<[u8]>>> + Send + 'a>>;

/// This node among those that share the volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Neighbours {
    /// This node.
    pub me: Writer,
    /// The others that live, and those that are dead and not yet recovered: their journals are not free.
    pub others: BTreeSet<Writer>,
}

/// A lock manager.
pub trait LockService: Send + Sync + 'static {
    /// `None`: the node has the volume for itself, and is never asked for a lock.
    fn neighbours(&self) -> Option<Neighbours>;

    /// `demands` is where it says what others want. Called once, before any lock is asked for.
    fn ask_by(&self, demands: Arc<Demands>);

    /// Answers when this node holds `name` in `mode`, converting what it held before; if it `waits` not, at once.
    fn acquire(&self, name: Name, mode: Mode, waits: bool) -> Answer<'_>;

    /// Asks the node that may change what `name` covers for a few bytes about it ([`Demands::ask`]), and leaves the lock there.
    fn glimpse(&self, _name: Name) -> Told<'_> {
        Box::pin(std::future::ready(None))
    }

    /// The names of the other nodes that hold `name`, for messages. Empty if they cannot be determined promptly.
    fn holder_names(&self, _name: Name) -> Pin<Box<dyn Future<Output = Vec<String>> + Send + '_>> {
        Box::pin(std::future::ready(Vec::new()))
    }

    /// Whether a peer that sends heartbeats holds `name`. False if a failed node, or its recovery, blocks the lock.
    fn is_held_by_live_peer(&self, _name: Name) -> Pin<Box<dyn Future<Output = bool> + Send + '_>> {
        Box::pin(std::future::ready(true))
    }

    /// Whether a mount joins the freeze of a peer instead of failing.
    #[doc(hidden)]
    fn mounts_frozen(&self) -> bool {
        false
    }

    /// Whether peers may be about to evict this node. Each change is then committed before it completes.
    #[doc(hidden)]
    fn is_cut_off(&self) -> bool {
        false
    }

    /// What this node has locked it has: nobody else can have been given it meanwhile.
    fn is_in_force(&self) -> bool {
        true
    }

    /// Ready when that is so again.
    ///
    /// # Errors
    /// `Withdrawn`: never again.
    fn in_force(&self) -> Pin<Box<dyn Future<Output = Result<(), FsError>> + Send + '_>> {
        Box::pin(std::future::ready(Ok(())))
    }

    /// Somebody outside of the filesystem, as the kernel, gets a part of a file to keep. Its inode `name` is locked, for the node
    /// exclusively if it may be changed outside.
    fn lend(&self, _name: Name, _range_bytes: Range<u64>) {}

    /// Whether somebody outside has something of what `name` covers. It would have to be taken back before the lock can go.
    fn is_lent(&self, _name: Name) -> bool {
        false
    }

    /// Begins to take back what somebody outside of the filesystem, as the kernel, has of what the lock covers and `keep` does not.
    fn recall(&self, _name: Name, _keep: Mode) -> Box<dyn Recall + '_> {
        Box::new(NothingOutside)
    }

    /// Ready when nobody outside of the filesystem can change anything by himself any more, until [`LockService::thaw`].
    fn freeze(&self) -> Done<'_> {
        Box::pin(std::future::ready(()))
    }

    /// He can again.
    fn thaw(&self) {}

    /// The node keeps only `keep` of the lock. What it covers is in its place.
    fn release(&self, name: Name, keep: Mode);

    /// Keeps releases without directory quotas from using the volume, or admits them again.
    ///
    /// # Errors
    /// `NotMountable` names the members that run such a release.
    #[doc(hidden)]
    fn require_directory_quotas(
        &self,
        _is_required: bool,
    ) -> Pin<Box<dyn Future<Output = Result<(), FsError>> + Send + '_>> {
        Box::pin(std::future::ready(Ok(())))
    }

    /// Whether the service knows the glocks of [`Name::as_deferred`].
    #[doc(hidden)]
    fn has_deferred_mode(&self) -> bool {
        false
    }

    /// Whether every node can receive a payload.
    #[doc(hidden)]
    fn carries_payloads(&self) -> bool {
        false
    }

    /// As [`LockService::release`]. The nodes that get the lock directly from this one may receive the payload.
    #[doc(hidden)]
    fn release_with(&self, name: Name, keep: Mode, _payload: Option<&[u8]>) {
        self.release(name, keep);
    }

    /// The payload of the grant that [`LockService::acquire`] has just returned.
    #[doc(hidden)]
    fn take_payload(&self, _name: Name) -> Option<Arc<[u8]>> {
        None
    }

    /// Ready when what was released has left, but for a little. Who releases many locks that nobody has asked for waits for that.
    fn room(&self) -> Done<'_> {
        Box::pin(std::future::ready(()))
    }
}

/// Somebody takes back what is outside of the filesystem. Until this is dropped nothing more is given away that would have to be taken back.
pub trait Recall: Send {
    /// Ready when nothing is outside. Operations of this node may have to end first.
    fn taken_back(&mut self) -> Done<'_>;

    /// Nothing has got outside since, by an operation that had begun before.
    fn is_complete(&self) -> bool;
}

/// Where nobody outside keeps anything.
#[derive(Debug, Clone, Copy)]
pub struct NothingOutside;

impl Recall for NothingOutside {
    fn taken_back(&mut self) -> Done<'_> {
        Box::pin(std::future::ready(()))
    }

    fn is_complete(&self) -> bool {
        true
    }
}

/// The releases that run at once without a request from a peer. One journal commit serves them all.
pub(crate) const RELEASES_MAX: usize = 256;

/// Questions that wait for an answer at most. Whoever asks more gets none, and asks for the lock.
const QUESTIONS_MAX: usize = 4096;

/// Locks that this node has to let go of, or tell of.
#[derive(Debug, Default)]
pub struct Demands {
    state: Mutex<Demanded>,
    rung: tokio::sync::Notify,
    questions: Mutex<VecDeque<Question>>,
    asked: tokio::sync::Notify,
    /// The newest inode whose lock the node had to ask for. An older one is of no use any more.
    newest: Mutex<Option<InodeNo>>,
    /// The block behind which glocks were last prefetched for new inodes.
    prefetched_from: Mutex<Option<InodeNo>>,
    made: tokio::sync::Notify,
    pub(super) contention: Contention,
}

#[derive(Debug, Default)]
struct Demanded {
    wanted: BTreeMap<Name, Wish>,
    /// The glocks that this node has no use for, and how many more of them are being released.
    idle: BTreeSet<Name>,
    releasing: usize,
    /// With those who wait for it.
    under_way: BTreeMap<Name, Vec<oneshot::Sender<()>>>,
}

#[derive(Debug)]
struct Wish {
    keep: Mode,
    waiting: Vec<oneshot::Sender<()>>,
}

impl Demands {
    /// Somebody waits for `name`. The node may keep `keep`.
    pub fn add(&self, name: Name, keep: Mode) {
        self.contention.demote_requested(name.subject());
        self.wish(name, keep, None);
    }

    /// This node has no use for `name` any more.
    pub(crate) fn add_idle(&self, name: Name) {
        self.state.lock().idle.insert(name);
        self.rung.notify_one();
    }

    /// The unused glocks that wait for their release.
    pub(crate) fn backlog(&self) -> usize {
        self.state.lock().idle.len()
    }

    /// Returns when the node has let go of `name`, or has been granted it exclusively.
    ///
    /// # Errors
    /// `Withdrawn`: it has withdrawn, and keeps what it has.
    pub async fn let_go(&self, name: Name) -> Result<(), FsError> {
        let (sender, done) = oneshot::channel();
        self.wish(name, Mode::Unlocked, Some(sender));
        done.await.map_err(|_| FsError::Withdrawn)
    }

    /// Ends the waits in [`Demands::let_go`]. The demotion of an exclusive grant can wait for those operations.
    pub(super) fn granted_exclusively(&self, name: Name) {
        let Demanded { wanted, under_way, .. } = &mut *self.state.lock();
        let lists = wanted.get_mut(&name).map(|wish| &mut wish.waiting).into_iter().chain(under_way.get_mut(&name));
        lists.flat_map(std::mem::take).for_each(|waiting| _ = waiting.send(()));
    }

    /// This node has made `ino`, and goes on making inodes, perhaps: those that follow will need locks.
    pub fn foresee(&self, ino: InodeNo) {
        *self.newest.lock() = Some(ino);
        *self.prefetched_from.lock() = Some(ino);
        self.made.notify_one();
    }

    /// The blocks that one [`Demands::foresee`] covers.
    pub(crate) const PREFETCH_BLOCKS: u32 = 64;

    /// The new inode `ino` has its glock already. If it is well into the last prefetched blocks, the next ones are
    /// prefetched, so that no create waits for them.
    pub(crate) fn continue_prefetch(&self, ino: InodeNo) {
        let (Some(from), blocks) = (*self.prefetched_from.lock(), u64::from(Self::PREFETCH_BLOCKS)) else { return };
        if (blocks / 4..=blocks).contains(&ino.get().wrapping_sub(from.get()))
            && let Some(next) = InodeNo::new(from.get().saturating_add(blocks))
        {
            self.foresee(next);
        }
    }

    /// Waits for the next inode behind which locks may be needed.
    pub async fn next_foreseen(&self) -> InodeNo {
        loop {
            let newest = self.newest.lock().take();
            if let Some(newest) = newest {
                return newest;
            }
            self.made.notified().await;
        }
    }

    /// Another node wants to know something of what `name` covers, of which this node has the lock. Every question is answered.
    pub fn ask(&self, question: Question) {
        let refused = {
            let mut questions = self.questions.lock();
            if questions.len() < QUESTIONS_MAX {
                questions.push_back(question);
                None
            } else {
                Some(question)
            }
        };
        drop(refused);
        self.asked.notify_one();
    }

    /// Waits for the next question.
    pub async fn next_question(&self) -> Question {
        loop {
            let next = self.questions.lock().pop_front();
            if let Some(next) = next {
                return next;
            }
            self.asked.notified().await;
        }
    }

    fn wish(&self, name: Name, keep: Mode, waiting: Option<oneshot::Sender<()>>) {
        let mut state = self.state.lock();
        let wish = state.wanted.entry(name).or_insert(Wish { keep, waiting: Vec::new() });
        if wish.keep != keep {
            wish.keep = Mode::Unlocked;
        }
        wish.waiting.extend(waiting);
        drop(state);
        self.rung.notify_one();
    }

    /// Waits for the next one. The same lock does not come again before [`Demand`] is dropped.
    pub async fn next(&self) -> Demand<'_> {
        loop {
            if let Some(next) = self.take() {
                return next;
            }
            self.rung.notified().await;
        }
    }

    fn take(&self) -> Option<Demand<'_>> {
        let mut state = self.state.lock();
        let idle = state.idle.iter().take_while(|_| state.releasing < RELEASES_MAX);
        let name = state.wanted.keys().chain(idle).find(|name| !state.under_way.contains_key(name)).copied()?;
        let wish = state.wanted.remove(&name);
        let is_idle = wish.is_none() && state.idle.remove(&name);
        let Wish { keep, waiting } = wish.unwrap_or(Wish { keep: Mode::Unlocked, waiting: Vec::new() });
        state.releasing += usize::from(is_idle);
        state.under_way.insert(name, waiting);
        Some(Demand { demands: self, name, keep, is_idle, is_done: false })
    }
}

/// A lock to let go of.
#[derive(Debug)]
#[must_use]
pub struct Demand<'a> {
    demands: &'a Demands,
    /// Which one.
    pub name: Name,
    /// What the node may keep of it.
    pub keep: Mode,
    /// No peer has asked for it.
    pub(crate) is_idle: bool,
    is_done: bool,
}

impl Demand<'_> {
    /// The node has let go of it.
    pub fn done(mut self) {
        self.is_done = true;
    }
}

impl Drop for Demand<'_> {
    fn drop(&mut self) {
        let mut state = self.demands.state.lock();
        state.releasing -= usize::from(self.is_idle);
        let waiting = state.under_way.remove(&self.name);
        drop(state);
        if self.is_done {
            for waiting in waiting.into_iter().flatten() {
                // Who waited may have gone.
                waiting.send(()).ok();
            }
        }
        // It may be wanted again already.
        self.demands.rung.notify_one();
    }
}

/// Another node wants to know something of what a lock covers.
#[must_use]
pub struct Question {
    /// Which lock.
    pub name: Name,
    tell: Option<Tell>,
}

type Tell = Box<dyn FnOnce(Option<Vec<u8>>) + Send>;

impl Question {
    /// `tell` gets the answer.
    pub fn new(name: Name, tell: impl FnOnce(Option<Vec<u8>>) + Send + 'static) -> Self {
        Self { name, tell: Some(Box::new(tell)) }
    }

    /// `None`: who asks shall ask for the lock. So it is, too, if a question is dropped.
    pub fn answer(mut self, value: Option<Vec<u8>>) {
        if let Some(tell) = self.tell.take() {
            tell(value);
        }
    }
}

impl Drop for Question {
    fn drop(&mut self) {
        if let Some(tell) = self.tell.take() {
            tell(None);
        }
    }
}

impl std::fmt::Debug for Question {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Question").field("name", &self.name).finish_non_exhaustive()
    }
}

/// The lock manager of a node that is alone on its volume.
#[derive(Debug, Clone, Copy, Default)]
pub struct LocalLocks;

impl LockService for LocalLocks {
    fn neighbours(&self) -> Option<Neighbours> {
        None
    }

    fn ask_by(&self, _: Arc<Demands>) {}

    fn acquire(&self, _: Name, _: Mode, _: bool) -> Answer<'_> {
        Box::pin(std::future::ready(Ok(Grant::Still)))
    }

    fn release(&self, _: Name, _: Mode) {}
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::poll;

    use super::Mode::{Shared, Unlocked};
    use super::{Demands, Kind, Name};

    #[tokio::test]
    async fn a_lock_is_let_go_of_once_at_a_time() {
        let demands = Demands::default();
        let name = Name { kind: Kind::Inode, number: 7 };
        demands.add(name, Shared);
        let first = demands.next().await;
        assert_eq!((first.name, first.keep), (name, Shared));
        let mut gone = pin!(demands.let_go(name));
        assert!(poll!(&mut gone).is_pending());
        {
            let mut next = pin!(demands.next());
            assert!(poll!(&mut next).is_pending());
            drop(first);
            let second = next.await;
            assert_eq!((second.name, second.keep), (name, Unlocked));
            assert!(poll!(&mut gone).is_pending());
            second.done();
        }
        gone.await.unwrap();
        let mut kept = pin!(demands.let_go(name));
        assert!(poll!(&mut kept).is_pending());
        drop(demands.next().await);
        assert!(kept.await.is_err(), "a node that has withdrawn lets nobody try for ever");
    }
}
