//! The page cache: reads, writeback, invalidation and truncation.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::{Arc, Weak};

use fs_core::types::attr::Caller;
use fuse::Errno;
use parking_lot::Mutex;
use tokio::sync::OwnedMutexGuard;

use super::super::known;
use super::files::File;
use super::inode::{Inode, fields};
use super::wire::FROM_CACHE;
use super::{Kernel, Thread};
use crate::executor::Micros;

pub(in super::super) const PAGE_BYTES: u64 = 4096;
pub(super) const ALL_PAGES: Range<u64> = 0..u64::MAX;

/// The indices of the pages that contain `bytes`.
pub(super) const fn pages_of(bytes: &Range<u64>) -> Range<u64> {
    bytes.start / PAGE_BYTES..bytes.end.div_ceil(PAGE_BYTES)
}

pub(in super::super) struct Page {
    pub(super) index: u64,
    /// The pages of a folio share the lock, and are read, written back and removed together.
    pub(super) folio: Range<u64>,
    lock: Arc<tokio::sync::Mutex<()>>,
    pub(super) state: Mutex<PageState>,
}

#[derive(Default)]
pub(super) struct PageState {
    pub(super) data: Vec<u8>,
    pub(super) is_uptodate: bool,
    pub(super) is_dirty: bool,
    /// A load needs no page fault. Neither does a store while the page is also dirty.
    pub(super) is_mapped: bool,
    /// The page has left the cache. A thread that has a reference can still use its memory.
    pub(super) is_removed: bool,
    /// A zero has replaced another value.
    has_new_zeroes: bool,
}

impl PageState {
    pub(super) fn put(&mut self, range: Range<usize>, data: &[u8]) {
        self.has_new_zeroes |= self.data[range.clone()].iter().zip(data).any(|(old, new)| *old != 0 && *new == 0);
        self.data[range].copy_from_slice(data);
    }
}

pub(super) type PageLock = OwnedMutexGuard<()>;

impl Page {
    /// `None`: the page has left the cache meanwhile.
    pub(super) async fn lock(&self) -> Option<PageLock> {
        let lock = Arc::clone(&self.lock).lock_owned().await;
        (!self.state.lock().is_removed).then_some(lock)
    }

    pub(super) fn is_locked(&self) -> bool {
        self.lock.try_lock().is_err()
    }

    /// The content at these offsets of the file.
    pub(in super::super) fn bytes(&self, bytes: Range<u64>) -> Vec<u8> {
        let start = self.index * PAGE_BYTES;
        self.state.lock().data[(bytes.start - start) as usize..(bytes.end - start) as usize].to_vec()
    }

    fn zero(&self, bytes: &Range<u64>) {
        let [start, end] =
            [bytes.start, bytes.end].map(|at| at.saturating_sub(self.index * PAGE_BYTES).min(PAGE_BYTES));
        tracing::trace!(index = self.index, start, end, "zeroed");
        self.state.lock().put(start as usize..end as usize, &vec![0; (end - start) as usize]);
    }
}

struct Writeback {
    folio: Range<u64>,
    data: Vec<u8>,
    file: Arc<File>,
    has_new_zeroes: bool,
}

#[derive(Default)]
pub(super) struct PageCache {
    pub(super) pages: BTreeMap<u64, Arc<Page>>,
    /// The open file descriptions that were mapped. Writeback keeps a writable one open.
    pub(super) mapped_files: Vec<Weak<File>>,
    /// The pages whose writeback has begun and not ended, and those among them whose WRITE is sent.
    writing: BTreeSet<u64>,
    sent: BTreeSet<u64>,
    /// The writebacks that are not sent yet, because they wait for the end of a truncation or an fsync(2).
    held: Vec<Writeback>,
    is_holding: bool,
    /// Counts failed writebacks.
    pub(super) errors: u64,
    /// The last of them has failed with [`known::ZEROES_IN_DOUBT`].
    pub(super) is_in_doubt: bool,
}

impl Inode {
    pub(super) fn page(&self, index: u64) -> Option<Arc<Page>> {
        self.state.lock().cache.pages.get(&index).cloned()
    }

    pub(in super::super) fn writable_mapping(&self) -> Option<Arc<File>> {
        let files: Vec<_> = self.state.lock().cache.mapped_files.iter().filter_map(Weak::upgrade).collect();
        files.into_iter().find(|file| file.can_write())
    }

    pub(super) fn pages(&self, indices: Range<u64>) -> Vec<Arc<Page>> {
        self.state.lock().cache.pages.range(indices).map(|(_, page)| Arc::clone(page)).collect()
    }

