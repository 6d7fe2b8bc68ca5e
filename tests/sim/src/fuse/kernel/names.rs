//! Dentries, the path walk, and the system calls that change directories.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use cluster::id::Tick;
use fuse::{Errno, FuseNodeId};

use super::files::File;
use super::inode::{Inode, fields};
use super::wire::{Entry, Request};
use super::{EEXIST, Generation, Kernel, Thread};

/// A directory and a name in it.
type Name<'a> = (&'a Arc<Inode>, &'a [u8]);

pub(super) struct Dentry {
    /// `None`: a negative dentry.
    target: Option<Arc<Inode>>,
    expiry: AtomicU64,
    /// The dentry has left the cache. A lookup may still hold a reference, and a rename may put it back.
    is_dropped: AtomicBool,
}

impl Dentry {
    fn drop_from_cache(&self) {
        self.is_dropped.store(true, Ordering::Relaxed);
    }
}

impl Inode {
    fn dentry(&self, name: &[u8]) -> Option<Arc<Dentry>> {
        let mut state = self.state.lock();
        state.dentries.retain(|_, dentry| !dentry.is_dropped.load(Ordering::Relaxed));
        state.dentries.get(name).cloned()
    }

    pub(in super::super) fn has_dentry(&self, name: &[u8]) -> bool {
        self.dentry(name).is_some()
    }

    /// Returns whether the cache had the name.
    pub(super) fn drop_dentry(&self, name: &[u8]) -> bool {
        let dentry = self.state.lock().dentries.remove(name);
        dentry.is_some_and(|dentry| !dentry.is_dropped.swap(true, Ordering::Relaxed))
    }

    /// Linux 6.18 keeps the mode and owner, so the next path walk sends no GETATTR.
    pub(super) fn note_changed_entries(&self, generation: Generation) {
        self.invalidate(if generation == Generation::Current {
            fields::ALL & !fields::PERMISSIONS
        } else {
            fields::ALL
        });
        self.state.lock().listing.changes += 1;
    }

    /// Drops the unused dentries below this directory whose inode, if any, `selects` accepts.
    pub(super) fn prune(&self, selects: &dyn Fn(Option<&Inode>) -> bool) {
        let dentries = self.state.lock().dentries.clone();
        for (name, dentry) in dentries {
            dentry.target.iter().for_each(|inode| inode.prune(selects));
            let is_unused =
                |inode: &Arc<Inode>| Arc::strong_count(inode) == 1 && inode.state.lock().dentries.is_empty();
            if Arc::strong_count(&dentry) == 2
                && dentry.target.iter().all(is_unused)
                && selects(dentry.target.as_deref())
            {
                self.drop_dentry(&name);
            }
        }
    }
}

impl Kernel {
    fn add_dentry(&self, (parent, name): Name<'_>, target: Option<Arc<Inode>>, timeout: Duration) -> Arc<Dentry> {
        let expiry = AtomicU64::new(self.expiry(timeout).0);
        tracing::trace!(parent = parent.node.0, name = %name.escape_ascii(), target = target.as_ref().map(|it| it.node.0), ?timeout, "dentry added");
        if let Some(inode) = target.as_ref().filter(|_| parent.node == FuseNodeId::ROOT) {
            self.named.lock().insert(name.to_vec(), inode.node);
        }
        let dentry = Arc::new(Dentry { target, expiry, is_dropped: AtomicBool::new(false) });
        let replaced = parent.state.lock().dentries.insert(name.to_vec(), Arc::clone(&dentry));
        replaced.inspect(|replaced| replaced.drop_from_cache());
        dentry
    }

    fn is_current(&self, dentry: &Dentry) -> bool {
        !self.has_expired(Tick(dentry.expiry.load(Ordering::Relaxed)))
    }

    async fn renew(self: &Arc<Self>, dentry: &Dentry, entry: &Entry, issued: u64) {
        self.enter(entry, Some(issued)).await;
        dentry.expiry.store(self.expiry(entry.valid).0, Ordering::Relaxed);
    }

