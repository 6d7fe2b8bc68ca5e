//! What the kernel believes of attributes and names without asking, while other nodes may change them.
//!
//! Laws
//! * It is told something to believe only of what this node has locked, and, access control lists apart, never for longer than the lease lasts.
//! * When the lock goes, nothing of it is believed any more.
//!
//! Attributes are taken back by a notification, which waits for nothing but an answer that is on its way. To take back a name the kernel
//! needs the lock of the directory, and a request that waits for another node may have that: so names are believed for a moment only, and
//! who gives the lock of a directory back waits until that is over. Who has waited does not believe the same again at once.
//!
//! Access control lists are believed until the attributes are taken back, however long that is.

use std::collections::HashMap;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::watch;

use super::inodes::KernelInodes;
use super::remembered::Remembered;
use crate::kernel::{BELIEF_MAX, NO_NAME, NodeId, Notifier, TICK_MAX};
use crate::mount::mountinfo::FsId;

/// What took a wait to take back is not believed for so long. No answer that may be believed takes longer.
const CONTENDED: Duration = Duration::from_secs(5);
/// The kernel counts from when the process that asked runs again; that may take so long on a busy machine.
const DELAY_MAX: Duration = Duration::from_secs(1);
/// How long a name that has to be forgotten may take.
const DROP_MAX: Duration = Duration::from_millis(100);
/// The kernel may not know an inode yet, because the answer that names it is on its way: then it is told again after this time.
const AGAIN_AFTER: Duration = Duration::from_millis(5);
/// Those that are over are thrown away when there are so many more.
const SWEEP_MIN: usize = 4096;

/// The node's lease, which no cache timeout may outlast.
pub(crate) trait LeaseClock: std::fmt::Debug + Send + Sync {
    /// How long the lease still lasts.
    fn remaining(&self) -> Duration;
}

/// All that is believed, by the number of the inode that covers it.
#[derive(Debug)]
pub(crate) struct Beliefs {
    lease: Arc<dyn LeaseClock>,
    kernel: OnceLock<Kernel>,
    state: Mutex<State>,
    remembered: Arc<Remembered>,
    inodes: Arc<KernelInodes>,
    /// How many names it is being made to forget, and when that was asked for last.
    dropping: Arc<watch::Sender<(usize, Option<Instant>)>>,
}

#[derive(Debug)]
struct Kernel {
    notifier: Notifier,
    /// The inode that it knows as [`NodeId::ROOT`].
    root: u64,
}

#[derive(Debug, Default)]
struct State {
    attributes: Believed,
    names: Believed,
}

#[derive(Debug, Default)]
struct Believed {
    now: Ending,
    /// Who has asked before this moment, which may be still to come, is given nothing to believe: the lock has gone since, and was the reason for
    /// the answer.
    asked_later: Ending,
}

impl Believed {
    fn may_believe(&self, number: u64, asked: Instant) -> bool {
        self.asked_later.until.get(&number).is_none_or(|gone| asked > *gone)
    }

    fn refuse_until(&mut self, number: u64, until: Instant) {
        let before = self.asked_later.until.get(&number).copied();
        self.asked_later.note(number, before.map_or(until, |before| before.max(until)));
    }
}

/// Until when something is so, for each of them.
#[derive(Debug, Default)]
struct Ending {
    until: HashMap<u64, Instant>,
    sweep_at: usize,
}

impl Ending {
    fn note(&mut self, number: u64, until: Instant) {
        self.until.insert(number, until);
        if self.until.len() > self.sweep_at {
            let now = Instant::now();
            self.until.retain(|_, until| *until + CONTENDED > now);
            self.sweep_at = self.until.len() + SWEEP_MIN;
        }
    }

    /// Until when something may still be so.
    fn last(&self, number: u64) -> Option<Instant> {
        self.until.get(&number).copied().filter(|until| *until + DELAY_MAX > Instant::now())
    }

    /// Takes one out, if it may still be so.
    fn take(&mut self, number: u64) -> Option<Instant> {
        self.until.remove(&number).filter(|until| *until + DELAY_MAX > Instant::now())
    }
}

impl Beliefs {
    pub(crate) fn new(lease: Arc<dyn LeaseClock>) -> Self {
        Self {
            lease,
            kernel: OnceLock::new(),
            state: Mutex::default(),
            remembered: Arc::default(),
            inodes: Arc::default(),
            dropping: Arc::default(),
        }
    }

    /// How the kernel is told. Before, it is given nothing to believe.
    pub(crate) fn tell_by(&self, notifier: Notifier, root: u64) {
        self.kernel.set(Kernel { notifier, root }).ok();
    }

    /// How long the kernel may believe the attributes of an inode, which were read after `asked`, under its lock.
    pub(crate) fn of_attributes(&self, inode: u64, asked: Instant) -> Duration {
        self.believe(inode, asked, |state| &mut state.attributes)
    }

    /// The kernel is about to read an access control list of an inode, and takes it in unless it has to forget the attributes meanwhile.
    pub(crate) fn reads_list(&self, inode: u64) {
        self.state.lock().attributes.now.note(inode, Instant::now());
    }

    /// How long it may believe the names that a listing of `directory` has. Only for listings: see [`Beliefs::lose`].
    pub(crate) fn of_names(&self, directory: u64, asked: Instant) -> Duration {
        self.believe(directory, asked, |state| &mut state.names)
    }