    /// Adds a locked, empty folio, and returns its first page. `None`: the cache has one of the pages.
    pub(super) fn add_folio(&self, folio: Range<u64>) -> Option<(Arc<Page>, PageLock)> {
        let (pages, lock) = (&mut self.state.lock().cache.pages, Arc::default());
        if pages.range(folio.clone()).next().is_some() {
            return None;
        }
        for index in folio.clone() {
            let state = Mutex::new(PageState { data: vec![0; PAGE_BYTES as usize], ..PageState::default() });
            pages.insert(index, Arc::new(Page { index, folio: folio.clone(), lock: Arc::clone(&lock), state }));
        }
        Some((Arc::clone(&pages[&folio.start]), lock.try_lock_owned().unwrap()))
    }

    /// Changes each page in the folio of `page`, if that is in the cache.
    pub(super) fn change_folio(&self, page: &Page, mut change: impl FnMut(&mut PageState)) {
        if !page.state.lock().is_removed {
            self.pages(page.folio.clone()).iter().for_each(|page| change(&mut page.state.lock()));
        }
    }

    fn remove_folio(&self, page: &Page) {
        tracing::trace!(inode = self.node.0, pages = ?page.folio, "folio removed");
        self.change_folio(page, |state| (state.is_removed, state.is_mapped, state.is_dirty) = (true, false, false));
        self.state.lock().cache.pages.retain(|index, _| !page.folio.contains(index));
    }

    async fn wait_while(&self, condition: impl Fn(&PageCache) -> bool) {
        loop {
            let written = self.written.notified();
            if !condition(&self.state.lock().cache) {
                return;
            }
            written.await;
        }
    }

    pub(super) fn is_writing(&self, indices: &Range<u64>) -> bool {
        self.state.lock().cache.writing.range(indices.clone()).next().is_some()
    }

    pub(super) async fn await_writeback(&self, indices: Range<u64>) {
        self.wait_while(|cache| cache.writing.range(indices.clone()).next().is_some()).await;
    }

    /// Waits for the writeback that the daemon can know of.
    pub(super) async fn await_sent_writeback(&self, indices: Range<u64>) {
        self.wait_while(|cache| cache.sent.range(indices.clone()).next().is_some()).await;
    }

    /// Holds back new writeback, and waits for the WRITEs already sent. The caller holds the inode lock.
    pub(super) async fn hold_writeback(&self) {
        self.state.lock().cache.is_holding = true;
        self.await_sent_writeback(ALL_PAGES).await;
    }

    /// Memory pressure evicts the clean pages.
    pub(in super::super) fn shrink_pages(&self) {
        self.evict_pages(ALL_PAGES, true);
    }

    /// Removes the clean pages that no thread holds. Mapped ones stay, unless it `unmaps`.
    pub(super) fn evict_pages(&self, indices: Range<u64>, unmaps: bool) {
        for folio in self.pages(indices).chunk_by(|one, next| one.folio == next.folio) {
            if !unmaps && folio.iter().any(|page| page.state.lock().is_mapped) {
                continue;
            }
            // The cache and this loop have a reference each.
            let (is_unused, page) = (folio.iter().all(|page| Arc::strong_count(page) == 2), &folio[0]);
            if is_unused && !page.is_locked() && !page.state.lock().is_dirty && !self.is_writing(&page.folio) {
                self.remove_folio(page);
            }
        }
    }
}

impl Kernel {
    /// Begins the writeback of a page if it is dirty. The caller holds the page lock.
    async fn clean(self: &Arc<Self>, inode: &Arc<Inode>, page: &Page) -> bool {
        if !page.state.lock().is_dirty {
            return false;
        }
        inode.await_writeback(page.folio.clone()).await;
        if self.has.zeroes_tail {
            inode.pages(page.folio.clone()).iter().for_each(|page| page.zero(&(inode.size()..u64::MAX)));
        }
        let mut data = Vec::new();
        let mut has_new_zeroes = false;
        inode.change_folio(page, |state| {
            state.is_dirty = false;
            has_new_zeroes |= state.has_new_zeroes;
            data.extend(&state.data);
        });
        let file = inode.writable_mapping().expect("a dirty page has outlived its mappings");
        inode.state.lock().cache.writing.extend(page.folio.clone());
        if self.has.zeroes_tail && self.has.in_place {
            // A write can raise `i_size` over the zeroes meanwhile.
            self.schedule().await;
        }
        inode.state.lock().cache.held.push(Writeback { folio: page.folio.clone(), data, file, has_new_zeroes });
        self.send_writeback(inode);
        true
    }

    pub(super) fn resume_writeback(self: &Arc<Self>, inode: &Arc<Inode>) {
        inode.state.lock().cache.is_holding = false;
        self.send_writeback(inode);
    }

