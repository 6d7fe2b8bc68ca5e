//! The system calls on open files, and accesses to shared mappings. No read or access crosses a page boundary.

use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use fuse::{Errno, LockKind, Opened};

use super::super::known;
use super::inode::{Inode, fields};
use super::pages::{ALL_PAGES, PAGE_BYTES, Page, PageLock, pages_of};
use super::wire::{DIRECT, Request, Sink};
use super::{EFAULT, ENOSPC, Kernel, Thread};

/// The kernel splits a longer direct write.
pub(in super::super) const WRITE_MAX_BYTES: u64 = 4 * PAGE_BYTES;

/// An open file description. It is released with its last reference.
pub(in super::super) struct File {
    kernel: Weak<Kernel>,
    pub(in super::super) inode: Arc<Inode>,
    pub(super) opened: Opened,
    flags: i32,
    /// The failed writebacks that fsync(2) has reported, or that preceded the open.
    errors: AtomicU64,
    _counted: Arc<()>,
}

/// A `MAP_SHARED` mapping of a whole file.
pub(in super::super) struct Mapping(pub(in super::super) Arc<File>);

/// Where `bytes` lie in their page.
const fn within_page(bytes: &Range<u64>) -> Range<usize> {
    let start = bytes.start % PAGE_BYTES;
    start as usize..(start + bytes.end - bytes.start) as usize
}

impl File {
    pub(super) fn new(kernel: &Arc<Kernel>, inode: Arc<Inode>, opened: Opened, flags: i32) -> Arc<Self> {
        let errors = AtomicU64::new(inode.state.lock().cache.errors);
        Arc::new(Self {
            kernel: Arc::downgrade(kernel),
            inode,
            opened,
            flags,
            errors,
            _counted: Arc::clone(&kernel.open_files),
        })
    }

    pub(in super::super) const fn is_direct(&self) -> bool {
        self.opened.direct
    }

    pub(super) const fn can_write(&self) -> bool {
        self.flags & libc::O_ACCMODE != libc::O_RDONLY
    }

    fn request(&self, opcode: &'static str) -> Request {
        Request::new(opcode, self.inode.node).longs(&[self.opened.handle])
    }

    pub(super) fn io(&self, opcode: &'static str, bytes: Range<u64>, flags: u32) -> Request {
        Request::new(opcode, self.inode.node).io(self.opened.handle, bytes, flags, self.flags)
    }
}

impl Drop for File {
    fn drop(&mut self) {
        let Some(kernel) = self.kernel.upgrade() else { return };
        let opcode = if self.flags & libc::O_DIRECTORY == 0 { "RELEASE" } else { "RELEASEDIR" };
        let (mut release, inode) = (self.request(opcode).longs(&[0, 0]), Arc::clone(&self.inode));
        // The request keeps the inode until its reply.
        release.sink = Some(Box::new(|_| drop(inode)));
        kernel.post(release);
    }
}

impl Kernel {
    /// The data that a program can get without a request: by read(2), or through a mapping if `may_load`.
    pub(in super::super) fn cached_data(&self, inode: &Inode, bytes: &Range<u64>, may_load: bool) -> Option<Vec<u8>> {
        let page = inode.page(bytes.start / PAGE_BYTES).filter(|_| bytes.end <= inode.size())?;
        let has_mapping = inode.state.lock().cache.mapped_files.iter().any(|file| file.strong_count() > 0);
        let (is_readable, state) = (self.is_valid(inode, fields::SIZE), page.state.lock());
        let is_loadable = may_load && has_mapping && (state.is_mapped || !page.is_locked());
        (state.is_uptodate && (is_readable || is_loadable)).then(|| state.data[within_page(bytes)].to_vec())
    }

    /// Waits for all writeback that has begun. The caller holds the inode lock.
    async fn sync_writeback(self: &Arc<Self>, inode: &Arc<Inode>) {
        inode.hold_writeback().await;
        self.resume_writeback(inode);
    }
}

impl Thread {
    /// open(2) of an existing file.
    pub(in super::super) async fn open(&self, path: &[&[u8]], flags: i32) -> Result<Arc<File>, Errno> {
        let inode = self.walk(path).await?;
        self.check_access(&inode).await?;
        let opened = self.request(Request::new("OPEN", inode.node).words(&[flags.cast_unsigned(), 0])).await?.opened();
        if !opened.keep_cache {
            self.kernel.invalidate_pages(&inode, ALL_PAGES).await;
        }
        Ok(File::new(&self.kernel, inode, opened, flags))
    }

