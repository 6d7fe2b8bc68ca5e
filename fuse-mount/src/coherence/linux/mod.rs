//! Implements the `Kernel` interface and the clock for a real mount. Calls that can block run on blocking threads.

mod probe;
mod prune;

use std::ops::Range;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use cluster::id::Tick;
use fs_core::types::env::Env;
use fuse::caller::{self, DataRequest, ThreadState};
use fuse::{FuseNodeId, FuseProtocol, Notifier};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use mounts::connection;
use mounts::mountinfo::FsId;
use node::runtime::platform::Clock;
use support::features;
use tokio::runtime::Handle;

use super::kernel::{AttributeSnapshot, Kernel, KernelCall, MountProbe, ProbeError, ReadBuffer};
pub use probe::{InodeAddress, execute as execute_probe, open_inode};

#[derive(Debug)]
pub(crate) struct Linux {
    notifier: Notifier,
    /// Set when the mount has appeared.
    fs: Arc<OnceLock<FsId>>,
    probes: probe::ProbeRunner,
    pruner: Arc<prune::Pruner>,
}

impl Linux {
    pub(crate) fn new(notifier: Notifier, fs: Arc<OnceLock<FsId>>) -> Self {
        Self { notifier, fs, probes: probe::ProbeRunner::default(), pruner: Arc::default() }
    }

    fn data_request(&self, thread: u32, node: FuseNodeId, range: Range<u64>) -> Option<DataRequest> {
        let fs = self.fs.get()?;
        let len = range.end - range.start;
        Some(DataRequest { fs: (fs.major, fs.minor), thread, ino: node.0, offset: range.start, len })
    }

    fn spawn_call<T: Default + Send + 'static>(
        &self,
        work: impl FnOnce(&Notifier) -> T + Send + 'static,
    ) -> KernelCall<T> {
        let notifier = self.notifier.clone();
        tokio::task::spawn_blocking(move || work(&notifier)).map(Result::unwrap_or_default).boxed()
    }
}

impl Kernel for Linux {
    fn protocol(&self) -> FuseProtocol {
        self.notifier.protocol()
    }

    fn invalidate_attributes(&self, node: FuseNodeId) -> bool {
        self.notifier.invalidate_attributes(node).is_ok()
    }

    fn invalidate_pages(&self, node: FuseNodeId, range: Range<u64>) -> KernelCall<()> {
        self.spawn_call(move |kernel| _ = kernel.invalidate_pages(node, range.start, range.end - range.start))
    }

    fn raise_size(&self, node: FuseNodeId, range: Range<u64>) -> KernelCall<bool> {
        self.spawn_call(move |kernel| kernel.raise_size(node, range).is_ok())
    }

    fn invalidate_entries(&self, parent: FuseNodeId, names: Vec<Box<[u8]>>) -> KernelCall<()> {
        self.spawn_call(move |kernel| {
            for name in &names {
                _ = kernel.invalidate_entry(parent, name);
            }
        })
    }

    fn await_writeback(&self, node: FuseNodeId, range: Range<u64>) -> Option<KernelCall<()>> {
        self.notifier
            .has_late_writes()
            .then(|| self.spawn_call(move |kernel| kernel.wait_for_late_writes(node, &range)))
    }

    fn writes_back_copies(&self) -> bool {
        self.notifier.has_late_writes() && features::counts_writeback_copies() == Some(true)
    }

    fn await_queued(&self, files: Vec<FuseNodeId>) -> KernelCall<()> {
        self.spawn_call(move |kernel| _ = files.into_iter().any(|file| kernel.wait_for_queued(file)))
    }

    fn retrieve(&self, node: FuseNodeId, range: Range<u64>) -> KernelCall<Vec<u8>> {
        self.spawn_call(move |kernel| {
            let reply = kernel.retrieve(node, range.start, u32::try_from(range.end - range.start).unwrap_or(u32::MAX));
            reply.ok().and_then(|reply| reply.recv().ok()).map_or(Vec::new(), |pages| pages.data)
        })
    }

    fn prune(&self, nodes: Vec<FuseNodeId>) {
        let pruner = Arc::clone(&self.pruner);
        let fs = self.fs.get().copied();
        drop(self.spawn_call(move |kernel| {
            for node in nodes {
                pruner.prune(kernel, fs, node);
            }
        }));
    }