    /// A WRITE ends at the `i_size` of the moment when it is sent.
    fn send_writeback(self: &Arc<Self>, inode: &Arc<Inode>) {
        let ready = {
            let cache = &mut inode.state.lock().cache;
            if cache.is_holding { Vec::new() } else { std::mem::take(&mut cache.held) }
        };
        for Writeback { folio, mut data, file, has_new_zeroes } in ready {
            let (offset, node) = (folio.start * PAGE_BYTES, inode.node);
            data.truncate(inode.size().saturating_sub(offset) as usize);
            inode.state.lock().cache.sent.extend(folio.clone());
            tracing::trace!(inode = node.0, offset, len = data.len(), "writeback");
            let reply = (!data.is_empty()).then(|| {
                self.sim().count("writebacks");
                let mut write = file.io("WRITE", offset..offset + data.len() as u64, FROM_CACHE);
                write.source = Some(Box::new(|| data));
                self.submit(0, Caller::default(), write)
            });
            let kernel = Arc::clone(self);
            self.process.clock.spawn(async move {
                let error = if let Some(reply) = reply { reply.await.0.err() } else { None };
                let is_in_doubt = has_new_zeroes && error == Some(Errno::IO);
                if is_in_doubt {
                    known::tolerate(kernel.sim(), "known faults: zeroes in doubt");
                } else if let Some(errno) = error {
                    super::super::check_errno(&kernel.process, "writeback", errno);
                }
                let mut state = file.inode.state.lock();
                if error.is_some() {
                    state.cache.is_in_doubt = is_in_doubt;
                }
                state.invalid |= fields::MTIME | fields::OTHERS;
                state.cache.errors += u64::from(error.is_some());
                state.cache.writing.retain(|index| !folio.contains(index));
                state.cache.sent.retain(|index| !folio.contains(index));
                file.inode.written.notify_waiters();
            });
        }
    }

    /// Begins the writeback of the dirty pages, as the flusher thread does.
    pub(in super::super) async fn begin_writeback(self: &Arc<Self>, inode: &Arc<Inode>, indices: Range<u64>) {
        for page in inode.pages(indices) {
            if page.state.lock().is_dirty
                && let Some(_lock) = page.lock().await
            {
                self.clean(inode, &page).await;
            }
        }
    }

    /// The same for a flusher that is preempted for `delay` before it sends its requests.
    pub(in super::super) async fn write_back_late(self: &Arc<Self>, inode: &Arc<Inode>, delay: Micros) {
        inode.state.lock().cache.is_holding = true;
        self.begin_writeback(inode, ALL_PAGES).await;
        self.sim().sleep(delay).await;
        self.resume_writeback(inode);
    }

    /// Begins the writeback, and waits for it unless writeback sends copies: the page then counts as written at once.
    pub(super) async fn write_pages(self: &Arc<Self>, inode: &Arc<Inode>, indices: Range<u64>) {
        self.begin_writeback(inode, indices.clone()).await;
        if self.has.in_place {
            inode.await_writeback(indices).await;
        }
    }

    /// Locks a page for its removal.
    async fn lock_idle(&self, inode: &Inode, page: &Page) -> Option<PageLock> {
        let lock = page.lock().await?;
        if self.has.in_place {
            inode.await_writeback(page.folio.clone()).await;
        }
        Some(lock)
    }

    /// Writes back and removes pages, in one pass. A page stays if it is added at an index that was already passed.
    pub(in super::super) async fn invalidate_pages(self: &Arc<Self>, inode: &Arc<Inode>, mut indices: Range<u64>) {
        inode.pages(indices.clone()).iter().for_each(|page| page.state.lock().is_mapped = false);
        while let pages @ [.., last] = inode.pages(indices.clone()).as_slice() {
            for page in pages {
                let Some(_lock) = self.lock_idle(inode, page).await else { continue };
                inode.change_folio(page, |state| state.is_mapped = false);
                if self.clean(inode, page).await {
                    inode.await_writeback(page.folio.clone()).await;
                }
                inode.remove_folio(page);
            }
            indices.start = last.index + 1;
        }
    }

