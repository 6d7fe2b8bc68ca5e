//! The system calls of one thread, and their translation into actions for the oracle.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use fs_core::types::attr::SetAttr;
use fuse::Errno;
use libc::{O_APPEND, O_DIRECT, O_RDONLY, O_RDWR, O_WRONLY};

use super::super::kernel::{EACCES, EEXIST, EFAULT, ENOSPC, File, Mapping, PAGE_BYTES, Thread};
use super::super::layout::{
    self, CELL_BYTES, CELLS, FIXED_CELLS, SIZE_MIN, SIZES, UNCHANGED, directory_name, entry_name, file_name,
    mode_value, pattern, size_value,
};
use super::super::observer::{kernel_size, seen};
use super::super::{Cluster, Focus, known};
use crate::history::{Call, Object};
use crate::linearize::{Action, NAMES};
use crate::simulation::Simulation;

/// A user that owns no file.
const OTHER_USER: u32 = 1 << 30;
/// Writes of whole pages, and of a page and a part of the next.
const LARGE_WRITES: [Range<u64>; 4] =
    [0..PAGE_BYTES, PAGE_BYTES..2 * PAGE_BYTES, 0..PAGE_BYTES + CELL_BYTES, 3 * PAGE_BYTES..4 * PAGE_BYTES];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    LookUp,
    List,
    Create,
    Unlink,
    Rename,
    Stat,
    Fstat,
    OpenAsUser,
    Chown,
    Chmod,
    Link,
    Read,
    Write,
    Append,
    /// Takes the last free blocks, or frees them.
    Fill,
    Truncate,
    /// Reads `i_size` after a call that guarantees a current one.
    UseSize,
    Load,
    Store,
    ReadIntoMapping,
    Fsync,
    Lock,
    Close,
    /// The kernel begins to write back dirty pages.
    Flush,
    /// The kernel frees memory.
    Shrink,
    /// These write, read, truncate and remove a file in the root, by its name.
    Put,
    Get,
    Cut,
    Remove,
}

pub(super) struct Program {
    pub(super) cluster: Arc<Cluster>,
    pub(super) thread: Thread,
    /// When all threads of the program exit.
    pub(super) ends_at: Arc<AtomicU64>,
    pub(super) site: usize,
    /// If set, it determines the cell or the name that most calls use.
    pub(super) focus: Option<usize>,
    /// By file and flags.
    descriptors: BTreeMap<(usize, i32), Arc<File>>,
    mappings: BTreeMap<(usize, i32), Arc<Mapping>>,
}

type Actions = Vec<(Object, Action)>;

/// Turns an error that is a valid result into `None`.
pub(super) fn unless<T>(result: Result<T, Errno>, expected: Errno) -> Result<Option<T>, Errno> {
    result.map(Some).or_else(|errno| if errno == expected { Ok(None) } else { Err(errno) })
}

impl Program {
    pub(super) const fn new(cluster: Arc<Cluster>, thread: Thread, ends_at: Arc<AtomicU64>) -> Self {
        Self { cluster, thread, ends_at, site: 0, focus: None, descriptors: BTreeMap::new(), mappings: BTreeMap::new() }
    }

    pub(super) fn sim(&self) -> &Simulation {
        &self.thread.kernel.process.sim
    }

    pub(super) fn pick<T: Clone>(&self, choices: &[T]) -> T {
        self.sim().rng().pick(choices).clone()
    }

    fn index(&self, count: usize) -> usize {
        self.focus.filter(|_| self.sim().chance(80)).map_or_else(|| self.sim().rng().index(count), |it| it % count)
    }