    /// Applies one entry of READDIRPLUS.
    pub(super) async fn enter_listed(self: &Arc<Self>, (parent, name): Name<'_>, entry: &Entry, issued: u64) {
        let _lookup = parent.lock_name(name).await;
        match parent.dentry(name) {
            Some(dentry) if dentry.target.as_ref().is_some_and(|inode| inode.node == entry.node) => {
                self.renew(&dentry, entry, issued).await;
            }
            _ => {
                parent.drop_dentry(name);
                let inode = self.enter(entry, Some(issued)).await;
                self.add_dentry((parent, name), Some(inode), entry.valid);
            }
        }
    }

    /// The result of one step of a path walk, if it needs no request.
    pub(in super::super) fn cached_lookup(&self, (parent, name): Name<'_>) -> Option<Result<Arc<Inode>, Errno>> {
        let dentry = parent.dentry(name).filter(|it| self.is_current(it) && self.is_valid(parent, fields::PERMISSIONS));
        Some(dentry?.target.clone().ok_or(Errno::NOENT))
    }

    /// Memory pressure evicts all unused dentries and inodes.
    pub(in super::super) fn shrink_dentries(&self) {
        self.root().prune(&|_| true);
    }
}

impl Inode {
    async fn lock_name(&self, name: &[u8]) -> tokio::sync::OwnedMutexGuard<()> {
        let lock = Arc::clone(self.state.lock().lookup_locks.entry(name.to_vec()).or_default());
        lock.lock_owned().await
    }
}

impl Thread {
    fn repeating(&self) -> Self {
        Self { is_repeating: true, ..self.clone() }
    }

    /// Sends LOOKUP. Also returns the attribute version at which it was issued.
    async fn lookup(&self, (parent, name): Name<'_>) -> (Result<Entry, Errno>, u64) {
        let issued = self.kernel.attribute_version();
        (self.request(Request::new("LOOKUP", parent.node).name(name)).await.map(|mut reply| reply.entry()), issued)
    }

    /// The cached dentry of a name, if it is valid or a LOOKUP confirms it. This takes no lock.
    async fn revalidate(&self, name: Name<'_>, is_forced: bool) -> Option<Arc<Dentry>> {
        let dentry = name.0.dentry(name.1)?;
        if self.kernel.is_current(&dentry) && !is_forced && !self.is_repeating {
            self.kernel.sim().count("dentry cache hits");
            return Some(dentry);
        }
        let applying = self.applying();
        if let Some(inode) = &dentry.target
            && let (Ok(entry), issued) = self.lookup(name).await
            && entry.node.0 != 0
        {
            if entry.node == inode.node {
                applying.lock(self.kernel.renew(&dentry, &entry, issued)).await;
                return Some(dentry);
            }
            self.kernel.forget(entry.node, 1);
        }
        dentry.drop_from_cache();
        None
    }

    /// Looks up a name that the cache lacks. The caller holds the directory's lock.
    async fn look_up_new(&self, name: Name<'_>) -> Result<Arc<Dentry>, Errno> {
        let applying = self.applying();
        let (found, issued) = self.lookup(name).await;
        let entry = found?;
        let target =
            if entry.node.0 == 0 { None } else { Some(applying.lock(self.kernel.enter(&entry, Some(issued))).await) };
        Ok(self.kernel.add_dentry(name, target, entry.valid))
    }

    /// The caller holds the directory's lock exclusively.
    async fn look_up_locked(&self, name: Name<'_>, is_forced: bool) -> Result<Arc<Dentry>, Errno> {
        match self.revalidate(name, is_forced).await {
            Some(dentry) => Ok(dentry),
            None => self.look_up_new(name).await,
        }
    }

    /// One step of a path walk.
    async fn step(&self, name @ (parent, _): Name<'_>) -> Result<Arc<Inode>, Errno> {
        self.check_access(parent).await?;
        let mut dentry = self.revalidate(name, false).await;
        if dentry.is_none() {
            let _lock = parent.lock.read().await;
            while dentry.is_none() {
                let lookup = parent.lock_name(name.1).await;
                dentry = if parent.dentry(name.1).is_some() {
                    drop(lookup);
                    self.revalidate(name, false).await
                } else {
                    Some(self.look_up_new(name).await?)
                };
            }
        }
        dentry.and_then(|dentry| dentry.target.clone()).ok_or(Errno::NOENT)
    }

