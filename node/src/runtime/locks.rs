//! Implements the filesystem's lock service on the distributed lock manager. It turns glock requests into lock requests
//! and conversions, and blocking callbacks into demote requests.

use std::collections::BTreeSet;
use std::ops::Range;
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use cluster::epoch::Epoch;
use cluster::id::Tick;
use dlm::wire::Payload;
use dlm::{LockId, Manner, Misuse, Refusal};
use fs_core::error::FsError;
use fs_core::format::log::Writer;
use fs_core::glock::service::{
    Answer, Demands, Done, Grant, Kind, LockService, Mode, Name, Neighbours, NothingOutside, Question, Recall, Told,
};
use fs_core::interrupt;
use fs_core::types::fast::{HashMap, make_room, shrink};
use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::custody::Custody;
use super::format::{self, Format};
use super::gate::Gate;
use super::host::Host;
use super::platform::Clock;
use super::questions::Questions;
use crate::engine::bridge;
use crate::runtime::member::{Member, WeakMember};

/// The interval between warnings about a blocked lock request. Peers demote a glock well within it, unless something is
/// wrong or slow.
const SAY_AFTER: Duration = Duration::from_secs(10);
/// How long a leaving node waits for the replies to its cancelled requests.
const CANCEL_MAX: Duration = Duration::from_secs(1);

/// The ID by which log headers name a node.
pub(super) fn writer(node: cluster::id::NodeId) -> Writer {
    Writer { slot: u32::from(node.slot.0), generation: node.generation.0 }
}

/// The lock manager's locks behind the glocks of this node.
pub(crate) struct Locks {
    member: OnceLock<WeakMember>,
    pub(super) format: OnceLock<Format>,
    pub(super) is_cut_off: AtomicBool,
    mounts_frozen: bool,
    pub(super) custody: Custody,
    demands: OnceLock<Arc<Demands>>,
    table: Mutex<Table>,
    questions: Questions,
    gate: Arc<Gate>,
    host: Arc<dyn Host>,
    clock: Arc<dyn Clock>,
}

#[derive(Default)]
struct Table {
    held: HashMap<Name, Held>,
    names: HashMap<LockId, Name>,
    neighbours: Option<Neighbours>,
}

struct Held {
    lock: LockId,
    asked: Option<Box<Asked>>,
    /// The lock is exclusive, and was granted without a valid lock value block (LVB).
    lacks_value: bool,
}

/// A request or conversion to which the lock manager has not replied yet.
struct Asked {
    mode: dlm::Mode,
    since: Tick,
    answer: oneshot::Sender<Result<(), Refusal>>,
}

impl Asked {
    fn at(since: Tick, mode: dlm::Mode, answer: oneshot::Sender<Result<(), Refusal>>) -> Option<Box<Self>> {
        Some(Box::new(Self { mode, since, answer }))
    }
}

impl Locks {
    /// No lock may be requested before [`ClusterLocks::attach_member`].
    pub(super) fn new(gate: Arc<Gate>, host: Arc<dyn Host>, clock: Arc<dyn Clock>, mounts_frozen: bool) -> Self {
        let (member, demands) = (OnceLock::new(), OnceLock::new());
        Self {
            member,
            format: OnceLock::new(),
            is_cut_off: AtomicBool::new(false),
            custody: Custody::default(),
            mounts_frozen,
            demands,
            table: Mutex::default(),
            questions: Questions::default(),
            gate,
            host,
            clock,
        }
    }

    /// Sets the member through which locks are requested.
    pub(super) fn are_of(&self, member: &Member) {
        self.member.set(member.downgrade()).ok();
    }

    /// Records the members and victims of a new epoch, whose journals are not free. `me` is one of the members.
    pub(super) fn enter(&self, me: Writer, epoch: &Epoch) {
        let nodes = epoch.members.iter().copied().chain(epoch.victims.iter().map(|victim| victim.node));
        let others: BTreeSet<Writer> = nodes.map(writer).filter(|node| *node != me).collect();
        self.table.lock().neighbours = Some(Neighbours { me, others });
    }

    /// Unlocks all locks, after the filesystem has ended.
    pub(super) async fn give_all_back(&self) {
        // The lock manager does not unlock a lock with a request in flight, such as one of an unfinished demotion.
        // Those requests are cancelled first, and their requesters get `Withdrawn`.
        let intercept = |held: &mut Held| {
            let (answer, reply) = oneshot::channel();
            Some((held.lock, std::mem::replace(&mut held.asked.as_mut()?.answer, answer), reply))
        };
        let mut requests: Vec<_> = self.table.lock().held.values_mut().filter_map(intercept).collect();
        requests.sort_unstable_by_key(|(lock, ..)| *lock);
        let cancel = |(lock, _requester, reply)| {
            self.tell(dlm::Input::Cancel { lock });
            reply
        };
        self.clock.timeout(CANCEL_MAX, join_all(requests.into_iter().map(cancel))).await;
        let mut names: Vec<Name> = self.table.lock().held.keys().copied().collect();
        names.sort_unstable();
        names.into_iter().for_each(|name| self.unlock(name, None, None));
        self.member().iter().for_each(|member| self.custody.retain(member, |_| false));
    }

