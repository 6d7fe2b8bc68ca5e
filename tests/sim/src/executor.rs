//! A single-threaded executor with virtual time. The seed chooses among the runnable tasks, whatever the order in which
//! they were woken. Each task belongs to a process, which can be paused or killed between any two polls.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use test_kit::{Rng, mix};

/// Microseconds of simulated time.
pub(super) type Micros = u64;
pub(super) const MS: Micros = 1000;
pub(super) const SECOND: Micros = 1000 * MS;

pub(super) type Pid = u32;
/// The owner of the tasks that simulate hardware and faults.
pub(super) const SIMULATOR: Pid = 0;

/// More polls than this at one instant are a livelock.
const POLLS_PER_INSTANT_MAX: u32 = 200_000;
/// One poll in this many is delayed by up to `PREEMPTION_MAX`, as on a busy host.
const PREEMPTED_ONE_IN: u64 = 40;
const PREEMPTION_MAX: Micros = 2 * MS;

thread_local!(static STEP: Cell<(Micros, Pid)> = const { Cell::new((0, SIMULATOR)) });

/// The simulated time in microseconds, and the process that this thread is running. For log lines.
#[must_use]
pub fn current_step() -> (u64, u32) {
    STEP.get()
}

pub(super) struct Executor {
    state: Mutex<State>,
    woken: Arc<Mutex<BTreeSet<u64>>>,
    checks: Mutex<BTreeMap<Pid, Vec<Check>>>,
}

type Check = Box<dyn Fn() + Send>;

struct State {
    rng: Rng,
    now: Micros,
    last_id: u64,
    tasks: BTreeMap<u64, Task>,
    timers: BTreeMap<(Micros, u64), Waker>,
    /// The tasks that were woken while their process was paused.
    paused: BTreeMap<Pid, Vec<u64>>,
    killed: BTreeSet<Pid>,
    has_dead_tasks: bool,
    digest: u64,
}

struct Task {
    owner: Pid,
    future: BoxFuture<'static, ()>,
    waker: Waker,
}

struct TaskWaker {
    id: u64,
    woken: Arc<Mutex<BTreeSet<u64>>>,
}

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        self.woken.lock().insert(self.id);
    }
}

impl State {
    fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }
}

impl Executor {
    pub(super) fn new(rng: Rng) -> Arc<Self> {
        let (tasks, timers, paused, killed) = Default::default();
        let state = State { rng, now: 0, last_id: 0, tasks, timers, paused, killed, has_dead_tasks: false, digest: 0 };
        Arc::new(Self { state: Mutex::new(state), woken: Arc::default(), checks: Mutex::default() })
    }

    pub(super) fn now(&self) -> Micros {
        self.state.lock().now
    }

    pub(super) fn digest(&self) -> u64 {
        self.state.lock().digest
    }

    /// Adds `value` to the digest of the trace.
    pub(super) fn trace(&self, value: u64) {
        let mut state = self.state.lock();
        state.digest = mix(state.digest ^ value);
    }

    pub(super) fn spawn(&self, owner: Pid, future: BoxFuture<'static, ()>) {
        let mut state = self.state.lock();
        let id = state.next_id();
        let waker = Waker::from(Arc::new(TaskWaker { id, woken: Arc::clone(&self.woken) }));
        waker.wake_by_ref();
        state.has_dead_tasks |= state.killed.contains(&owner);
        state.tasks.insert(id, Task { owner, future, waker });
    }

    /// Calls `check` after each poll of a task of `owner`.
    pub(super) fn check_after_steps(&self, owner: Pid, check: impl Fn() + Send + 'static) {
        self.checks.lock().entry(owner).or_default().push(Box::new(check));
    }

    pub(super) fn sleep(self: &Arc<Self>, duration: Micros) -> Sleep {
        let mut state = self.state.lock();
        Sleep { executor: Arc::clone(self), key: (state.now.saturating_add(duration), state.next_id()) }
    }