    /// close(2).
    pub(in super::super) async fn close(&self, file: Arc<File>) {
        let (inode, owner) = (&file.inode, u64::from(self.id));
        self.kernel.write_pages(inode, ALL_PAGES).await;
        let lock = inode.lock.write().await;
        self.kernel.sync_writeback(inode).await;
        drop(lock);
        self.request(file.request("FLUSH").longs(&[0, owner])).await.ok();
    }

    /// flock(2), or fcntl(2) for the whole file.
    pub(in super::super) async fn lock(
        &self,
        file: &File,
        kind: LockKind,
        flock: bool,
        waits: bool,
    ) -> Result<(), Errno> {
        let (node, handle) = (file.inode.node, file.opened.handle);
        let owner = if flock { 1 << 62 | handle } else { self.id.into() };
        self.request(Request::new(if waits { "SETLKW" } else { "SETLK" }, node).lock(handle, owner, kind, flock))
            .await
            .map(drop)
    }

    /// fsync(2), fdatasync(2) and msync(2).
    pub(in super::super) async fn sync(&self, file: &File, is_data_only: bool) -> Result<(), Errno> {
        let inode = &file.inode;
        let _lock = inode.lock.write().await;
        self.kernel.write_pages(inode, ALL_PAGES).await;
        self.kernel.sync_writeback(inode).await;
        let errors = inode.state.lock().cache.errors;
        if file.errors.swap(errors, Ordering::Relaxed) != errors {
            return Err(if inode.state.lock().cache.is_in_doubt { known::ZEROES_IN_DOUBT } else { Errno::IO });
        }
        self.request(file.request("FSYNC").words(&[is_data_only.into(), 0])).await.map(drop)
    }

    /// Precedes direct I/O. Only a kernel that can map direct opens writes back dirty pages here.
    async fn prepare_direct(&self, inode: &Arc<Inode>, bytes: &Range<u64>, holds_lock: bool) {
        let kernel = &self.kernel;
        if kernel.generation.maps_direct_opens() {
            kernel.write_pages(inode, pages_of(bytes)).await;
        }
        if !kernel.has.in_place && inode.is_writing(&pages_of(bytes)) {
            let _lock = if holds_lock { None } else { Some(inode.lock.write().await) };
            kernel.sync_writeback(inode).await;
        }
    }

    /// The daemon copies its reply to `pinned`, if the buffer is such a page.
    async fn read_direct(&self, file: &File, bytes: Range<u64>, pinned: Option<Sink>) -> Result<Vec<u8>, Errno> {
        let mut read = file.io("READ", bytes, DIRECT);
        read.sink = pinned;
        let data = self.request(read).await.map(|reply| reply.0.to_vec());
        file.inode.invalidate(fields::OTHERS);
        data
    }

    /// pread(2).
    pub(in super::super) async fn read(&self, file: &Arc<File>, bytes: Range<u64>) -> Result<Vec<u8>, Errno> {
        let inode = &file.inode;
        if file.is_direct() {
            self.prepare_direct(inode, &bytes, false).await;
            return self.read_direct(file, bytes, None).await;
        }
        self.refresh(inode, fields::SIZE, Some(file.opened.handle)).await?;
        self.read_cached(file, bytes).await
    }

    /// The part of a cached pread(2) that follows the check of the attributes.
    pub(in super::super) async fn read_cached(&self, file: &Arc<File>, bytes: Range<u64>) -> Result<Vec<u8>, Errno> {
        let inode = &file.inode;
        if bytes.start >= inode.size() {
            return Ok(Vec::new());
        }
        let page = self.read_page(file, bytes.start / PAGE_BYTES).await?;
        let within_file = bytes.start..inode.size().clamp(bytes.start, bytes.end);
        Ok(page.state.lock().data[within_page(&within_file)].to_vec())
    }