    pub(super) async fn call(&mut self, kind: Kind) -> Result<(), Errno> {
        let (file, log) = (2 * self.site, 2 * self.site + 1);
        let (directory, either) = (file + usize::from(self.sim().chance(20)), self.pick(&[file, file, log]));
        let (stamp, name) = (self.sim().history.new_stamp(), self.index(NAMES));
        let cell = self.index(if self.cluster.setup.focus == Focus::Data { FIXED_CELLS } else { CELLS.len() });
        // The page of the last one can have a hole, so its writeback can fail on a full volume.
        let fixed_cell = cell.min(FIXED_CELLS - 1 - usize::from(self.cluster.setup.focus == Focus::Space));
        // The oracle cannot follow a short write whose result is lost.
        let is_decidable = self.cluster.setup.focus != Focus::Space || self.sim().plan.is_calm();
        let can_write = self.descriptors.keys().any(|(_, flags)| flags & O_RDWR != 0);
        match kind {
            Kind::LookUp => self.look_up(directory, name).await,
            Kind::List => self.list(directory).await,
            Kind::Create | Kind::Unlink | Kind::Rename => {
                match kind {
                    Kind::Create => self.create(directory, name, stamp).await?,
                    Kind::Unlink => self.unlink(directory, name).await?,
                    _ => self.rename(directory, name).await?,
                }
                // The kernel then cannot tell that its listing is outdated.
                if self.site.is_multiple_of(2) {
                    self.thread
                        .change(&self.thread.walk(&[&directory_name(directory)]).await?, layout::OLD_MTIME)
                        .await?;
                }
                Ok(())
            }
            Kind::Stat => self.stat(either, false).await,
            Kind::Fstat => self.stat(either, true).await,
            Kind::OpenAsUser => self.open_as_user(either).await,
            Kind::Chown => {
                let change = SetAttr { uid: Some(stamp), ..UNCHANGED };
                self.change(either, change, vec![(Object::Owner { file: either }, Action::Write(stamp))]).await
            }
            Kind::Chmod => {
                let mode = self.pick(&[0o666, 0o600]);
                let actions = vec![(Object::Mode { file: either }, Action::Write(mode_value(mode)))];
                self.change(either, SetAttr { permissions: Some(mode), ..UNCHANGED }, actions).await
            }
            Kind::Link => self.link(either).await,
            Kind::Read => {
                let flags =
                    self.pick(&[O_RDONLY, O_RDONLY, O_RDONLY | O_DIRECT, if can_write { O_RDWR } else { O_RDONLY }]);
                self.read(file, cell, flags).await
            }
            Kind::Write if is_decidable && self.sim().chance(35) => {
                self.write(file, self.pick(&LARGE_WRITES), stamp).await
            }
            Kind::Write => self.write(file, layout::cell(cell), stamp).await,
            Kind::Fill => self.fill().await,
            Kind::Append => self.append(log).await,
            Kind::Truncate => self.truncate(either, self.pick(&SIZES)).await,
            Kind::UseSize => self.use_size(either).await,
            Kind::Load => {
                self.load(file, cell, self.pick(&[O_RDONLY, if can_write { O_RDWR } else { O_RDONLY }])).await
            }
            Kind::Store => self.store(file, fixed_cell, stamp).await,
            Kind::ReadIntoMapping => self.read_into_mapping(file, fixed_cell, stamp).await,
            Kind::Fsync => self.sync(either).await,
            Kind::Lock => self.lock(either).await,
            Kind::Put => self.put(&entry_name(name)).await,
            Kind::Get => self.get(&entry_name(name)).await,
            Kind::Cut => self.cut(&entry_name(name)).await,
            Kind::Remove => self.remove(&entry_name(name)).await,
            Kind::Close => {
                self.close_all().await;
                Ok(())
            }
            Kind::Flush | Kind::Shrink => {
                self.manage_memory(file, kind == Kind::Shrink).await;
                Ok(())
            }
        }
    }

    pub(super) async fn read_all(&mut self) -> Result<(), Errno> {
        let focus = self.cluster.setup.focus;
        for file in (0..layout::FILES).filter(|_| focus != Focus::Names) {
            self.stat(file, false).await?;
            for cell in (0..CELLS.len()).filter(|_| !layout::is_log(file) && focus != Focus::Attributes) {
                self.read(file, cell, O_RDONLY).await?;
            }
        }
        for directory in
            (0..layout::DIRECTORIES).filter(|_| !matches!(focus, Focus::Attributes | Focus::Data | Focus::Size))
        {
            for name in 0..NAMES {
                self.look_up(directory, name).await?;
            }
        }
        Ok(())
    }

