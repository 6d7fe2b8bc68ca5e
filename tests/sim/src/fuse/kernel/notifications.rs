//! The notifications and probes of the daemon.

use std::ops::Range;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use daemon::simulation::{
    self, Action, AttributeSnapshot, Destination, FuseProtocol, KernelCall, MountProbe, PROBE_ATIME, ProbeError,
    ReadBuffer, Session, ThreadState, WaitChannel,
};
use fs_core::types::attr::{Caller, NewTime, Ownership, SetAttr};
use fuse::FuseNodeId;
use tokio::sync::oneshot;

use super::files::lock_or_add;
use super::inode::{Inode, fields};
use super::pages::{PAGE_BYTES, pages_of};
use super::processes::OF_DAEMON;
use super::wire::Request;
use super::{Generation, Kernel};

/// A daemon's or a guardian's end of the connection.
#[derive(Debug, Clone)]
pub(in super::super) struct Connection {
    kernel: Weak<Kernel>,
    generation: Generation,
    daemon: Weak<crate::process::Process>,
    /// Knows the aliases of inodes.
    session: Arc<OnceLock<Weak<Session>>>,
}

impl Connection {
    pub(in super::super) fn new(kernel: &Arc<Kernel>) -> Self {
        Self {
            kernel: Arc::downgrade(kernel),
            generation: kernel.generation,
            daemon: Weak::new(),
            session: Arc::default(),
        }
    }

    pub(in super::super) fn of_daemon(kernel: &Arc<Kernel>, daemon: &Arc<crate::process::Process>) -> Self {
        Self { daemon: Arc::downgrade(daemon), ..Self::new(kernel) }
    }

    pub(in super::super) fn translate_with(&self, session: &Arc<Session>) {
        self.session.set(Arc::downgrade(session)).ok();
    }

    /// The kernel, and its ID of `node`. `None` in the destructors of a killed daemon.
    fn reach(&self, node: FuseNodeId) -> Option<(Arc<Kernel>, FuseNodeId)> {
        let Some(session) = self.session.get() else { return Some((self.kernel.upgrade()?, node)) };
        self.daemon.upgrade().filter(|daemon| daemon.is_running())?;
        self.kernel.upgrade().zip(session.upgrade()?.id_of(node))
    }

    /// Runs `work` in the proxy, which outlives the daemon. The result is `None` if the kernel does not know the inode.
    fn call<T: Send + 'static, F: Future<Output = T> + Send + 'static>(
        &self,
        node: FuseNodeId,
        work: impl FnOnce(Arc<Kernel>, Arc<Inode>) -> F + Send + 'static,
    ) -> impl Future<Output = Option<T>> + Send + 'static {
        let (sender, result) = oneshot::channel();
        if let Some((kernel, node)) = self.reach(node) {
            // Without a proxy, the daemon cannot exit while one of its threads is in the kernel.
            let blocked = self.daemon.upgrade().filter(|_| simulation::is_enabled("NoProxy"));
            Arc::clone(&kernel.process.clock).spawn(async move {
                kernel.schedule().await;
                if let delay @ 1.. = kernel.call_delay.load(Ordering::Relaxed) {
                    kernel.sim().sleep(delay).await;
                }
                let Some(inode) = kernel.inode(node) else { return };
                blocked.as_ref().map(|daemon| daemon.requests_in_flight.fetch_add(1, Ordering::Relaxed));
                let result = work(Arc::clone(&kernel), inode).await;
                blocked.map(|daemon| daemon.requests_in_flight.fetch_sub(1, Ordering::Relaxed));
                kernel.schedule().await;
                sender.send(result).ok();
            });
        }
        async { result.await.ok() }
    }
}

fn or_default<T: Default>(call: impl Future<Output = Option<T>> + Send + 'static) -> KernelCall<T> {
    Box::pin(async { call.await.unwrap_or_default() })
}

impl simulation::ReplySink for Connection {
    fn reply(&self, unique: u64, errno: i32, body: Vec<u8>) -> bool {
        self.kernel.upgrade().is_some_and(|kernel| kernel.take_reply(unique, errno, body))
    }
}

impl simulation::Kernel for Connection {
    fn protocol(&self) -> FuseProtocol {
        let minor = match self.generation {
            Generation::WriteThrough => 37,
            Generation::LateWriteback => 41,
            Generation::Current => 45,
        };
        FuseProtocol { minor, maps_direct_opens: self.generation.maps_direct_opens(), orders_writeback: true }
    }

    fn invalidate_attributes(&self, node: FuseNodeId) -> bool {
        let known = self.reach(node).and_then(|(kernel, node)| kernel.inode(node).zip(Some(kernel)));
        tracing::trace!(inode = node.0, is_known = known.is_some(), "attributes invalidated");
        known.map(|(inode, kernel)| kernel.outdate(&inode, fields::ALL)).is_some()
    }