    /// Discards `bytes`, also if they are dirty. A folio that reaches beyond them is zeroed there, and not split.
    pub(super) async fn truncate_pages(&self, inode: &Inode, bytes: Range<u64>) {
        let whole = bytes.start.div_ceil(PAGE_BYTES)..bytes.end / PAGE_BYTES;
        let is_whole = |page: &Arc<Page>| whole.start <= page.folio.start && page.folio.end <= whole.end;
        let mut touched = inode.pages(pages_of(&bytes));
        touched.iter().filter(|page| whole.contains(&page.index)).for_each(|page| page.state.lock().is_mapped = false);
        touched.dedup_by_key(|page| page.folio.start);
        for page in touched.iter().filter(|page| !is_whole(page)) {
            if let Some(_lock) = self.lock_idle(inode, page).await {
                inode.pages(page.folio.clone()).iter().for_each(|page| page.zero(&bytes));
            }
        }
        while let Some(page) = inode.pages(pages_of(&bytes)).into_iter().find(is_whole) {
            if let Some(_lock) = self.lock_idle(inode, &page).await {
                inode.remove_folio(&page);
            }
        }
    }

    /// `gap` begins at the `i_size` that the caller has seen.
    pub(super) async fn zero_gap(&self, inode: &Inode, gap: Range<u64>) {
        if self.has.zeroes_gap && !gap.is_empty() {
            self.schedule().await;
            if let stall @ 1.. = self.gap_stall.swap(0, std::sync::atomic::Ordering::Relaxed) {
                self.sim().sleep(stall).await;
            }
            self.truncate_pages(inode, gap).await;
        }
    }

    /// Applies the reply to a READ of `pages`. A short one lowers `i_size`, unless the inode has changed meanwhile.
    fn fill(&self, inode: &Inode, pages: &[Arc<Page>], data: &[u8], issued: u64) {
        let end = pages[0].index * PAGE_BYTES + data.len() as u64;
        let mut chunks = data.chunks(PAGE_BYTES as usize);
        for page in pages {
            let mut state = page.state.lock();
            state.data = chunks.next().unwrap_or_default().to_vec();
            state.data.resize(PAGE_BYTES as usize, 0);
            state.is_uptodate = true;
        }
        tracing::trace!(inode = inode.node.0, first = pages[0].index, count = pages.len(), end, "pages filled");
        let mut state = inode.state.lock();
        let is_short = data.len() < pages.len() * PAGE_BYTES as usize;
        if is_short && end < state.size && state.version <= issued && !state.is_resizing {
            (state.size, state.version) = (end, self.next_attribute_version());
        }
        state.invalid |= fields::OTHERS;
    }
}

impl Thread {
    /// Sends the READ for consecutive locked folios. The result applies the reply and unlocks them.
    async fn send_read(
        &self,
        file: &Arc<File>,
        folios: Vec<(Arc<Page>, PageLock)>,
        is_background: bool,
    ) -> impl Future<Output = Result<(), Errno>> + use<> {
        let pages = Vec::from_iter(folios.iter().flat_map(|(page, _)| file.inode.pages(page.folio.clone())));
        let (first, count) = (pages[0].index, pages.len() as u64);
        file.inode.await_writeback(first..first + count).await;
        let (kernel, file, issued) = (Arc::clone(&self.kernel), Arc::clone(file), self.kernel.attribute_version());
        let reply =
            kernel.submit(self.id, self.caller, file.io("READ", first * PAGE_BYTES..(first + count) * PAGE_BYTES, 0));
        async move {
            let (_locks, data) = (folios, reply.await.0?);
            if !is_background {
                kernel.schedule().await;
            }
            kernel.fill(&file.inode, &pages, &data.0, issued);
            Ok(())
        }
    }

    /// Returns a page that was up to date, and unlocked. It may have left the cache already.
    pub(in super::super) async fn read_page(&self, file: &Arc<File>, index: u64) -> Result<Arc<Page>, Errno> {
        let inode = &file.inode;
        loop {
            let Some(page) = inode.page(index) else {
                let end = (index + self.kernel.readahead_pages).min(inode.size().div_ceil(PAGE_BYTES)).max(index + 1);
                let mut next = index;
                let add = || {
                    let fits = |count: &u64| next.is_multiple_of(*count) && next + count <= end;
                    let mut sizes =
                        [4, 2, 1].into_iter().filter(|count| *count <= self.kernel.has.folio_pages).filter(fits);
                    sizes
                        .find_map(|count| inode.add_folio(next..next + count))
                        .inspect(|(page, _)| next = page.folio.end)
                };
                let readahead = self.send_read(file, std::iter::from_fn(add).collect(), true).await;
                self.kernel.process.clock.spawn(async { _ = readahead.await });
                continue;
            };
            if page.state.lock().is_uptodate {
                return Ok(page);
            }
            let Some(lock) = page.lock().await else { continue };
            if page.state.lock().is_uptodate {
                drop(lock);
                self.kernel.schedule().await;
            } else {
                self.send_read(file, vec![(Arc::clone(&page), lock)], false).await.await?;
                return Ok(page);
            }
        }
    }
}