    pub(super) fn invoke(&self, changes: &[(Object, Action)]) -> Call {
        self.cluster.note_changes(changes, self.sim().now());
        if !changes.is_empty() {
            tracing::debug!(thread = self.thread.id, "invokes {changes:?}");
        }
        self.sim().history.invoke(self.thread.take_daemon(), changes)
    }

    pub(super) fn complete(&self, mut call: Call, actions: &[(Object, Action)]) {
        (call.pid, call.program) = (self.thread.take_daemon(), self.thread.kernel.program());
        self.sim().count("system calls");
        tracing::debug!(thread = self.thread.id, "returns:");
        self.sim().history.complete(call, actions);
        self.cluster.note_changes(actions, self.sim().now());
        let mut objects: Vec<_> = actions.iter().map(|(object, _)| *object).collect();
        objects.dedup();
        objects.into_iter().for_each(|object| self.cluster.read_caches(object, self.sim().now()));
    }

    /// A call that fails before its request, or is refused, must change nothing.
    fn settle<T>(&self, call: &Call, result: Result<T, Errno>) -> Result<T, Errno> {
        if result.is_err() && !self.thread.may_have_changed.load(Ordering::Relaxed) {
            self.sim().history.cancel(call);
        }
        result
    }

    /// Turns ENOSPC on a full volume into `None`. The call must have changed nothing.
    fn unless_full<T>(&self, result: Result<T, Errno>) -> Result<Option<T>, Errno> {
        if self.cluster.setup.focus != Focus::Space {
            return result.map(Some);
        }
        let result = unless(result, ENOSPC)?;
        self.sim().count(if result.is_some() { "changes on a full volume" } else { "ENOSPC errors" });
        Ok(result)
    }

    async fn fill(&self) -> Result<(), Errno> {
        let file = self.thread.open(&[layout::BALLAST], O_WRONLY | O_APPEND).await?;
        if self.sim().chance(20) {
            return self.thread.change(&file.inode, SetAttr { size_bytes: Some(0), ..UNCHANGED }).await;
        }
        while self.unless_full(self.thread.write(&file, 0, &pattern(1, 4 * PAGE_BYTES)).await)?.is_some() {}
        Ok(())
    }

    pub(super) async fn descriptor(&mut self, file: usize, flags: i32) -> Result<Arc<File>, Errno> {
        if !self.descriptors.contains_key(&(file, flags)) {
            let opened = self.thread.open(&[&file_name(file)], flags).await?;
            self.descriptors.insert((file, flags), opened);
        }
        Ok(Arc::clone(&self.descriptors[&(file, flags)]))
    }

    async fn mapping(&mut self, file: usize, flags: i32) -> Result<Arc<Mapping>, Errno> {
        if !self.mappings.contains_key(&(file, flags)) {
            let descriptor = self.descriptor(file, flags).await?;
            self.mappings.insert((file, flags), Arc::new(self.thread.map(&descriptor).await?));
        }
        Ok(Arc::clone(&self.mappings[&(file, flags)]))
    }

    pub(super) async fn close_all(&mut self) {
        while let Some((_, mapping)) = self.mappings.pop_first() {
            self.thread.unmap(Arc::into_inner(mapping).unwrap()).await;
        }
        while let Some((_, file)) = self.descriptors.pop_first() {
            self.thread.close(file).await;
        }
    }

    async fn manage_memory(&self, file: usize, shrinks: bool) {
        let kernel = &self.thread.kernel;
        if let Some(inode) = kernel.named_inode(&file_name(file)) {
            if shrinks { inode.shrink_pages() } else { kernel.begin_writeback(&inode, 0..u64::MAX).await }
        }
        if shrinks {
            kernel.shrink_dentries();
        }
    }

    async fn look_up(&self, directory: usize, name: usize) -> Result<(), Errno> {
        let call = self.invoke(&[]);
        let found = unless(self.thread.walk(&[&directory_name(directory), &entry_name(name)]).await, Errno::NOENT)?;
        self.complete(call, &[(Object::Directory(directory), seen(name, found.ok_or(Errno::NOENT)))]);
        Ok(())
    }