    /// Voids all locks. Each waiting request fails.
    pub(super) fn end(&self) {
        let mut table = self.table.lock();
        let mut held: Vec<_> = table.held.drain().collect();
        table.names.clear();
        drop(table);
        // Requesters wake in this order, which a simulation must be able to repeat.
        held.sort_unstable_by_key(|(name, _)| *name);
        drop(held);
        self.questions.end();
    }

    /// How many locks the node holds or requests.
    pub(super) fn count(&self) -> usize {
        self.table.lock().held.len()
    }

    /// The pending requests, oldest first: the glock, whether the mode is exclusive, and the time waited.
    pub(crate) fn waits(&self) -> Vec<(Name, bool, Duration)> {
        let table = self.table.lock();
        let asked = table.held.iter().filter_map(|(name, held)| Some((name.subject(), held.asked.as_ref()?)));
        let mut waits: Vec<_> = asked
            .map(|(name, asked)| (name, asked.mode == dlm::Mode::Exclusive, self.clock.elapsed(asked.since)))
            .collect();
        waits.sort_by_key(|(_, _, waited)| std::cmp::Reverse(*waited));
        waits
    }

    /// The peers that hold a glock.
    pub(super) async fn holders(&self, name: Name) -> Vec<dlm::NodeId> {
        match self.member() {
            Ok(member) => self.questions.holders(&member, name).await,
            Err(_) => Vec::new(),
        }
    }

    /// The names of the peers that hold a glock.
    pub(crate) async fn names_of_holders(&self, name: Name) -> Vec<String> {
        match self.member() {
            Ok(member) => self.questions.names_of_holders(&member, name).await,
            Err(_) => Vec::new(),
        }
    }

    /// Handles an event of the lock manager.
    pub(super) fn hear(&self, news: dlm::Output) {
        match news {
            dlm::Output::Granted { lock, mode, value } => {
                self.answer(lock, Ok(mode == dlm::Mode::Exclusive && !value.is_some_and(|it| it.valid)))
            }
            dlm::Output::Refused { lock, reason, held: Some(_) } => self.answer(lock, Err(reason)),
            dlm::Output::Refused { lock, reason, held: None } => {
                // The entry is removed first, because the requester may request the same glock again at once.
                if let Some(asked) = self.forget(lock).and_then(|held| held.asked) {
                    asked.answer.send(Err(reason)).ok();
                }
            }
            dlm::Output::Blocking { lock, wanted } => {
                let name = self.table.lock().names.get(&lock).copied();
                if let (Some(name), Some(demands)) = (name, self.demands.get()) {
                    let keep = if wanted.compatible(dlm::Mode::ProtectedRead) { Mode::Shared } else { Mode::Unlocked };
                    tracing::trace!(lock = %name, %keep, "demote request");
                    demands.add(name, keep);
                }
            }
            dlm::Output::Glimpsed { glimpse, value } => self.questions.answered(glimpse, value),
            dlm::Output::Holders { glimpse, holders } => self.questions.named(glimpse, holders),
            dlm::Output::Show { asker, glimpse, lock } => {
                let name = self.table.lock().names.get(&lock).copied();
                let Ok(member) = self.member() else { return };
                let tell = move |value| {
                    if let Err(error) = member.lock(dlm::Input::Show { asker, glimpse, value }) {
                        tracing::debug!(%error, "cannot reply to a glimpse");
                    }
                };
                match (name, self.demands.get()) {
                    (Some(name), Some(demands)) => demands.ask(Question::new(name, tell)),
                    // This node has unlocked the lock in the meantime.
                    _ => tell(None),
                }
            }
            _ => {}
        }
    }

    /// Passes the lock manager's reply to the requester. A grant carries the new `lacks_lvb` of the lock.
    fn answer(&self, lock: LockId, answer: Result<bool, Refusal>) {
        let mut table = self.table.lock();
        let name = table.names.get(&lock).copied();
        tracing::trace!(lock = name.map(tracing::field::display), granted = answer.is_ok(), "lock reply");
        let Some(held) = name.and_then(|name| table.held.get_mut(&name)) else { return };
        if let Some(asked) = held.asked.take() {
            held.lacks_value = answer == Ok(true);
            // The requester may be gone, along with the whole filesystem.
            asked.answer.send(answer.map(drop)).ok();
        }
    }

    fn forget(&self, lock: LockId) -> Option<Held> {
        let mut table = self.table.lock();
        let name = table.names.remove(&lock)?;
        table.held.remove(&name)
    }

