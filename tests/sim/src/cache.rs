//! A model of the kernel's caches above a node. Attributes have a timeout within the lease. Pages stay until they are
//! invalidated, and a mapped page can be dirty.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, OnceLock, Weak};

use cluster::id::{Span, Tick};
use fs_core::error::FsError;
use fs_core::fs::Fs;
use fs_core::glock::calls::CallChannel;
use fs_core::glock::service::{CacheInvalidation, Done};
use fs_core::ops::data::PageUse;
use fs_core::types::addr::InodeNo;
use fs_core::types::attr::WriteFlags;
use node::runtime::member::Member;
use node::runtime::{Durable, Frontend, Gate};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::daemon::check_error;
use super::executor::Micros;
use super::lvb::LvbLocks;
use super::process::Process;

/// The unit of reads and writes.
pub(super) const SECTOR_BYTES: u32 = 512;

pub(super) struct Cache {
    shared: Arc<Shared>,
    lvb_locks: OnceLock<LvbLocks>,
}

struct Shared {
    process: Arc<Process>,
    lease: OnceLock<Arc<Gate>>,
    fs: OnceLock<Weak<Fs>>,
    inodes: Mutex<BTreeMap<u64, Arc<Inode>>>,
    blocked_until: Mutex<Micros>,
}

#[derive(Default)]
struct Inode {
    state: Mutex<State>,
    /// Held while a page is read in, and while pages are written back.
    reading: tokio::sync::Mutex<()>,
    writing: tokio::sync::Mutex<()>,
    invalidated: Notify,
}

#[derive(Default)]
struct State {
    /// The owner, and the end of its timeout.
    uid: Option<(u32, Tick)>,
    /// Content by offset, and whether it is dirty.
    pages: BTreeMap<u64, (Vec<u8>, bool)>,
    /// The filesystem has let the kernel cache pages since the last invalidation.
    has_pages: bool,
    is_writable: bool,
    /// The read in flight is for a store.
    reads_for_store: bool,
    invalidations: u32,
    local_changes: u32,
    /// Advances when a reply in flight may have become stale.
    attribute_version: u64,
    data_version: u64,
}

impl Cache {
    pub(super) fn new(process: Arc<Process>) -> Self {
        let shared = Shared {
            process,
            lease: OnceLock::new(),
            fs: OnceLock::new(),
            inodes: Mutex::default(),
            blocked_until: Mutex::default(),
        };
        Self { shared: Arc::new(shared), lvb_locks: OnceLock::new() }
    }

    pub(super) fn lvb_locks(&self) -> &LvbLocks {
        self.lvb_locks.get().unwrap()
    }

    pub(super) fn connect(&self, fs: &Arc<Fs>) {
        self.shared.fs.set(Arc::downgrade(fs)).ok();
    }

    /// Invalidations that begin before `time` last until then.
    pub(super) fn block_invalidations_until(&self, time: Micros) {
        *self.shared.blocked_until.lock() = time;
    }

    /// The owner that a program would see without a request to the daemon.
    pub(super) fn cached_uid(&self, ino: InodeNo) -> Option<u32> {
        let (uid, until) = self.shared.inode(ino.get()).state.lock().uid?;
        (self.shared.process.clock.now() < until).then_some(uid)
    }

    /// The page that a program would see without a request to the daemon.
    pub(super) fn cached_page(&self, ino: InodeNo, offset: u64) -> Option<Vec<u8>> {
        let (data, _) = self.shared.inode(ino.get()).state.lock().pages.get(&offset)?.clone();
        (self.shared.lease_rest() > Span(0)).then_some(data)
    }

    /// The owner of a file, and whether it is only a glimpse.
    pub(super) async fn uid(&self, fs: &Fs, ino: InodeNo) -> Result<(u32, bool), FsError> {
        let (inode, clock) = (self.shared.inode(ino.get()), &self.shared.process.clock);
        let version = inode.state.lock().attribute_version;
        if let Some(uid) = self.cached_uid(ino) {
            self.shared.process.sim.count("host cache hits");
            return Ok((uid, false));
        }
        let attr = fs.getattr(ino).await?;
        let mut state = inode.state.lock();
        if !attr.is_passing && state.attribute_version == version && state.invalidations + state.local_changes == 0 {
            state.uid = Some((attr.uid, clock.now().after(self.shared.lease_rest().part(4, 5))));
        }
        Ok((attr.uid, attr.is_passing))
    }