    /// A listing is not atomic, so each name is checked separately.
    async fn list(&self, directory: usize) -> Result<(), Errno> {
        let call = self.invoke(&[]);
        let names = self.thread.list(&[&directory_name(directory)]).await?;
        let result = |name| (Object::Directory(directory), Action::Listed(name, names.contains(&entry_name(name))));
        self.complete(call, &(0..NAMES).map(result).collect::<Vec<_>>());
        Ok(())
    }

    async fn create(&self, directory: usize, name: usize, stamp: u32) -> Result<(), Errno> {
        let object = Object::Directory(directory);
        let created = [(object, Action::Create { name, stamp })];
        let (call, creator) = (self.invoke(&created), self.thread.as_user(stamp));
        let result = creator.create(&[&directory_name(directory), &entry_name(name)], O_RDWR).await;
        match unless(self.unless_full(self.settle(&call, result)), EEXIST)? {
            Some(None) => self.complete(call, &[]),
            Some(Some(file)) => {
                self.complete(call, &created);
                self.thread.close(file).await;
            }
            None => self.complete(call, &[(object, Action::Listed(name, true))]),
        }
        Ok(())
    }

    /// Completes a call that fails unless `name` exists in the first object of `changes`.
    fn complete_removal(
        &self,
        call: Call,
        changes: Actions,
        name: usize,
        result: Result<(), Errno>,
    ) -> Result<(), Errno> {
        let result = self.settle(&call, result);
        let missing = vec![(changes[0].0, Action::Seen { name, stamp: 0 })];
        self.complete(call, &unless(result, Errno::NOENT)?.map_or(missing, |()| changes));
        Ok(())
    }

    async fn unlink(&self, directory: usize, name: usize) -> Result<(), Errno> {
        let changes = vec![(Object::Directory(directory), Action::Remove(name))];
        let call = self.invoke(&changes);
        let result = self.thread.unlink(&[&directory_name(directory), &entry_name(name)]).await;
        self.complete_removal(call, changes, name, result)
    }

    async fn rename(&self, source: usize, from: usize) -> Result<(), Errno> {
        let target = if self.sim().chance(25) { source ^ 1 } else { source };
        let to = (from + 1 + self.index(NAMES - 1)) % NAMES;
        let changes = if source == target {
            vec![(Object::Directory(source), Action::Rename { from, to })]
        } else {
            vec![(Object::Directory(source), Action::Remove(from)), (Object::Directory(target), Action::MoveIn(to))]
        };
        let (call, old, new) = (self.invoke(&changes), entry_name(from), entry_name(to));
        let result = self.thread.rename(&[&directory_name(source), &old], &[&directory_name(target), &new]).await;
        self.complete_removal(call, changes, from, result)
    }

    async fn stat(&mut self, file: usize, is_open: bool) -> Result<(), Errno> {
        let descriptor = if is_open { Some(self.descriptor(file, O_RDONLY).await?) } else { None };
        let call = self.invoke(&[]);
        let inode = match descriptor {
            Some(descriptor) => Arc::clone(&descriptor.inode),
            None => self.thread.walk(&[&file_name(file)]).await?,
        };
        let attr = self.thread.stat(&inode).await?;
        let results = [
            (Object::Owner { file }, attr.uid),
            (Object::Mode { file }, mode_value(attr.permissions)),
            (Object::Size { file }, size_value(attr.size_bytes)),
        ];
        self.complete(call, &results.map(|(object, value)| (object, Action::Glimpse(value))));
        Ok(())
    }

    async fn open_as_user(&self, file: usize) -> Result<(), Errno> {
        let call = self.invoke(&[]);
        let opened = unless(self.thread.as_user(OTHER_USER).open(&[&file_name(file)], O_RDONLY).await, EACCES)?;
        self.complete(call, &[(Object::Mode { file }, Action::Glimpse(opened.is_none().into()))]);
        if let Some(opened) = opened {
            self.thread.close(opened).await;
        }
        Ok(())
    }

    async fn change(&self, file: usize, change: SetAttr, actions: Actions) -> Result<(), Errno> {
        let inode = self.thread.walk(&[&file_name(file)]).await?;
        let call = self.invoke(&actions);
        self.settle(&call, self.thread.change(&inode, change).await)?;
        self.complete(call, &actions);
        Ok(())
    }

