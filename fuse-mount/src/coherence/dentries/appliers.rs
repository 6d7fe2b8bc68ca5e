//! Waits until the kernel has applied the replies that add or move the dentries of a directory.
//!
//! The kernel applies a reply in the requesting thread, the *applier*, and does not report that. A reply that is
//! applied after a forced lookup would undo it. An applier is runnable from the reply on, and until it is done it
//! sleeps only uninterruptibly, for one of these:
//!
//! * Memory, which its flags show.
//! * A page of a file in the reply, which a READ or a WRITE has locked.
//! * Another thread's LOOKUP of a name in a READDIRPLUS. After its reply that thread is an applier too.
//!
//! So a thread is done if it sleeps interruptibly, has used much CPU time, has had another reply or opens the file, or
//! if it is blocked without such a cause. The requests in flight show the last two causes, and so does the thread's
//! wait channel. An unknown wait channel never delays the barrier.

use std::collections::BTreeMap;
use std::sync::Once;
use std::time::Duration;

use fuse::FuseNodeId;

use super::directory::{Applier, ReplyEffect};
use crate::coherence::cache::{KernelCache, POLL};
use crate::coherence::kernel::{Kernel, ThreadState, WaitChannel};
use crate::coherence::table::CacheTable;
use crate::coherence::timeouts::{CacheTime, GRACE};

/// A thread that has used this much CPU time has left the code that applies a reply.
const BUSY: Duration = Duration::from_millis(30);
/// How long a thread must have been blocked. Where the kernel hides wait channels, this covers the time for which
/// another thread holds a page or a name before its request has reached the daemon, or after the reply.
const SETTLED_AFTER: Duration = Duration::from_millis(40);

/// The observations of an applier that may not be done.
#[derive(Debug, Default)]
pub(in super::super) struct Observations {
    first_cpu_time: Option<Duration>,
    blocked: Option<Blocked>,
    has_shown_channel: bool,
}

#[derive(Debug)]
struct Blocked {
    /// The thread's number of sleeps when it was first seen blocked.
    sleeps: u64,
    /// The requests in flight at that time for which it may be waiting.
    causes: Vec<u64>,
    /// When it was first seen blocked, or one of those requests was last in flight.
    since: CacheTime,
}

impl Observations {
    /// Returns whether the thread is done. `causes` are the requests for which it may be waiting now. `is_quiet`: no
    /// applier is runnable.
    pub(in super::super) fn note(
        &mut self,
        state: ThreadState,
        causes: &[u64],
        is_quiet: bool,
        now: CacheTime,
    ) -> bool {
        match state {
            ThreadState::Idle => true,
            ThreadState::Runnable { cpu_time } => cpu_time >= *self.first_cpu_time.get_or_insert(cpu_time) + BUSY,
            ThreadState::Reclaiming | ThreadState::Blocked { channel: WaitChannel::PageOrName, .. } => {
                self.blocked = None;
                false
            }
            ThreadState::Blocked { sleeps, channel } => {
                self.has_shown_channel |= channel != WaitChannel::Hidden;
                // A new sleep may be for a newer request. Without any request, it is as good as the previous one.
                self.blocked.take_if(|it| it.sleeps != sleeps && !(it.causes.is_empty() && causes.is_empty()));
                let blocked = self.blocked.get_or_insert_with(|| Blocked { sleeps, causes: causes.into(), since: now });
                if blocked.causes.iter().any(|request| causes.contains(request)) {
                    blocked.since = now;
                }
                is_quiet && now >= blocked.since + SETTLED_AFTER
            }
        }
    }

    /// Whether only `SETTLED_AFTER` supports the verdict that the thread, now in `state`, is done.
    fn rests_on_time(&self, state: ThreadState) -> bool {
        matches!(state, ThreadState::Blocked { .. }) && !self.has_shown_channel
    }
}

fn warn_of_hidden_channel(thread: u32) {
    static WARNING: Once = Once::new();
    WARNING.call_once(|| {
        tracing::warn!(
            thread,
            "/proc does not show where a blocked thread waits. Under CPU overload, a name that another node has just \
             changed can then stay in use until a local create or unlink ends. Give the daemon CAP_SYS_PTRACE, and use \
             a kernel that fills /proc/PID/wchan. This is logged once"
        );
    });
}

impl CacheTable {
    /// Records that `thread` opens `file`, and so has applied the reply to its lookup. It may then wait for pages for
    /// as long as it reads the file.
    pub(in super::super) fn note_opener(&mut self, file: FuseNodeId, thread: u32) {
        if let Some(directory) = self.dentry_parent(file).filter(|_| thread != 0).and_then(|it| self.directory_mut(it))
        {
            directory.appliers.remove(&thread);
        }
    }
}