    fn member(&self) -> Result<Member, FsError> {
        self.member.get().and_then(WeakMember::upgrade).ok_or(FsError::Withdrawn)
    }

    /// Requests a lock that the node does not hold.
    async fn request(&self, name: Name, mode: dlm::Mode, manner: Manner) -> Result<Result<(), Refusal>, FsError> {
        let (sender, answer) = oneshot::channel();
        let asked = self.member()?.new_lock(|lock| {
            let mut table = self.table.lock();
            make_room(&mut table.names).insert(lock, name);
            make_room(&mut table.held)
                .insert(name, Held { lock, asked: Asked::at(self.clock.now(), mode, sender), lacks_value: false });
            dlm::Input::Request { lock, name: bridge::resource(name), mode, manner }
        });
        asked.map_err(outside)?;
        self.patiently(name, mode, answer).await
    }

    /// Converts a lock that the node holds to another mode.
    async fn convert(&self, name: Name, mode: dlm::Mode, manner: Manner) -> Result<Result<(), Refusal>, FsError> {
        let (sender, answer) = oneshot::channel();
        let lock = {
            let mut table = self.table.lock();
            let held = table.held.get_mut(&name).ok_or(FsError::Withdrawn)?;
            held.asked = Asked::at(self.clock.now(), mode, sender);
            held.lock
        };
        self.member()?.lock(dlm::Input::Convert { lock, mode, manner, value: None }).map_err(outside)?;
        self.patiently(name, mode, answer).await
    }

    /// Waits for the reply to a request, and logs a warning if that takes long. If the operation is interrupted, it
    /// cancels the request. A reply still follows, and may be a grant that overtook the cancellation.
    async fn patiently(
        &self,
        name: Name,
        mode: dlm::Mode,
        mut answer: oneshot::Receiver<Result<(), Refusal>>,
    ) -> Result<Result<(), Refusal>, FsError> {
        let (mut waited, mut is_taken_back) = (Duration::ZERO, false);
        let mut interrupt = pin!(interrupt::came());
        loop {
            let answered = tokio::select! {
                biased;
                answered = self.clock.timeout(SAY_AFTER, &mut answer) => answered,
                () = &mut interrupt, if !is_taken_back => {
                    is_taken_back = true;
                    let lock = self.table.lock().held.get(&name).map(|held| held.lock);
                    lock.into_iter().for_each(|lock| self.tell(dlm::Input::Cancel { lock }));
                    continue;
                }
            };
            match answered {
                Some(Ok(Err(Refusal::Cancelled))) => return Err(FsError::Interrupted),
                Some(answer) => return answer.map_err(|_| FsError::Withdrawn),
                None => {
                    waited += SAY_AFTER;
                    let holders = self.names_of_holders(name).await;
                    // The node that knows the holders may itself be the one that hangs.
                    let unknown = || "unknown".to_owned();
                    let whose = if holders.is_empty() { unknown() } else { holders.join(", ") };
                    tracing::warn!(lock = %name, exclusive = mode == dlm::Mode::Exclusive, waited_s = waited.as_secs(), node = %whose, "lock request is blocked by another node; see 'lunfs status' and 'lunfs locks'");
                }
            }
        }
    }

    fn unlock(&self, name: Name, value: Option<Vec<u8>>, payload: Option<Payload>) {
        let lock = {
            let mut table = self.table.lock();
            // `unlock_all` cancels the request first.
            if table.held.get(&name).is_some_and(|held| held.asked.is_some()) {
                return;
            }
            let Some(held) = table.held.remove(&name) else { return };
            table.names.remove(&held.lock);
            shrink(&mut table.held);
            shrink(&mut table.names);
            held.lock
        };
        self.tell_with(dlm::Input::Unlock { lock, value }, payload);
    }

    fn tell(&self, input: dlm::Input) {
        self.tell_with(input, None);
    }

    fn tell_with(&self, input: dlm::Input, payload: Option<Payload>) {
        if let Ok(Err(error)) = self.member().map(|member| member.lock_with_payload(input, payload)) {
            tracing::debug!(%error, "cannot release a lock");
        }
    }
}

fn outside(error: Misuse) -> FsError {
    tracing::debug!(%error, "cannot request a lock");
    FsError::Withdrawn
}

impl LockService for Locks {
    fn neighbours(&self) -> Option<Neighbours> {
        self.table.lock().neighbours.clone()
    }

    fn ask_by(&self, demands: Arc<Demands>) {
        self.demands.set(demands).ok();
    }