    /// One step of a path walk, which ends where it would wait for the directory's lock. Returns whether it was
    /// repeated and has revalidated the dentry.
    pub(super) async fn step_until_blocked(&self, name @ (parent, _): Name<'_>) -> bool {
        if self.check_access(parent).await != Err(Errno::STALE) || self.check_access(parent).await.is_err() {
            return false;
        }
        if self.repeating().revalidate(name, false).await.is_none()
            && let Ok(_lock) = parent.lock.try_read()
        {
            let _lookup = parent.lock_name(name.1).await;
            if !parent.has_dentry(name.1) {
                self.look_up_new(name).await.ok();
            }
        }
        true
    }

    /// Resolves a path from the root of the mount.
    pub(in super::super) async fn walk(&self, path: &[&[u8]]) -> Result<Arc<Inode>, Errno> {
        match self.try_walk(path).await {
            Err(Errno::STALE) => self.repeating().try_walk(path).await,
            result => result,
        }
    }

    async fn try_walk(&self, path: &[&[u8]]) -> Result<Arc<Inode>, Errno> {
        let mut inode = Arc::clone(self.kernel.root());
        for name in path {
            inode = self.step((&inode, name)).await?;
        }
        Ok(inode)
    }

    /// Resolves the directory of a path's last name.
    async fn walk_to_parent<'a>(&self, path: &[&'a [u8]]) -> Result<(Arc<Inode>, &'a [u8]), Errno> {
        let (name, directories) = path.split_last().unwrap();
        let parent = self.walk(directories).await?;
        self.check_access(&parent).await?;
        Ok((parent, name))
    }

    /// open(2) with `O_CREAT` and `O_EXCL`.
    pub(in super::super) async fn create(&self, path: &[&[u8]], flags: i32) -> Result<Arc<File>, Errno> {
        match self.try_create(path, flags).await {
            Err(Errno::STALE) => self.repeating().try_create(path, flags).await,
            result => result,
        }
    }

    async fn try_create(&self, path: &[&[u8]], flags: i32) -> Result<Arc<File>, Errno> {
        let (parent, name) = self.walk_to_parent(path).await?;
        let lock = parent.lock.write().await;
        if self.revalidate((&parent, name), true).await.is_some() {
            return Err(EEXIST);
        }
        self.check_access(&parent).await?;
        if self.look_up_new((&parent, name)).await?.target.is_some() {
            return Err(EEXIST);
        }
        let arguments = [(flags | libc::O_CREAT | libc::O_EXCL).cast_unsigned(), 0o100_666, 0, 0];
        let applying = self.applying();
        let mut reply = self.request(Request::new("CREATE", parent.node).words(&arguments).name(name)).await?;
        let (entry, opened) = (reply.entry(), reply.opened());
        let inode = self.kernel.enter(&entry, None).await;
        self.kernel.add_dentry((&parent, name), Some(Arc::clone(&inode)), entry.valid);
        parent.note_changed_entries(self.kernel.generation);
        let file = File::new(&self.kernel, inode, opened, flags);
        drop((lock, applying));
        self.check_access(&file.inode).await?;
        Ok(file)
    }

    /// link(2).
    pub(in super::super) async fn link(&self, source: &[&[u8]], path: &[&[u8]]) -> Result<(), Errno> {
        match self.try_link(source, path).await {
            Err(Errno::STALE) => self.repeating().try_link(source, path).await,
            result => result,
        }
    }

    async fn try_link(&self, source: &[&[u8]], path: &[&[u8]]) -> Result<(), Errno> {
        let inode = self.walk(source).await?;
        let (parent, name) = self.walk_to_parent(path).await?;
        let _parent = parent.lock.write().await;
        if self.look_up_locked((&parent, name), true).await?.target.is_some() {
            return Err(EEXIST);
        }
        self.check_access(&parent).await?;
        let _inode = inode.lock.write().await;
        let _applying = self.applying();
        let entry = self.request(Request::new("LINK", parent.node).longs(&[inode.node.0]).name(name)).await?.entry();
        self.kernel.add_dentry((&parent, name), Some(self.kernel.enter(&entry, None).await), entry.valid);
        parent.note_changed_entries(self.kernel.generation);
        Ok(())
    }

    /// unlink(2).
    pub(in super::super) async fn unlink(&self, path: &[&[u8]]) -> Result<(), Errno> {
        match self.try_unlink(path).await {
            Err(Errno::STALE) => self.repeating().try_unlink(path).await,
            result => result,
        }
    }

    async fn try_unlink(&self, path: &[&[u8]]) -> Result<(), Errno> {
        let (parent, name) = self.walk_to_parent(path).await?;
        let _parent = parent.lock.write().await;
        let dentry = self.look_up_locked((&parent, name), false).await?;
        let inode = dentry.target.as_ref().ok_or(Errno::NOENT)?;
        self.check_access(&parent).await?;
        let (directory, file) = parent.attributes().zip(inode.attributes()).unwrap();
        if directory.permissions & libc::S_ISVTX != 0 && ![0, directory.uid, file.uid].contains(&self.caller.uid) {
            return Err(Errno::PERM);
        }
        let _inode = inode.lock.write().await;
        let _applying = self.applying();
        self.request(Request::new("UNLINK", parent.node).name(name)).await?;
        parent.note_changed_entries(self.kernel.generation);
        self.kernel.outdate(inode, fields::OTHERS);
        parent.drop_dentry(name);
        Ok(())
    }

    /// rename(2) of a regular file.
    pub(in super::super) async fn rename(&self, from: &[&[u8]], to: &[&[u8]]) -> Result<(), Errno> {
        let renamer = Self { is_renaming: true, ..self.clone() };
        match renamer.try_rename(from, to).await {
            Err(Errno::STALE) => renamer.repeating().try_rename(from, to).await,
            result => result,
        }
    }

    async fn try_rename(&self, from: &[&[u8]], to: &[&[u8]]) -> Result<(), Errno> {
        let ((source, old), (target, new)) = (self.walk_to_parent(from).await?, self.walk_to_parent(to).await?);
        let is_move = source.node != target.node;
        let _rename = if is_move { Some(self.kernel.rename_lock.lock().await) } else { None };
        let _source = source.lock.write().await;
        let _target = if is_move { Some(target.lock.write().await) } else { None };
        let moved = self.look_up_locked((&source, old), false).await?;
        let inode = moved.target.as_ref().ok_or(Errno::NOENT)?;
        let replaced = self.look_up_locked((&target, new), true).await?;
        // The kernel treats the names as two links of one file, and returns 0 without a request.
        if replaced.target.as_ref().is_some_and(|other| other.node == inode.node) {
            tracing::debug!(thread = self.id, "both names lead to one file");
            return Ok(());
        }
        self.check_access(&source).await?;
        self.check_access(&target).await?;
        let mut files: Vec<_> = replaced.target.iter().chain([inode]).collect();
        files.sort_by_key(|file| file.node.0);
        let mut locks = Vec::new();
        for file in files {
            locks.push(file.lock.write().await);
        }
        let _applying = self.applying();
        self.request(Request::new("RENAME", source.node).longs(&[target.node.0]).name(old).name(new)).await?;
        inode.invalidate(fields::OTHERS);
        replaced.target.iter().for_each(|inode| self.kernel.outdate(inode, fields::OTHERS));
        source.note_changed_entries(self.kernel.generation);
        target.note_changed_entries(self.kernel.generation);
        // The dentry keeps its timeout, and returns to the cache even if a revalidation has dropped it meanwhile.
        source.drop_dentry(old);
        target.drop_dentry(new);
        moved.is_dropped.store(false, Ordering::Relaxed);
        target.state.lock().dentries.insert(new.to_vec(), Arc::clone(&moved));
        Ok(())
    }
}