impl KernelCache {
    /// Returns when the kernel has applied the replies so far that add or move dentries in the directory `node`.
    pub(super) async fn await_appliers(&self, kernel: &dyn Kernel, node: FuseNodeId) {
        let appliers = self.table.lock().directory(node).map(|it| it.appliers.clone()).unwrap_or_default();
        let mut pending: BTreeMap<_, _> =
            appliers.into_iter().map(|(thread, applier)| (thread, (applier, Observations::default()))).collect();
        while !mutant!(SkipAppliers) {
            pending.retain(|thread, (applier, _)| self.is_pending(node, *thread, *applier));
            if pending.values().all(|(applier, _)| applier.effect == ReplyEffect::None) {
                return;
            }
            if let Some(directory) = self.table.lock().directory(node) {
                // The other appliers can also be waiting for a thread that has had its reply since.
                for (thread, applier) in directory.appliers.iter().filter(|(_, it)| it.effect == ReplyEffect::None) {
                    pending.entry(*thread).or_insert((*applier, Observations::default()));
                }
            }
            // A thread also sleeps interruptibly while it waits for its reply.
            let are_sent = self.table.lock().directory(node).is_none_or(|it| it.has_sent_replies());
            let threads: Vec<u32> = pending.keys().copied().filter(|thread| *thread != 0 && are_sent).collect();
            let states = kernel.thread_states(threads.clone()).await;
            let causes = self.ledger.get().map(|ledger| ledger.locking_requests(node)).unwrap_or_default();
            let is_quiet =
                !states.iter().any(|it| matches!(it, ThreadState::Runnable { .. } | ThreadState::Reclaiming));
            for (thread, state) in threads.into_iter().zip(states) {
                if let Some((applier, observations)) = pending.get_mut(&thread)
                    && observations.note(state, &causes, is_quiet, self.now())
                {
                    if observations.rests_on_time(state) {
                        warn_of_hidden_channel(thread);
                    }
                    if let Some(directory) = self.table.lock().directory_mut(node) {
                        directory.remove_applier(thread, *applier);
                    }
                    pending.remove(&thread);
                }
            }
            if pending.values().any(|(applier, _)| applier.effect != ReplyEffect::None) {
                self.clock.sleep(POLL * 5).await;
            }
        }
    }

    /// Whether the thread's last reply is still that of `applier`, and is recent. Thread 0 stands for all those that
    /// the daemon cannot see.
    fn is_pending(&self, node: FuseNodeId, thread: u32, applier: Applier) -> bool {
        let last = self.table.lock().directory(node).and_then(|it| it.appliers.get(&thread).copied());
        match last {
            Some(_) if thread == 0 => self.now() < applier.at + GRACE,
            Some(last) => last.request == applier.request && applier.is_recent(self.now()),
            None => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn blocked(sleeps: u64) -> ThreadState {
        ThreadState::Blocked { sleeps, channel: WaitChannel::Hidden }
    }

    /// The index of the first of the observations, `SETTLED_AFTER` apart, at which the thread counts as done.
    fn first_done(observations: &[(ThreadState, &[u64], bool)]) -> Option<usize> {
        let mut thread = Observations::default();
        let mut now = CacheTime::ZERO;
        observations.iter().position(|(state, causes, is_quiet)| {
            now += SETTLED_AFTER;
            thread.note(*state, causes, *is_quiet, now)
        })
    }

    #[test]
    fn a_thread_that_is_blocked_without_a_cause_is_done_although_it_wakes_up() {
        assert_eq!(first_done(&[(blocked(1), &[], true), (blocked(9), &[], true)]), Some(1));
    }

    #[test]
    fn a_blocked_thread_is_done_only_if_it_sleeps_on_after_the_requests_that_it_may_wait_for() {
        let during = [(blocked(1), &[2][..], true), (blocked(1), &[2, 4], true)];
        assert_eq!(first_done(&[&during[..], &[(blocked(1), &[4], true)]].concat()), Some(2));
        assert_eq!(first_done(&[&during[..], &[(blocked(2), &[4], true), (blocked(2), &[4], true)]].concat()), None);
    }

    #[test]
    fn a_blocked_thread_is_not_done_in_reclaim_or_beside_a_runnable_applier() {
        let asleep = (blocked(1), &[][..], true);
        assert_eq!(first_done(&[asleep, (ThreadState::Reclaiming, &[], false), asleep]), None);
        assert_eq!(first_done(&[asleep, (blocked(1), &[], false), asleep]), Some(2));
    }

    #[test]
    fn a_thread_that_waits_for_a_page_or_a_name_is_not_done_although_no_request_is_in_flight() {
        let waiting = (ThreadState::Blocked { sleeps: 1, channel: WaitChannel::PageOrName }, &[][..], true);
        assert_eq!(first_done(&[waiting; 9]), None);
    }

    #[test]
    fn a_verdict_rests_on_time_only_if_the_wait_channel_was_always_hidden() {
        let mut thread = Observations::default();
        thread.note(blocked(1), &[], true, CacheTime::ZERO);
        assert!(thread.rests_on_time(blocked(1)) && !thread.rests_on_time(ThreadState::Idle));
        thread.note(ThreadState::Blocked { sleeps: 1, channel: WaitChannel::Other }, &[], true, CacheTime::ZERO);
        thread.note(blocked(1), &[], true, CacheTime::ZERO);
        assert!(!thread.rests_on_time(blocked(1)));
    }

    #[test]
    fn a_runnable_thread_is_done_once_it_has_used_the_cpu() {
        let runnable = |cpu_time| (ThreadState::Runnable { cpu_time }, &[][..], false);
        assert_eq!(first_done(&[runnable(BUSY), runnable(BUSY), runnable(BUSY * 2)]), Some(2));
    }
}
