//! The requests of the connection, and the process that reads them.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

use daemon::simulation::{Session, Standby};
use fs_core::types::attr::Caller;
use fuse::{Errno, FuseNodeId};
use tokio::sync::oneshot;

use super::wire::{Reply, Request};
use super::{Kernel, Thread};
use crate::executor::{MS, Micros, Pid};

#[derive(Clone, Default)]
pub(in super::super) enum Reader {
    #[default]
    None,
    Daemon(Weak<Session>),
    Guardian(Weak<Standby>),
}

/// A reply, and the daemon of that moment.
type Outcome = (Result<Reply, Errno>, Pid);

struct Pending {
    request: Request,
    thread: u32,
    caller: Caller,
    since: Micros,
    is_read: bool,
    reply: oneshot::Sender<Outcome>,
}

#[derive(Default)]
pub(super) struct Queue {
    /// By their numbers, which are even. An odd one names the interrupt of a request.
    pending: BTreeMap<u64, Pending>,
    last_request: u64,
    reader: Reader,
    readers: u32,
}

impl Kernel {
    pub(in super::super) fn set_reader(self: &Arc<Self>, reader: Reader) {
        let queue = &mut *self.queue.lock();
        (queue.reader, queue.readers) = (reader, queue.readers + 1);
        queue.pending.iter().filter(|(_, it)| !it.is_read).for_each(|(unique, _)| self.offer(queue, *unique));
    }

    /// The reader starts requests in any order, as its threads do.
    fn offer(self: &Arc<Self>, queue: &Queue, unique: u64) {
        let process = match queue.reader {
            Reader::None => return,
            Reader::Daemon(_) => self.daemon(),
            Reader::Guardian(_) => Arc::clone(&self.process),
        };
        let (kernel, readers) = (Arc::clone(self), queue.readers);
        process.clock.spawn(async move {
            kernel.schedule().await;
            if kernel.queue.lock().readers == readers {
                kernel.deliver(unique);
            }
        });
    }

    fn deliver(&self, unique: u64) {
        let mut queue = self.queue.lock();
        let (reader, pending) = (queue.reader.clone(), queue.pending.get_mut(&unique).unwrap());
        let (opcode, bytes) = (pending.request.opcode, pending.request.encode(unique, pending.thread, pending.caller));
        tracing::trace!(unique, inode = pending.request.node.0, thread = pending.thread, "{opcode} started");
        pending.is_read = true;
        if opcode == "FORGET" {
            queue.pending.remove(&unique);
        }
        drop(queue);
        self.progress.notify_waiters();
        match reader {
            Reader::Daemon(session) => {
                let session = session.upgrade().unwrap();
                assert!(session.receive(&bytes), "malformed {opcode}");
                session.check_invariants();
            }
            Reader::Guardian(standby) => standby.upgrade().unwrap().step(&bytes),
            Reader::None => {}
        }
    }

    pub(super) fn take_reply(&self, unique: u64, errno: i32, body: Vec<u8>) -> bool {
        if unique % 2 == 1 {
            return self.queue.lock().pending.contains_key(&(unique - 1));
        }
        let Some(Pending { request, thread, reply, .. }) = self.queue.lock().pending.remove(&unique) else {
            return false;
        };
        tracing::trace!(unique, inode = request.node.0, thread, errno, "{} replied", request.opcode);
        request.sink.filter(|_| errno == 0).into_iter().for_each(|sink| sink(&body));
        reply.send((if errno == 0 { Ok(Reply(body.into())) } else { Err(Errno(errno)) }, self.daemon().pid)).ok();
        self.progress.notify_waiters();
        true
    }

    async fn until(&self, is_reached: impl Fn(&Queue) -> bool) {
        loop {
            let progress = self.progress.notified();
            if is_reached(&self.queue.lock()) {
                return;
            }
            progress.await;
        }
    }

    /// Returns when the daemon has started every request that is queued now.
    pub(super) async fn pass_queue(&self) {
        let mark = self.queue.lock().last_request;
        self.schedule().await;
        self.until(|queue| queue.pending.range(..=mark).all(|(_, request)| request.is_read)).await;
    }

    /// Returns when all requests have a reply.
    pub(in super::super) async fn until_idle(&self) {
        self.until(|queue| queue.pending.is_empty()).await;
    }

    /// The requests that have waited for longer than `limit`.
    pub(in super::super) fn overdue(&self, limit: Micros) -> Vec<String> {
        let (now, queue, pid) = (self.sim().now(), self.queue.lock(), self.daemon().pid);
        let describe = |Pending { request, thread, since, .. }: &Pending| {
            format!(
                "{} of inode {} by thread {thread} for process {pid} since {since} µs",
                request.opcode, request.node.0
            )
        };
        queue.pending.values().filter(|request| now - request.since > limit).map(describe).collect()
    }

    pub(super) fn submit(
        self: &Arc<Self>,
        thread: u32,
        caller: Caller,
        request: Request,
    ) -> impl Future<Output = Outcome> + use<> {
        let ((reply, outcome), queue) = (oneshot::channel(), &mut *self.queue.lock());
        queue.last_request += 2;
        let unique = queue.last_request;
        tracing::trace!(unique, inode = request.node.0, thread, "{} queued", request.opcode);
        *self.counts.lock().entry(request.opcode).or_default() += 1;
        self.sim().count("requests");
        queue
            .pending
            .insert(unique, Pending { request, thread, caller, since: self.sim().now(), is_read: false, reply });
        self.offer(queue, unique);
        async { outcome.await.unwrap() }
    }

    /// Queues a request whose reply has no effect.
    pub(super) fn post(self: &Arc<Self>, request: Request) {
        if !self.is_unmounted() && self.process.is_running() {
            drop(self.submit(0, Caller::default(), request));
        }
    }

    pub(super) fn forget(self: &Arc<Self>, node: FuseNodeId, count: u64) {
        self.post(Request::new("FORGET", node).longs(&[count]));
    }
}

impl Thread {
    /// Sends a request, and sleeps until some time after its reply.
    pub(super) async fn request(&self, request: Request) -> Result<Reply, Errno> {
        self.pause(self.delays.0).await;
        let (is_change, refuser) =
            (request.is_change(), self.kernel.ledger.is_refusing().then(|| self.kernel.daemon().pid));
        self.kernel.checkers.lock().insert(self.id, self.is_checking);
        self.kernel.renamers.lock().insert(self.id, self.is_renaming);
        let (reply, daemon) = self.kernel.submit(self.id, self.caller, request).await;
        let is_refused = reply.is_err() && refuser == Some(daemon) && self.kernel.ledger.is_refusing();
        self.may_have_changed.fetch_or(is_change && !is_refused, Ordering::Relaxed);
        if is_change && reply.is_ok() {
            self.changed_by.store(daemon, Ordering::Relaxed);
        }
        let sim = self.kernel.sim();
        if self.kernel.has_stalls && sim.chance(if is_change { 40 } else { 5 }) {
            sim.sleep_between(0, 10 * MS + 15 * sim.plan.disk_latency_max).await;
        }
        self.kernel.schedule().await;
        self.pause(self.delays.1).await;
        reply
    }

    async fn pause(&self, time: Micros) {
        if time > 0 {
            self.kernel.sim().sleep(time).await;
        }
    }
}