    /// pread(2) into a mapping. A direct read pins the page, which does not keep it in the cache.
    pub(in super::super) async fn read_into(
        &self,
        (file, bytes): (&Arc<File>, Range<u64>),
        (mapping, offset): (&Mapping, u64),
    ) -> Result<(), Errno> {
        if !file.is_direct() {
            return self.store(mapping, offset, &self.read(file, bytes).await?).await;
        }
        self.prepare_direct(&file.inode, &bytes, false).await;
        let page = self.fault(mapping, offset / PAGE_BYTES, true).await?;
        self.kernel.mapped_buffers.lock().insert(self.id, (mapping.0.inode.node, offset));
        let was_cleaned = Arc::new(AtomicBool::new(false));
        let (pinned, inode, flag) = (Arc::clone(&page), Arc::clone(&mapping.0.inode), Arc::clone(&was_cleaned));
        let copy = move |data: &[u8]| {
            pinned.state.lock().data[(offset % PAGE_BYTES) as usize..][..data.len()].copy_from_slice(data);
            flag.store(inode.is_writing(&(pinned.index..pinned.index + 1)), Ordering::Relaxed);
        };
        let read = self.read_direct(file, bytes, Some(Box::new(copy))).await;
        self.kernel.mapped_buffers.lock().remove(&self.id);
        read?;
        if let Some(_lock) = page.lock().await {
            mapping.0.inode.change_folio(&page, |state| state.is_dirty = true);
        }
        if was_cleaned.load(Ordering::Relaxed) && page.state.lock().is_removed {
            Err(known::PIN_DROPPED)
        } else {
            Ok(())
        }
    }

    /// pwrite(2), or write(2) with `O_APPEND`. Returns the length written; only a full volume makes that short.
    pub(in super::super) async fn write(&self, file: &File, offset: u64, data: &[u8]) -> Result<u64, Errno> {
        self.write_at(file, (file.flags & libc::O_APPEND == 0).then_some(offset), data).await
    }

    /// pwritev2(2). An `offset` stands for `RWF_NOAPPEND`, and `None` for `RWF_APPEND`.
    pub(in super::super) async fn write_at(&self, file: &File, offset: Option<u64>, data: &[u8]) -> Result<u64, Errno> {
        let (kernel, inode) = (&self.kernel, &file.inode);
        let _lock = inode.lock.write().await;
        let offset = offset.unwrap_or_else(|| inode.size());
        let bytes = offset..offset + data.len() as u64;
        let mut end = offset;
        let result = if file.is_direct() {
            self.prepare_direct(inode, &bytes, true).await;
            if kernel.generation.maps_direct_opens() {
                kernel.invalidate_pages(inode, pages_of(&bytes)).await;
            }
            let mut result = Ok(());
            for part in data.chunks(WRITE_MAX_BYTES as usize).map(<[u8]>::to_vec) {
                let range = end..end + part.len() as u64;
                result = self.send_write(file, range.clone(), move || part).await.map(|next| end = next);
                if end < range.end {
                    break;
                }
            }
            result
        } else {
            kernel.zero_gap(inode, inode.size()..offset).await;
            let extends = bytes.end > inode.size();
            inode.state.lock().is_resizing |= extends;
            let mut result = Ok(());
            while result.is_ok() && end < bytes.end {
                result = self.write_through(file, &data[(end - offset) as usize..], &mut end).await;
            }
            result
        };
        kernel.outdate(inode, fields::SIZE | fields::MTIME | fields::OTHERS);
        let mut state = inode.state.lock();
        (state.size, state.is_resizing) = (state.size.max(if end > offset { end } else { 0 }), false);
        tracing::trace!(inode = inode.node.0, size = state.size, "write applied");
        if result == Err(ENOSPC) && end > offset { Ok(()) } else { result }.map(|()| end - offset)
    }

    /// `data` is called when the daemon reads the request. Returns where the write ended.
    async fn send_write(
        &self,
        file: &File,
        bytes: Range<u64>,
        data: impl FnOnce() -> Vec<u8> + Send + 'static,
    ) -> Result<u64, Errno> {
        let mut write = file.io("WRITE", bytes.clone(), if file.is_direct() { DIRECT } else { 0 });
        write.source = Some(Box::new(data));
        let [written] = self.request(write).await?.words();
        Ok(bytes.start + u64::from(written))
    }