    fn invalidate_pages(&self, node: FuseNodeId, bytes: Range<u64>) -> KernelCall<()> {
        or_default(self.call(node, async move |kernel, inode| {
            tracing::trace!(inode = node.0, ?bytes, "invalidation begins");
            kernel.outdate(&inode, fields::ALL);
            inode.state.lock().listing.has_lost_page = true;
            kernel.invalidate_pages(&inode, pages_of(&bytes)).await;
            tracing::trace!(inode = node.0, ?bytes, "invalidation ends");
        }))
    }

    fn raise_size(&self, node: FuseNodeId, bytes: Range<u64>) -> KernelCall<bool> {
        or_default(self.call(node, async move |kernel, inode| {
            tracing::trace!(inode = node.0, from = inode.size(), to = bytes.end, "size raised");
            kernel.sim().count("raised sizes");
            if bytes.end > inode.size() {
                kernel.outdate(&inode, fields::SIZE | fields::MTIME | fields::OTHERS);
                inode.state.lock().size = bytes.end;
            }
            drop(lock_or_add(&inode, bytes.start / PAGE_BYTES).await);
            true
        }))
    }

    fn invalidate_entries(&self, parent: FuseNodeId, names: Vec<Box<[u8]>>) -> KernelCall<()> {
        or_default(self.call(parent, async move |kernel, directory| {
            for name in names {
                let _lock = directory.lock.write().await;
                tracing::trace!(parent = parent.0, name = %name[..1].escape_ascii(), "dentry invalidated");
                if directory.drop_dentry(&name) {
                    directory.note_changed_entries(kernel.generation);
                }
            }
        }))
    }

    /// Stands in for the transport's marker request, which finds all writeback that the kernel has sent.
    fn await_writeback(&self, node: FuseNodeId, bytes: Range<u64>) -> Option<KernelCall<()>> {
        let wait = async move |kernel: Arc<Kernel>, inode: Arc<Inode>| {
            kernel.pass_queue().await;
            inode.await_sent_writeback(pages_of(&bytes)).await;
        };
        (self.generation != Generation::Current).then(|| or_default(self.call(node, wait)))
    }

    fn writes_back_copies(&self) -> bool {
        self.kernel.upgrade().is_some_and(|kernel| !kernel.has.in_place)
    }

    fn await_queued(&self, nodes: Vec<FuseNodeId>) -> KernelCall<()> {
        let known = nodes.into_iter().find(|node| self.kernel.upgrade().is_some_and(|it| it.inode(*node).is_some()));
        or_default(self.call(known.unwrap_or(FuseNodeId(0)), async |kernel, _| kernel.pass_queue().await))
    }

    fn retrieve(&self, node: FuseNodeId, bytes: Range<u64>) -> KernelCall<Vec<u8>> {
        or_default(self.call(node, async move |_, inode| {
            let bytes = bytes.start..inode.size().clamp(bytes.start, bytes.end);
            let pages = pages_of(&bytes).map_while(|index| inode.page(index).filter(|it| it.state.lock().is_uptodate));
            let data = pages.flat_map(|page| page.state.lock().data.clone());
            data.skip((bytes.start % PAGE_BYTES) as usize).take((bytes.end - bytes.start) as usize).collect()
        }))
    }

    fn prune(&self, nodes: Vec<FuseNodeId>) {
        let prunes_all = self.generation != Generation::Current;
        drop(self.call(FuseNodeId::ROOT, async move |_, root| {
            root.prune(&|inode| {
                prunes_all
                    || inode
                        .is_some_and(|inode| inode.attributes().is_some_and(|it| nodes.contains(&FuseNodeId(it.ino))))
            });
        }));
    }

    fn probe(&self, probe: Arc<MountProbe>) -> KernelCall<Result<AttributeSnapshot, ProbeError>> {
        let found = self.call(probe.node, async move |kernel, inode| {
            let mut thread = kernel.new_thread(Caller::default());
            thread.id |= OF_DAEMON;
            kernel.sim().count("probes");
            if let delay @ 1.. = kernel.probe_delay.load(Ordering::Relaxed) {
                kernel.sim().sleep(delay).await;
            }
            probe.thread.store(thread.id, Ordering::SeqCst);
            // The proxy enters the root of the mount, to open the inode by its handle.
            let entered = thread.check_access(kernel.root()).await;
            let acted = match probe.action {
                _ if entered.is_err() => entered,
                Action::Nothing => Ok(()),
                Action::Refresh | Action::Read => thread.getattr(&inode, None).await.map(drop),
                Action::PassInodeLock => {
                    kernel.waiting_probes.lock().insert(thread.id);
                    let _lock = inode.lock.write().await;
                    kernel.waiting_probes.lock().remove(&thread.id);
                    thread.request(Request::new("REMOVEXATTR", inode.node).name(b"system.lunfs.probe")).await.ok();
                    Ok(())
                }
                Action::Apply => {
                    thread.change(&inode, SetAttr { atime: Some(NewTime::At(PROBE_ATIME)), ..SetAttr::default() }).await
                }
                Action::DropPages { from } => {
                    thread.check_access(&inode).await.map(|()| inode.evict_pages(from / PAGE_BYTES..u64::MAX, false))
                }
            };
            kernel.schedule().await;
            probe.thread.store(0, Ordering::SeqCst);
            acted.map_err(ProbeError::Request)?;
            let attr = inode.attributes().unwrap();
            tracing::trace!(inode = inode.node.0, action = ?probe.action, size = attr.size_bytes, "probed");
            let owner = Ownership { uid: attr.uid, gid: attr.gid };
            Ok(AttributeSnapshot { size: attr.size_bytes, owner, permissions: attr.permissions, ctime: attr.ctime })
        });
        Box::pin(async {
            found.await.unwrap_or_else(|| Err(ProbeError::Unreachable(std::io::ErrorKind::NotFound.into())))
        })
    }