    /// Runs a change that bypasses the cache.
    pub(super) async fn bypass<T>(&self, ino: InodeNo, change: impl Future<Output = T>) -> T {
        let inode = self.shared.inode(ino.get());
        let count = |step| {
            let mut state = inode.state.lock();
            state.local_changes = state.local_changes.strict_add_signed(step);
            (state.attribute_version, state.data_version) = (state.attribute_version + 1, state.data_version + 1);
            (state.uid, state.pages) = Default::default();
        };
        count(1);
        let result = change.await;
        count(-1);
        result
    }

    /// Returns a page as it was before `store`, which dirties it.
    pub(super) async fn access(
        &self,
        fs: &Fs,
        ino: InodeNo,
        offset: u64,
        store: Option<&[u8]>,
    ) -> Result<Vec<u8>, FsError> {
        let inode = self.shared.inode(ino.get());
        let touch = |state: &mut State| {
            let page = state.pages.get_mut(&offset).filter(|_| store.is_none() || state.is_writable)?;
            Some(store.map_or(page.0.clone(), |data| std::mem::replace(page, (data.to_vec(), true)).0))
        };
        let _reading = inode.reading.lock().await;
        loop {
            // The guardian keeps processes from using pages without a lease.
            self.shared.lease.get().unwrap().wait_for_lease().await.map_err(|_| FsError::Withdrawn)?;
            let invalidated = inode.invalidated.notified();
            if inode.state.lock().invalidations > 0 {
                invalidated.await;
                continue;
            }
            let version = {
                let mut state = inode.state.lock();
                if let Some(data) = touch(&mut state) {
                    self.shared.process.sim.count("host cache hits");
                    return Ok(data);
                }
                state.reads_for_store = store.is_some();
                state.data_version
            };
            let usage = if store.is_some() { PageUse::Change } else { PageUse::Read };
            let data = fs.read_pages(ino, offset, SECTOR_BYTES, usage).await?.to_vec();
            let mut state = inode.state.lock();
            if state.has_pages && state.data_version == version && state.local_changes == 0 {
                state.pages.insert(offset, (data.clone(), false));
            }
            if let Some(data) = if store.is_some() { touch(&mut state) } else { Some(data) } {
                return Ok(data);
            }
        }
    }

    pub(super) async fn write_back(&self, ino: InodeNo) -> Result<(), FsError> {
        self.shared.write_back(ino.get()).await
    }

    fn invalidation(&self, number: u64, keeps_shared: bool) -> Invalidation {
        let inode = self.shared.inode(number);
        let mut state = inode.state.lock();
        (state.invalidations, state.attribute_version) = (state.invalidations + 1, state.attribute_version + 1);
        drop(state);
        Invalidation { shared: Arc::clone(&self.shared), inode, number, keeps_shared }
    }

    fn with_pages(&self) -> Vec<u64> {
        let inodes = self.shared.inodes.lock();
        inodes.iter().filter(|(_, inode)| inode.state.lock().has_pages).map(|(number, _)| *number).collect()
    }
}

impl Shared {
    fn inode(&self, number: u64) -> Arc<Inode> {
        Arc::clone(self.inodes.lock().entry(number).or_default())
    }

    fn lease_rest(&self) -> Span {
        Span(self.lease.get().map_or(0, |lease| lease.remaining().as_micros() as u64))
    }

    async fn write_back(&self, number: u64) -> Result<(), FsError> {
        let inode = self.inode(number);
        let _writing = inode.writing.lock().await;
        let clean = |(offset, (data, is_dirty)): (&u64, &mut (Vec<u8>, bool))| {
            std::mem::take(is_dirty).then(|| (*offset, data.clone()))
        };
        let dirty: Vec<_> = inode.state.lock().pages.iter_mut().filter_map(clean).collect();
        for (offset, data) in dirty {
            let fs = self.fs.get().and_then(Weak::upgrade).ok_or(FsError::Withdrawn)?;
            fs.write_back(InodeNo::new(number).unwrap(), offset, data, WriteFlags::default()).await?;
        }
        Ok(())
    }
}