    /// Copies data into the page cache and sends one WRITE from there. A page that the copy does not bring up to date
    /// ends the request, and stays locked until the reply. A short write ends the call.
    async fn write_through(&self, file: &File, mut data: &[u8], position: &mut u64) -> Result<(), Errno> {
        let offset = *position;
        let (inode, mut end, mut parts) = (&file.inode, offset, Vec::new());
        let mut last_lock = None;
        let buffer = if self.is_splicing { Vec::new() } else { data.to_vec() };
        self.kernel.write_buffers.lock().insert(self.id, (offset, buffer));
        while !data.is_empty() && last_lock.is_none() {
            let (page, lock) = lock_or_add(inode, end / PAGE_BYTES).await;
            let (start, folio) = (end, page.folio.clone());
            for page in inode.pages(page.index..folio.end.min((end + data.len() as u64).div_ceil(PAGE_BYTES))) {
                let (part, rest) = data.split_at(data.len().min((PAGE_BYTES - end % PAGE_BYTES) as usize));
                let range = within_page(&(end..end + part.len() as u64));
                page.state.lock().put(range.clone(), part);
                (end, data) = (end + part.len() as u64, rest);
                parts.push((page, range));
            }
            inode.change_folio(&page, |state| {
                state.is_uptodate |= end - start == (folio.end - folio.start) * PAGE_BYTES
            });
            last_lock = (!page.state.lock().is_uptodate).then_some(lock);
            tracing::trace!(inode = inode.node.0, index = page.index, is_locked = last_lock.is_some(), "write copied");
        }
        inode.await_writeback(pages_of(&(offset..end))).await;
        let sent = parts.clone();
        let gather =
            move || sent.into_iter().flat_map(|(page, range)| page.state.lock().data[range].to_vec()).collect();
        let result = self.send_write(file, offset..end, gather).await;
        let written = result.unwrap_or(offset);
        let unwritten = parts.iter().filter(|(page, range)| page.index * PAGE_BYTES + range.end as u64 > written);
        for (page, _) in unwritten.filter(|_| !self.kernel.has.keeps_failed) {
            inode.change_folio(page, |state| state.is_uptodate = false);
        }
        *position = result?;
        if written < end { Err(ENOSPC) } else { Ok(()) }
    }

    /// mmap(2).
    pub(in super::super) async fn map(&self, file: &Arc<File>) -> Result<Mapping, Errno> {
        if file.is_direct() {
            if !self.kernel.generation.maps_direct_opens() {
                return Err(Errno(libc::ENODEV));
            }
            self.kernel.invalidate_pages(&file.inode, ALL_PAGES).await;
        }
        let files = &mut file.inode.state.lock().cache.mapped_files;
        files.retain(|file| file.strong_count() > 0);
        files.push(Arc::downgrade(file));
        Ok(Mapping(Arc::clone(file)))
    }

    /// munmap(2).
    pub(in super::super) async fn unmap(&self, Mapping(file): Mapping) {
        // All mappings of the model share their page table entries.
        file.inode.state.lock().cache.pages.values().for_each(|page| page.state.lock().is_mapped = false);
        self.kernel.write_pages(&file.inode, ALL_PAGES).await;
    }

    /// Returns a page that is mapped now, and dirty if `is_store`.
    async fn fault(&self, Mapping(file): &Mapping, index: u64, is_store: bool) -> Result<Arc<Page>, Errno> {
        let inode = &file.inode;
        let check_size = || if index * PAGE_BYTES < inode.size() { Ok(()) } else { Err(EFAULT) };
        loop {
            let is_accessible = |page: &Arc<Page>| {
                let state = page.state.lock();
                state.is_mapped && (state.is_dirty || !is_store)
            };
            if let Some(page) = inode.page(index).filter(is_accessible) {
                return Ok(page);
            }
            self.kernel.sim().count("page faults");
            check_size()?;
            let page = self.read_page(file, index).await?;
            let Some(_lock) = page.lock().await.filter(|_| page.state.lock().is_uptodate) else { continue };
            check_size()?;
            if is_store {
                inode.await_writeback(index..index + 1).await;
            }
            page.state.lock().is_mapped = true;
            inode.change_folio(&page, |state| state.is_dirty |= is_store);
        }
    }

    pub(in super::super) async fn load(&self, mapping: &Mapping, bytes: Range<u64>) -> Result<Vec<u8>, Errno> {
        let page = self.fault(mapping, bytes.start / PAGE_BYTES, false).await?;
        Ok(page.state.lock().data[within_page(&bytes)].to_vec())
    }

    pub(in super::super) async fn store(&self, mapping: &Mapping, offset: u64, data: &[u8]) -> Result<(), Errno> {
        let page = self.fault(mapping, offset / PAGE_BYTES, true).await?;
        page.state.lock().put(within_page(&(offset..offset + data.len() as u64)), data);
        Ok(())
    }
}

pub(super) async fn lock_or_add(inode: &Inode, index: u64) -> (Arc<Page>, PageLock) {
    loop {
        if let Some(added) = inode.add_folio(index..index + 1) {
            return added;
        }
        if let Some(page) = inode.page(index)
            && let Some(lock) = page.lock().await
        {
            return (page, lock);
        }
    }
}