    fn acquire(&self, name: Name, mode: Mode, waits: bool) -> Answer<'_> {
        Box::pin(async move {
            tracing::trace!(lock = %name, %mode, waits, "lock request");
            let Some(mode) = bridge::mode(mode) else { return Ok(Grant::Still) };
            let is_deferred = name.as_deferred().is_some() && !mutant!(DeferredBesideReaders);
            let mode = if is_deferred { dlm::Mode::ConcurrentWrite } else { mode };
            let manner = Manner { try_only: !waits, alternate: None };
            let is_held = self.table.lock().held.contains_key(&name);
            if is_held {
                match self.convert(name, mode, manner).await? {
                    Ok(()) => return Ok(Grant::Still),
                    Err(_) => return Ok(Grant::Refused),
                }
            }
            let anew = if mutant!(AcquiredAsConverted) { Grant::Still } else { Grant::Anew };
            Ok(if self.request(name, mode, manner).await?.is_ok() { anew } else { Grant::Refused })
        })
    }

    fn glimpse(&self, name: Name) -> Told<'_> {
        Box::pin(async move { self.questions.value(&self.member().ok()?, name).await })
    }

    fn holder_names(&self, name: Name) -> Pin<Box<dyn Future<Output = Vec<String>> + Send + '_>> {
        Box::pin(self.names_of_holders(name))
    }

    fn is_held_by_live_peer(&self, name: Name) -> Pin<Box<dyn Future<Output = bool> + Send + '_>> {
        Box::pin(async move {
            let (holders, Ok(member)) = (self.holders(name).await, self.member()) else { return false };
            let standings = member.look(|node| node.membership().standings(member.now()));
            standings.iter().any(|peer| peer.is_heard && holders.contains(&crate::engine::lock_node(peer.node)))
        })
    }

    fn mounts_frozen(&self) -> bool {
        self.mounts_frozen
    }

    fn is_cut_off(&self) -> bool {
        self.is_cut_off.load(Ordering::SeqCst)
    }

    fn is_in_force(&self) -> bool {
        self.gate.is_open()
    }

    fn in_force(&self) -> Pin<Box<dyn Future<Output = Result<(), FsError>> + Send + '_>> {
        Box::pin(async move { self.gate.in_force().await.map_err(|_| FsError::Withdrawn) })
    }

    fn lend(&self, name: Name, range_bytes: Range<u64>) {
        self.host.cache_pages(name.number, range_bytes);
    }

    fn is_lent(&self, name: Name) -> bool {
        name.kind == Kind::Inode && self.host.has_cached_pages(name.number)
    }

    fn recall(&self, name: Name, keep: Mode) -> Box<dyn Recall + '_> {
        if name.kind == Kind::Iopen {
            // A peer wants to deallocate the inode. Pruning has no effect if it is in use here.
            self.host.prune(name.number);
        }
        if name.kind != Kind::Inode {
            return Box::new(NothingOutside);
        }
        self.host.demote(name.number, keep == Mode::Shared || mutant!(HostKeepsSharedCache))
    }

    fn freeze(&self) -> Done<'_> {
        self.host.freeze()
    }

    fn thaw(&self) {
        self.host.thaw();
    }

    fn has_deferred_mode(&self) -> bool {
        true
    }

    fn carries_payloads(&self) -> bool {
        self.member()
            .is_ok_and(|member| member.look(|node| node.locks().is_some_and(dlm::Lockspace::all_take_payloads)))
    }

    fn take_payload(&self, name: Name) -> Option<Arc<[u8]>> {
        let lock = self.table.lock().held.get(&name)?.lock;
        self.member().ok()?.take_payload(lock).map(Payload::into_bytes)
    }

    fn require_directory_quotas(
        &self,
        is_required: bool,
    ) -> Pin<Box<dyn Future<Output = Result<(), FsError>> + Send + '_>> {
        format::require_directory_quotas(self.format.get(), is_required)
    }

    fn release(&self, name: Name, keep: Mode) {
        self.release_with(name, keep, None);
    }

    fn release_with(&self, name: Name, keep: Mode, payload: Option<&[u8]>) {
        let payload = payload.and_then(Payload::new);
        tracing::trace!(lock = %name, %keep, "lock demoted");
        let lacks_value = self.table.lock().held.get_mut(&name).is_some_and(|it| std::mem::take(&mut it.lacks_value));
        let watcher = self.member().ok().filter(|_| name.kind == Kind::Inode && self.host.has_file_lock(name.number));
        let value = watcher.map(|member| self.custody.watch(&member, name.number)).filter(|_| lacks_value);
        let Some(mode) = bridge::mode(keep) else { return self.unlock(name, value, payload) };
        let lock = self.table.lock().held.get(&name).map(|held| held.lock);
        if let Some(lock) = lock {
            self.tell_with(dlm::Input::Convert { lock, mode, manner: Manner::default(), value }, payload);
        }
    }

    fn room(&self) -> Done<'_> {
        Box::pin(async {
            if let Ok(member) = self.member() {
                member.room().await;
            }
        })
    }
}