    /// Gives a file a second name, or removes that. The reply to LINK replaces the kernel's attributes.
    async fn link(&self, file: usize) -> Result<(), Errno> {
        let name = file_name(file);
        if unless(self.thread.link(&[&name], &[layout::LINKS, &name]).await, EEXIST)?.is_none() {
            unless(self.thread.unlink(&[layout::LINKS, &name]).await, Errno::NOENT)?;
        }
        Ok(())
    }

    async fn read(&mut self, file: usize, index: usize, flags: i32) -> Result<(), Errno> {
        let descriptor = self.descriptor(file, flags).await?;
        let call = self.invoke(&[]);
        let data = self.thread.read(&descriptor, layout::cell(index)).await?;
        let result = self.cluster.read_cell(&self.thread.kernel, Object::Sector { file, index }, &data, false);
        self.complete(call, result.as_slice());
        Ok(())
    }

    async fn write(&mut self, file: usize, bytes: Range<u64>, stamp: u32) -> Result<(), Errno> {
        let descriptor = self.descriptor(file, self.pick(&[O_RDWR, O_RDWR, O_WRONLY])).await?;
        let actions = |end: u64| {
            let mut actions: Actions =
                layout::cells(file, bytes.start..end).map(|cell| (cell, Action::Write(stamp))).collect();
            if end > SIZE_MIN.max(bytes.start) {
                actions
                    .extend(layout::cells(file, SIZE_MIN..bytes.start).map(|cell| (cell, Action::Raise(layout::HOLE))));
                actions.push((Object::Size { file }, Action::Raise(size_value(end))));
            }
            actions
        };
        let call = self.invoke(&actions(bytes.end));
        if !descriptor.is_direct() {
            self.sim().count("writes through the page cache");
            self.cluster.begin_write_through(
                self.thread.kernel.process.pid,
                stamp,
                layout::cells(file, bytes.clone()).collect(),
            );
        }
        let written = self.thread.write(&descriptor, bytes.start, &pattern(stamp, bytes.end - bytes.start)).await;
        let written = self.settle(&call, written);
        // An overwrite needs no space.
        let written = if bytes.end <= SIZE_MIN { written? } else { self.unless_full(written)?.unwrap_or(0) };
        self.cluster.end_write_through(stamp, self.sim().now());
        self.complete(call, &actions(bytes.start + written));
        Ok(())
    }

    async fn append(&mut self, file: usize) -> Result<(), Errno> {
        let descriptor = self.descriptor(file, O_WRONLY | O_APPEND).await?;
        // A whole cell fits or does not, so a call without a result has only two outcomes.
        let len_bytes =
            if self.cluster.setup.focus == Focus::Space { CELL_BYTES } else { self.sim().between(1, 64) * 4 };
        let actions = [(Object::Size { file }, Action::Add(len_bytes as u32))];
        let call = self.invoke(&actions);
        let written =
            self.unless_full(self.settle(&call, self.thread.write(&descriptor, 0, &pattern(1, len_bytes)).await))?;
        self.complete(call, written.map(|len| (Object::Size { file }, Action::Add(len as u32))).as_slice());
        Ok(())
    }

    async fn truncate(&self, file: usize, size: u64) -> Result<(), Errno> {
        let mut actions: Actions = layout::cells(file, size..u64::MAX).map(|cell| (cell, Action::Write(0))).collect();
        actions.extend(layout::cells(file, SIZE_MIN..size).map(|cell| (cell, Action::Raise(layout::HOLE))));
        actions.push((Object::Size { file }, Action::Write(size_value(size))));
        self.change(file, SetAttr { size_bytes: Some(size), ..UNCHANGED }, actions).await
    }

    async fn use_size(&mut self, file: usize) -> Result<(), Errno> {
        let descriptor = self.descriptor(file, O_RDONLY).await?;
        let call = self.invoke(&[]);
        let size = match self.pick(&["lseek", "fstat", "open"]) {
            "lseek" => self.thread.seek_end(&descriptor.inode).await?,
            "fstat" => self.thread.stat(&descriptor.inode).await.map(|_| descriptor.inode.size())?,
            _ => self.thread.open(&[&file_name(file)], O_RDONLY).await?.inode.size(),
        };
        self.complete(call, &[kernel_size(file, size)]);
        Ok(())
    }