    fn force_lookup(&self, probe: Arc<MountProbe>) -> KernelCall<bool> {
        let connection = self.clone();
        or_default(self.call(probe.node, async move |kernel, directory| {
            let mut thread = kernel.new_thread(Caller::default());
            thread.id |= OF_DAEMON;
            kernel.sim().count("forced lookups");
            let lookup = probe.lookup.as_ref().unwrap();
            let target = *lookup.target.lock();
            let held = target.and_then(|target| kernel.inode(connection.reach(target.node)?.1));
            lookup.target.lock().take_if(|_| held.is_none());
            probe.thread.store(thread.id, Ordering::SeqCst);
            thread.step_until_blocked((&directory, &lookup.name)).await && lookup.is_revalidating()
        }))
    }

    /// The programs rename no directories, so there is no dentry to move.
    fn look_up(&self, _: (FuseNodeId, u64, u64), _: Vec<u8>) -> KernelCall<bool> {
        Box::pin(std::future::ready(true))
    }

    /// A thread that has applied its reply shows the state that proves the least, or sleeps interruptibly.
    fn thread_states(&self, threads: Vec<u32>) -> KernelCall<Vec<ThreadState>> {
        or_default(self.call(FuseNodeId::ROOT, async move |kernel, _| {
            let state = |thread: u32| match kernel.appliers.lock().get(&thread).and_then(Weak::upgrade) {
                Some(_) if kernel.is_in_truncation_stall.load(Ordering::Relaxed) => {
                    ThreadState::Runnable { cpu_time: Duration::ZERO }
                }
                Some(applying) => applying.state(),
                None if thread.is_multiple_of(2) || kernel.waiting_probes.lock().contains(&thread) => {
                    ThreadState::Blocked { sleeps: u64::MAX, channel: WaitChannel::Other }
                }
                None => ThreadState::Idle,
            };
            threads.into_iter().map(state).collect()
        }))
    }

    /// Stands in for the search in /proc.
    fn read_destination(&self, thread: u32, node: FuseNodeId, _: u64, len: usize) -> KernelCall<ReadBuffer> {
        or_default(self.call(node, async move |kernel, _| {
            let buffer = kernel.mapped_buffers.lock().get(&thread).copied();
            let part = buffer.map(|(node, offset)| Destination { ino: node.0, offset, part: 0..len as u64 });
            ReadBuffer { parts: Vec::from_iter(part), candidates: Vec::new() }
        }))
    }

    fn write_source(&self, thread: u32, node: FuseNodeId, bytes: Range<u64>) -> KernelCall<Option<Vec<u8>>> {
        or_default(self.call(node, async move |kernel, _| {
            let (offset, data) = kernel.write_buffers.lock().get(&thread)?.clone();
            Some(data.get(bytes.start.checked_sub(offset)? as usize..(bytes.end - offset) as usize)?.to_vec())
        }))
    }

    /// The daemon recognises only some of these checks on a real kernel.
    fn only_checks_permissions(&self, thread: u32) -> KernelCall<bool> {
        let is_checking = async move |kernel: Arc<Kernel>, _| kernel.checkers.lock().get(&thread) == Some(&true);
        or_default(self.call(FuseNodeId::ROOT, is_checking))
    }

    fn is_in_rename(&self, thread: u32) -> KernelCall<Option<bool>> {
        or_default(self.call(FuseNodeId::ROOT, async move |kernel, _| kernel.renamers.lock().get(&thread).copied()))
    }

    /// The model has no asynchronous I/O, whose failure causes such a truncation.
    fn truncates_in_write(&self, _: u32) -> KernelCall<Option<bool>> {
        Box::pin(async { Some(false) })
    }

    fn is_aborted_and_mounted(&self) -> bool {
        false
    }
}