    /// A name is about to go from one directory to the other, or two change places. The kernel goes on believing them there.
    pub(crate) fn moves(&self, from: u64, to: u64) {
        let mut state = self.state.lock();
        let now = &mut state.names.now;
        if let Some(until) = [from, to].iter().filter_map(|directory| now.until.get(directory)).max().copied() {
            now.note(from, until);
            now.note(to, until);
        }
    }

    fn believe(&self, number: u64, asked: Instant, which: impl Fn(&mut State) -> &mut Believed) -> Duration {
        let valid = self.lease.remaining().min(BELIEF_MAX).saturating_sub(TICK_MAX);
        if valid.is_zero() || asked.elapsed() > CONTENDED / 2 || self.kernel.get().is_none() {
            return Duration::ZERO;
        }
        let mut state = self.state.lock();
        let believed = which(&mut state);
        if !believed.may_believe(number, asked) {
            return Duration::ZERO;
        }
        believed.now.note(number, Instant::now() + valid);
        valid
    }

    /// As what the kernel knows the filesystem.
    pub(crate) fn mounted_as(&self, fs: FsId) {
        self.remembered.mounted_as(fs);
        self.inodes.mounted_as(fs);
    }

    /// The sizes and owners that the kernel holds.
    pub(crate) fn inodes(&self) -> Arc<KernelInodes> {
        Arc::clone(&self.inodes)
    }

    /// Makes the kernel let go of an inode that it only remembers.
    pub(crate) fn prune(&self, number: u64) {
        if let Some(kernel) = self.kernel.get() {
            self.remembered.prune(kernel.notifier.clone(), number);
        }
    }

    /// The kernel forgets a name. A request that has its directory locked may be the one that waits for this: then it happens when that has failed,
    /// and before it is tried again, which begins with looking up the way there.
    pub(crate) async fn drop_name(&self, parent: NodeId, name: Vec<u8>) {
        let Some(notifier) = self.kernel.get().map(|kernel| kernel.notifier.clone()) else { return };
        let dropping = Arc::clone(&self.dropping);
        dropping.send_modify(|(count, asked)| (*count, *asked) = (*count + 1, Some(Instant::now())));
        tokio::task::spawn_blocking(move || {
            if let Err(error) = notifier.invalidate_entry(parent, &name) {
                tracing::debug!(%error, "cannot invalidate the old dentry of a moved directory");
            }
            dropping.send_modify(|(count, _)| *count -= 1);
        });
        self.names_dropped().await;
    }

    /// Waits for names that are being forgotten, if it does not take long. A directory that somebody keeps locked is not waited for each time.
    pub(crate) async fn names_dropped(&self) {
        let (count, asked) = *self.dropping.borrow();
        if count > 0 && asked.is_some_and(|asked| asked.elapsed() < DELAY_MAX) {
            let mut dropping = self.dropping.subscribe();
            tokio::time::timeout(DROP_MAX, dropping.wait_for(|(count, _)| *count == 0)).await.ok();
        }
    }

    /// The lock of an inode goes to another node, unless the kernel has been given something to believe since [`Beliefs::lose`]: false. No
    /// operation has the lock; an answer that is still on its way is not believed any more.
    pub(crate) fn is_over(&self, number: u64) -> bool {
        let mut state = self.state.lock();
        let is_over =
            [&state.attributes, &state.names].iter().all(|believed| !believed.now.until.contains_key(&number));
        if is_over {
            state.attributes.refuse_until(number, Instant::now());
        }
        is_over
    }

    /// Another node wants the lock of an inode. When this returns the kernel believes nothing any more that it covers.
    pub(crate) async fn lose(&self, number: u64) {
        let Some(kernel) = self.kernel.get() else { return };
        self.inodes.yield_to_barrier(NodeId(number)).await;
        let (attributes, names) = {
            let mut state = self.state.lock();
            state.names.refuse_until(number, Instant::now() + CONTENDED);
            (state.attributes.now.take(number), state.names.now.last(number))
        };
        let node = if number == kernel.root { NodeId::ROOT } else { NodeId(number) };
        // Also where none are believed: there may be a list.
        while kernel.notifier.invalidate_attributes(node).is_err()
            && attributes.is_some_and(|until| Instant::now() < until)
        {
            self.state.lock().attributes.refuse_until(number, Instant::now() + CONTENDED);
            tokio::time::sleep(AGAIN_AFTER).await;
        }
        if names.is_some() {
            // The kernel takes a listing in while it has the directory locked, and this name, which no directory has, waits for that lock.
            let notifier = kernel.notifier.clone();
            let taken_in = tokio::task::spawn_blocking(move || notifier.expire_entry(node, &NO_NAME));
            tokio::time::timeout(DELAY_MAX, taken_in).await.ok();
            tokio::time::sleep(BELIEF_MAX).await;
        }
        // Not before: until then a name can still be moved, and what is believed of it goes with it.
        let now = &mut self.state.lock().names.now;
        if now.last(number) == names {
            now.until.remove(&number);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_has_asked_before_the_lock_went_believes_nothing() {
        let (mut believed, asked) = (Believed::default(), Instant::now());
        assert!(believed.may_believe(7, asked));
        let gone = asked + Duration::from_millis(1);
        believed.refuse_until(7, gone);
        assert!(!believed.may_believe(7, asked) && believed.may_believe(8, asked));
        assert!(believed.may_believe(7, gone + Duration::from_nanos(1)), "who asks later has the lock again");
        believed.refuse_until(7, gone + CONTENDED);
        believed.refuse_until(7, gone);
        assert!(!believed.may_believe(7, gone + CONTENDED), "the last moment counts");
    }
}