    /// A mapping uses the size that was last seen, so fstat(2) precedes a load that could be beyond it.
    async fn load(&mut self, file: usize, index: usize, flags: i32) -> Result<(), Errno> {
        let mapping = self.mapping(file, flags).await?;
        let call = self.invoke(&[]);
        let is_within = index < FIXED_CELLS || self.thread.stat(&mapping.0.inode).await?.size_bytes > CELLS[index];
        let loaded = if is_within { self.thread.load(&mapping, layout::cell(index)).await } else { Err(EFAULT) };
        let data = if index < FIXED_CELLS { loaded? } else { unless(loaded, EFAULT)?.unwrap_or_default() };
        let result = self.cluster.read_cell(&self.thread.kernel, Object::Sector { file, index }, &data, true);
        self.complete(call, result.as_slice());
        Ok(())
    }

    async fn store(&mut self, file: usize, index: usize, stamp: u32) -> Result<(), Errno> {
        let mapping = self.mapping(file, O_RDWR).await?;
        let data = pattern(stamp, CELL_BYTES);
        self.record_store(Object::Sector { file, index }, stamp, self.thread.store(&mapping, CELLS[index], &data)).await
    }

    async fn record_store(
        &self,
        cell: Object,
        stamp: u32,
        store: impl Future<Output = Result<(), Errno>>,
    ) -> Result<(), Errno> {
        let (actions, began) = ([(cell, Action::Write(stamp))], self.sim().now());
        let call = self.invoke(&actions);
        // A failed page fault stores nothing.
        let is_plain = stamp < layout::source_stamp(0);
        if unless(if is_plain { self.settle(&call, store.await) } else { store.await }, known::PIN_DROPPED)?.is_none() {
            known::tolerate(self.sim(), "known faults: a dropped pin");
            self.cluster.unordered.lock().insert(stamp);
            return Ok(());
        }
        // During a refusal, the writeback of a store fails.
        let kernel = &self.thread.kernel;
        if self.cluster.is_racing(kernel.process.pid, cell, began) || kernel.ledger.is_refusing() {
            self.cluster.unordered.lock().insert(stamp);
        } else {
            self.complete(call, &actions);
        }
        Ok(())
    }

    async fn read_into_mapping(&mut self, file: usize, index: usize, stamp: u32) -> Result<(), Errno> {
        let mapping = self.mapping(file, O_RDWR).await?;
        let source = self.thread.open(&[layout::SOURCE], self.pick(&[O_RDONLY, O_RDWR, O_RDONLY | O_DIRECT])).await?;
        let cell = u64::from(stamp) % layout::SOURCE_CELLS;
        let read =
            self.thread.read_into((&source, cell * CELL_BYTES..(cell + 1) * CELL_BYTES), (&mapping, CELLS[index]));
        let (stamp, copying) = (layout::source_stamp(cell), &self.cluster.copying);
        copying.lock().push(stamp);
        let stored = self.record_store(Object::Sector { file, index }, stamp, read).await;
        let position = copying.lock().iter().position(|it| *it == stamp).unwrap();
        copying.lock().swap_remove(position);
        stored?;
        self.thread.close(source).await;
        Ok(())
    }

    async fn sync(&mut self, file: usize) -> Result<(), Errno> {
        let (descriptor, is_data_only) = (self.descriptor(file, O_RDONLY).await?, self.sim().chance(50));
        let call = self.invoke(&[]);
        if unless(self.thread.sync(&descriptor, is_data_only).await, known::ZEROES_IN_DOUBT)?.is_none() {
            self.complete(call, &[]);
            return Ok(());
        }
        let attributes = [Object::Owner { file }, Object::Mode { file }].into_iter().filter(|_| !is_data_only);
        let objects = layout::cells(file, 0..u64::MAX).chain([Object::Size { file }]).chain(attributes);
        self.complete(call, &objects.map(|object| (object, Action::Sync)).collect::<Vec<_>>());
        Ok(())
    }
}
