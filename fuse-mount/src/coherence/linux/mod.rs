//! Implements the `Kernel` interface and the clock for a real mount. Calls that can block run on blocking threads.

mod probe;
mod prune;

use std::ops::Range;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use cluster::id::Tick;
use fs_core::env::Env;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use node::runtime::platform::Clock;
use tokio::runtime::Handle;

use super::kernel::{Call, Destination, Failure, Finding, Kernel, Probe};
use crate::caller::{self, Transfer};
use crate::kernel::{NodeId, Notifier, Protocol};
use crate::system::connection;
use crate::system::mountinfo::FsId;
pub(crate) use probe::execute as execute_probe;

#[derive(Debug)]
pub(crate) struct Linux {
    notifier: Notifier,
    /// Set when the mount has appeared.
    fs: Arc<OnceLock<FsId>>,
    probes: probe::Probes,
    pruner: Arc<prune::Pruner>,
}

impl Linux {
    pub(crate) fn new(notifier: Notifier, fs: Arc<OnceLock<FsId>>) -> Self {
        Self { notifier, fs, probes: probe::Probes::default(), pruner: Arc::default() }
    }

    fn transfer(&self, thread: u32, node: NodeId, range: Range<u64>) -> Option<Transfer> {
        let (fs, len) = (self.fs.get()?, range.end - range.start);
        Some(Transfer { fs: (fs.major, fs.minor), thread, ino: node.0, offset: range.start, len })
    }

    fn call<T: Default + Send + 'static>(&self, call: impl FnOnce(&Notifier) -> T + Send + 'static) -> Call<T> {
        let notifier = self.notifier.clone();
        tokio::task::spawn_blocking(move || call(&notifier)).map(Result::unwrap_or_default).boxed()
    }
}

impl Kernel for Linux {
    fn protocol(&self) -> Protocol {
        self.notifier.protocol()
    }

    fn invalidate_attributes(&self, node: NodeId) -> bool {
        self.notifier.invalidate_attributes(node).is_ok()
    }

    fn invalidate_pages(&self, node: NodeId, range: Range<u64>) -> Call<()> {
        self.call(move |kernel| _ = kernel.invalidate_pages(node, range.start, range.end - range.start))
    }

    fn invalidate_entries(&self, parent: NodeId, names: Vec<Box<[u8]>>) -> Call<()> {
        self.call(move |kernel| names.iter().for_each(|name| _ = kernel.invalidate_entry(parent, name)))
    }

    fn await_writeback(&self, node: NodeId, range: Range<u64>) -> Option<Call<()>> {
        self.notifier.has_late_writes().then(|| self.call(move |kernel| kernel.wait_for_late_writes(node, &range)))
    }

    fn await_queued(&self, files: Vec<NodeId>) -> Call<()> {
        self.call(move |kernel| _ = files.into_iter().any(|file| kernel.wait_for_queued(file)))
    }

    fn retrieve(&self, node: NodeId, range: Range<u64>) -> Call<Vec<u8>> {
        self.call(move |kernel| {
            let reply = kernel.retrieve(node, range.start, u32::try_from(range.end - range.start).unwrap_or(u32::MAX));
            reply.ok().and_then(|reply| reply.recv().ok()).map_or(Vec::new(), |pages| pages.data)
        })
    }

    fn prune(&self, nodes: Vec<NodeId>) {
        let (pruner, fs) = (Arc::clone(&self.pruner), self.fs.get().copied());
        drop(self.call(move |kernel| nodes.into_iter().for_each(|node| pruner.prune(kernel, fs, node))));
    }

    fn probe(&self, probe: Arc<Probe>) -> Call<Result<Finding, Failure>> {
        self.probes.run(self.fs.get().copied(), self.notifier.id_of(probe.node).unwrap_or(probe.node.0), probe)
    }

    fn force_lookup(&self, probe: Arc<Probe>) -> Call<bool> {
        let fs = self.fs.get().copied();
        self.call(move |kernel| {
            fs.zip(kernel.id_of(probe.node).ok()).is_some_and(|(fs, node)| probe::force_lookup(fs, node, &probe))
        })
    }

    fn has_applied_reply(&self, thread: u32) -> Call<bool> {
        self.call(move |_| caller::has_applied_reply(thread))
    }

    fn read_destination(&self, thread: u32, node: NodeId, offset: u64, len: usize) -> Call<Vec<Destination>> {
        let read = self.transfer(thread, node, offset..offset.saturating_add(len as u64));
        self.call(move |_| read.map_or(Vec::new(), probe::find_buffer))
    }

    fn write_source(&self, thread: u32, node: NodeId, range: Range<u64>) -> Call<Option<Vec<u8>>> {
        let write = self.transfer(thread, node, range);
        self.call(move |_| probe::copy_buffer(write?))
    }

    fn truncates_in_write(&self, thread: u32) -> Call<Option<bool>> {
        self.call(move |_| caller::truncates_in_write(thread))
    }

    fn is_in_stat(&self, thread: u32) -> Call<bool> {
        self.call(move |_| caller::is_in_stat(thread))
    }

    fn is_in_rename(&self, thread: u32) -> Call<Option<bool>> {
        self.call(move |_| caller::is_in_rename(thread))
    }

    fn is_aborted_and_mounted(&self) -> bool {
        self.notifier.is_over() && self.fs.get().is_some_and(|fs| connection::is_alive(*fs) != Some(false))
    }
}

/// The clock of the kernel's cache timeouts. Unlike that of the lease, it stops while the host is suspended.
#[derive(Debug)]
pub(crate) struct Uptime(pub(crate) Handle, pub(crate) Instant);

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