/// New accesses to the inode's pages wait as long as this exists.
struct Invalidation {
    shared: Arc<Shared>,
    inode: Arc<Inode>,
    number: u64,
    keeps_shared: bool,
}

impl CacheInvalidation for Invalidation {
    fn run(&mut self) -> Done<'_> {
        Box::pin(async move {
            let (sim, blocked_until) = (&self.shared.process.sim, *self.shared.blocked_until.lock());
            if sim.now() < blocked_until {
                sim.sleep(blocked_until - sim.now()).await;
            }
            if self.is_complete() {
                return;
            }
            self.shared.process.sim.sleep_between(0, 500).await;
            loop {
                if let Err(error) = self.shared.write_back(self.number).await {
                    check_error(&self.shared.process, &error);
                }
                let mut state = self.inode.state.lock();
                if state.pages.values().all(|(_, is_dirty)| !is_dirty) {
                    (state.pages, state.has_pages, state.is_writable) = Default::default();
                    state.uid.take_if(|_| !self.keeps_shared);
                    return;
                }
            }
        })
    }

    fn is_complete(&self) -> bool {
        let state = self.inode.state.lock();
        if self.keeps_shared { !state.is_writable } else { !state.has_pages && state.uid.is_none() }
    }
}

impl Drop for Invalidation {
    fn drop(&mut self) {
        let mut state = self.inode.state.lock();
        (state.invalidations, state.attribute_version) = (state.invalidations - 1, state.attribute_version + 1);
        self.inode.invalidated.notify_waiters();
    }
}

impl Frontend for Cache {
    fn is_writable(&self) -> bool {
        false
    }

    fn durable(&self) -> Option<Durable> {
        None
    }

    fn freeze(&self) -> Done<'_> {
        Box::pin(std::future::ready(()))
    }

    fn write_back(&self) -> Done<'_> {
        Box::pin(std::future::ready(()))
    }

    fn end_file_locks(&self) {}

    fn permits_resize(&self, _: u64, _: u64, _: u64) -> bool {
        true
    }

    fn on_joined(&self, member: &Member, lease: &Arc<Gate>, _: Weak<dyn CallChannel>) {
        self.shared.lease.set(Arc::clone(lease)).ok();
        self.lvb_locks.get_or_init(|| LvbLocks::new(Arc::clone(&self.shared.process.sim), member));
    }

    fn on_lock_event(&self, event: &dlm::Output) -> bool {
        self.lvb_locks().on_event(event)
    }

    fn release_file_locks(&self) {
        self.lvb_locks.get().inspect(|lvb_locks| lvb_locks.release());
    }

    fn cache_pages(&self, inode: u64, _: Range<u64>) {
        let inode = self.shared.inode(inode);
        let mut state = inode.state.lock();
        (state.has_pages, state.is_writable) = (true, state.is_writable || state.reads_for_store);
    }

    fn has_cached_pages(&self, inode: u64) -> bool {
        self.shared.inode(inode).state.lock().has_pages
    }

    fn demote(&self, inode: u64, keeps_shared: bool) -> Box<dyn CacheInvalidation + '_> {
        self.shared.process.sim.count("inode demotions");
        Box::new(self.invalidation(inode, keeps_shared))
    }

    fn invalidate_all_attributes(&self) {
        self.shared.inodes.lock().values().for_each(|inode| inode.state.lock().uid = None);
    }

    fn invalidate_open_files(&self) -> Vec<Box<dyn CacheInvalidation>> {
        self.with_pages().into_iter().map(|number| Box::new(self.invalidation(number, false)) as _).collect()
    }

    fn drain(&self) -> Done<'_> {
        Box::pin(async {
            for number in self.with_pages() {
                self.invalidation(number, false).run().await;
            }
            self.invalidate_all_attributes();
        })
    }
}