    fn probe(&self, probe: Arc<MountProbe>) -> KernelCall<Result<AttributeSnapshot, ProbeError>> {
        self.probes.run(self.fs.get().copied(), self.notifier.id_of(probe.node).unwrap_or(probe.node.0), probe)
    }

    fn force_lookup(&self, probe: Arc<MountProbe>) -> KernelCall<bool> {
        let fs = self.fs.get().copied();
        self.spawn_call(move |kernel| fs.is_some_and(|fs| probe::force_lookup(kernel, fs, &probe)))
    }

    fn look_up(&self, (node, ino, generation): (FuseNodeId, u64, u64), name: Vec<u8>) -> KernelCall<bool> {
        let (fs, node) = (self.fs.get().copied(), self.notifier.id_of(node).unwrap_or(node.0));
        let address = fs.map(|fs| InodeAddress { fs: (fs.major, fs.minor), node, ino, generation, requester: 0 });
        self.probes.look_up(address, name)
    }

    fn thread_states(&self, threads: Vec<u32>) -> KernelCall<Vec<ThreadState>> {
        self.spawn_call(move |_| threads.into_iter().map(ThreadState::of).collect())
    }

    fn read_destination(&self, thread: u32, node: FuseNodeId, offset: u64, len: usize) -> KernelCall<ReadBuffer> {
        let read = self.data_request(thread, node, offset..offset.saturating_add(len as u64));
        self.spawn_call(move |_| read.map(probe::find_buffer).unwrap_or_default())
    }

    fn write_source(&self, thread: u32, node: FuseNodeId, range: Range<u64>) -> KernelCall<Option<Vec<u8>>> {
        let write = self.data_request(thread, node, range);
        self.spawn_call(move |_| probe::copy_buffer(write?))
    }

    fn truncates_in_write(&self, thread: u32) -> KernelCall<Option<bool>> {
        self.spawn_call(move |_| caller::truncates_in_write(thread))
    }

    fn is_in_fault(&self, thread: u32) -> KernelCall<bool> {
        self.spawn_call(move |_| caller::is_in_fault(thread))
    }

    fn pins_async_buffer(&self, thread: u32) -> KernelCall<bool> {
        self.spawn_call(move |_| caller::pins_async_buffer(thread))
    }

    fn only_checks_permissions(&self, thread: u32) -> KernelCall<bool> {
        self.spawn_call(move |_| caller::only_checks_permissions(thread))
    }

    fn is_in_rename(&self, thread: u32) -> KernelCall<Option<bool>> {
        self.spawn_call(move |_| caller::is_in_rename(thread))
    }

    fn is_in_exchange(&self, thread: u32) -> KernelCall<bool> {
        self.spawn_call(move |_| caller::is_in_exchange(thread))
    }

    fn is_io_worker(&self, thread: u32) -> KernelCall<bool> {
        self.spawn_call(move |_| caller::is_io_worker(thread))
    }

    fn is_aborted_and_mounted(&self) -> bool {
        self.notifier.is_disconnected() && self.fs.get().is_some_and(|fs| connection::is_alive(*fs) != Some(false))
    }
}

/// The clock of the kernel's cache timeouts. Unlike that of the lease, it stops while the host is suspended.
#[derive(Debug)]
pub(crate) struct Uptime(pub Handle, pub Instant);

impl Clock for Uptime {
    fn now(&self) -> Tick {
        Tick(u64::try_from(self.1.elapsed().as_micros()).unwrap_or(u64::MAX))
    }

    fn unix_at_zero(&self) -> Tick {
        let wall = std::time::UNIX_EPOCH.elapsed().unwrap_or_default().saturating_sub(self.1.elapsed());
        Tick(u64::try_from(wall.as_micros()).unwrap_or(0))
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        let _entered = self.0.enter();
        Box::pin(tokio::time::sleep(duration))
    }

    fn spawn_boxed(&self, task: BoxFuture<'static, ()>) {
        self.0.spawn(task);
    }

    fn env(&self) -> Arc<dyn Env> {
        Arc::new(node::linux::clock::Clock)
    }
}