    /// No task of `owner` is polled again.
    pub(super) fn kill(&self, owner: Pid) {
        let mut state = self.state.lock();
        state.killed.insert(owner);
        state.has_dead_tasks = true;
    }

    /// Returns false if `owner` was paused already.
    pub(super) fn pause(&self, owner: Pid) -> bool {
        let mut state = self.state.lock();
        !state.paused.contains_key(&owner) && state.paused.insert(owner, Vec::new()).is_none()
    }

    pub(super) fn resume(&self, owner: Pid) {
        let tasks = self.state.lock().paused.remove(&owner);
        self.woken.lock().extend(tasks.unwrap_or_default());
    }

    pub(super) fn run(&self, is_over: impl Fn() -> bool) -> Result<(), String> {
        let mut polls = 0;
        while !is_over() {
            self.drop_dead_tasks();
            let Some((id, mut task)) = self.next_task() else {
                polls = 0;
                self.advance()?;
                continue;
            };
            polls += 1;
            if polls > POLLS_PER_INSTANT_MAX {
                return Err(format!("livelock: process {} keeps running while no time passes", task.owner));
            }
            let owner = task.owner;
            if task.future.as_mut().poll(&mut Context::from_waker(&task.waker)).is_pending() {
                self.state.lock().tasks.insert(id, task);
            }
            self.checks.lock().get(&owner).into_iter().flatten().for_each(|check| check());
        }
        Ok(())
    }

    fn next_task(&self) -> Option<(u64, Task)> {
        let (state, mut woken) = (&mut *self.state.lock(), self.woken.lock());
        while !woken.is_empty() {
            let id = *woken.iter().nth(state.rng.index(woken.len()))?;
            woken.remove(&id);
            let Some((owner, waker)) = state.tasks.get(&id).map(|task| (task.owner, &task.waker)) else { continue };
            if let Some(tasks) = state.paused.get_mut(&owner) {
                tasks.push(id);
            } else if owner != SIMULATOR && state.rng.one_in(PREEMPTED_ONE_IN) {
                state.last_id += 1;
                state.timers.insert((state.now + state.rng.below(PREEMPTION_MAX), state.last_id), waker.clone());
            } else {
                state.digest = mix(state.digest ^ id) ^ state.now;
                STEP.set((state.now, owner));
                return state.tasks.remove_entry(&id);
            }
        }
        None
    }

    fn advance(&self) -> Result<(), String> {
        let mut state = self.state.lock();
        let ((at, _), waker) = state.timers.pop_first().ok_or("deadlock: no task is runnable and no timer is set")?;
        state.now = at;
        waker.wake();
        Ok(())
    }

    /// Destructors run unlocked, because they wake and spawn tasks.
    fn drop_dead_tasks(&self) {
        loop {
            let mut guard = self.state.lock();
            let State { tasks, killed, has_dead_tasks, .. } = &mut *guard;
            if !std::mem::take(has_dead_tasks) {
                return;
            }
            let dead: Vec<_> = tasks.extract_if(.., |_, task| killed.contains(&task.owner)).collect();
            drop(guard);
            drop(dead);
        }
    }

    /// Drops all tasks, which refer to the executor.
    pub(super) fn clear(&self) {
        loop {
            let tasks = std::mem::take(&mut self.state.lock().tasks);
            if tasks.is_empty() {
                return;
            }
        }
    }
}

pub(super) struct Sleep {
    executor: Arc<Executor>,
    key: (Micros, u64),
}

impl Future for Sleep {
    type Output = ();

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        let mut state = self.executor.state.lock();
        if state.now >= self.key.0 {
            return Poll::Ready(());
        }
        let replaced = state.timers.insert(self.key, context.waker().clone());
        drop((state, replaced));
        Poll::Pending
    }
}

impl Drop for Sleep {
    fn drop(&mut self) {
        // A waker can own futures, so it is dropped unlocked.
        let _waker = self.executor.state.lock().timers.remove(&self.key);
    }
}
