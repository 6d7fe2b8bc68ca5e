//! The programs on a mount. They contend for a few files and directories, and every value that they write is unique.

mod crowd;
mod image;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use fs_core::error::FsError;
use fs_core::fs::Fs;
use fs_core::types::addr::InodeNo;
use fs_core::types::attr::{Caller, DirEntry, RenameMode, SetAttr, SetXattr, WriteFlags};
use fs_core::volume::atime::Atime;
use parking_lot::Mutex;
use tokio::sync::mpsc;

use super::cache::{Cache, SECTOR_BYTES};
use super::daemon::check_error;
use super::executor::MS;
use super::history::{Call, Object};
use super::linearize::{Action, NAMES};
use super::lvb::RESOURCES;
use super::process::Process;
use super::simulation::{Scenario, Simulation};
use super::volume::{DIRECTORIES, FILES, IMAGE, IMAGE_OFFSETS, LOG, MAPPED, MAPPED_BYTES};

const CLIENTS: usize = 3;
/// Stuffed data, two sectors of one block, and one below an indirect block.
const OFFSETS: [u64; 4] = [0, 4096, 4608, 3 << 20];
const PAGES: usize = MAPPED_BYTES / 4096;
/// Where a new file gets its data, so that it needs a block.
const CONTENT_OFFSET: u64 = 4096;
const XATTR: &[u8] = b"user.stamp";
const OPEN_MAX: usize = 4;
const ROOT: Caller = Caller { uid: 0, gid: 0, umask: 0 };

#[derive(Debug, Clone, Copy)]
enum Kind {
    Write,
    Read,
    CachedRead,
    Truncate,
    Fsync,
    Fdatasync,
    Chown,
    Stat,
    SetXattr,
    GetXattr,
    Store,
    Load,
    Msync,
    Create,
    Unlink,
    Rename,
    Open,
    ReadOpen,
    List,
    FsyncDirectory,
    Subdirectory,
    Append,
    ReadLog,
}

const KINDS: [(Kind, u64); 21] = [
    (Kind::Write, 8),
    (Kind::Read, 6),
    (Kind::CachedRead, 4),
    (Kind::Truncate, 1),
    (Kind::Fsync, 2),
    (Kind::Fdatasync, 2),
    (Kind::Chown, 2),
    (Kind::Stat, 4),
    (Kind::SetXattr, 1),
    (Kind::GetXattr, 1),
    (Kind::Store, 2),
    (Kind::Load, 2),
    (Kind::Msync, 1),
    (Kind::Create, 6),
    (Kind::Unlink, 4),
    (Kind::Rename, 3),
    (Kind::Open, 5),
    (Kind::ReadOpen, 4),
    (Kind::List, 1),
    (Kind::FsyncDirectory, 1),
    (Kind::Subdirectory, 1),
];

pub(super) struct Mount {
    process: Arc<Process>,
    fs: Arc<Fs>,
    cache: Arc<Cache>,
    directories: Vec<InodeNo>,
    files: Vec<InodeNo>,
    mapped: InodeNo,
    log: InodeNo,
    /// The stamps that this mount has appended to the log.
    appended: Mutex<Vec<u32>>,
    /// Created files that are kept open, with their stamps.
    open: Mutex<Vec<(InodeNo, u32)>>,
    is_stopping: AtomicBool,
}

/// The names of the second directory are long enough to make it hashed on a volume with small blocks.
fn name(directory: usize, index: usize) -> Vec<u8> {
    vec![b'a' + index as u8; 1 + 250 * directory]
}

fn pattern(stamp: u32, len_bytes: usize) -> Vec<u8> {
    stamp.to_be_bytes().repeat(len_bytes / 4)
}

fn stamp_of(data: &[u8]) -> u32 {
    data.first_chunk().map_or(0, |stamp| u32::from_be_bytes(*stamp))
}

/// Turns the error that a request may get in a consistent state into `None`.
fn unless<T>(result: Result<T, FsError>, is_expected: fn(&FsError) -> bool) -> Result<Option<T>, FsError> {
    result.map(Some).or_else(|error| if is_expected(&error) { Ok(None) } else { Err(error) })
}

const fn is_missing(error: &FsError) -> bool {
    matches!(error, FsError::NotFound | FsError::NoAttribute)
}

const fn is_taken(error: &FsError) -> bool {
    matches!(error, FsError::Exists)
}

impl Mount {
    /// Runs the programs until `stop` is ready and their requests have ended.
    pub(super) async fn serve(process: Arc<Process>, fs: Arc<Fs>, cache: Arc<Cache>, stop: impl Future<Output = ()>) {
        cache.connect(&fs);
        let mount = match Self::open(Arc::clone(&process), fs, cache).await {
            Ok(mount) => Arc::new(mount),
            Err(error) => return drop(check_error(&process, &error)),
        };
        let (running, mut all_ended) = mpsc::channel::<()>(1);
        let pollers = if process.sim.plan.scenario == Scenario::Partitions { FILES.len() } else { 0 };
        for client in 0..CLIENTS + pollers {
            let (mount, running) = (Arc::clone(&mount), running.clone());
            process.clock.spawn(async move {
                let ended = match client.checked_sub(CLIENTS) {
                    Some(file) => mount.poll(file).await,
                    None => mount.run_client(client == 0).await,
                };
                if let Err(error) = ended {
                    check_error(&mount.process, &error);
                    mount.process.sees_all.store(false, Ordering::Relaxed);
                }
                drop((mount, running));
            });
        }
        drop(running);
        stop.await;
        mount.is_stopping.store(true, Ordering::Relaxed);
        all_ended.recv().await;
        process.sees_all.store(false, Ordering::Relaxed);
        mount.open.lock().drain(..).for_each(|(ino, _)| mount.fs.forget(ino, 1));
    }

    async fn open(process: Arc<Process>, fs: Arc<Fs>, cache: Arc<Cache>) -> Result<Self, FsError> {
        let (top, mut inodes) = (super::volume::top(&fs).await?, Vec::new());
        for name in DIRECTORIES.iter().chain(&FILES).chain([&IMAGE, &MAPPED, &LOG]) {
            inodes.push(fs.lookup(top, name).await?.ino);
        }
        let (log, mapped, files) = (inodes.pop().unwrap(), inodes.pop().unwrap(), inodes.split_off(DIRECTORIES.len()));
        if process.sim.plan.is_calm() {
            cache.lvb_locks().anchor().await;
        }
        let is_stopping = AtomicBool::new(false);
        Ok(Self {
            process,
            fs,
            cache,
            directories: inodes,
            files,
            mapped,
            log,
            appended: Mutex::default(),
            open: Mutex::default(),
            is_stopping,
        })
    }

    fn sim(&self) -> &Simulation {
        &self.process.sim
    }

    fn pick(&self, count: usize) -> usize {
        self.sim().rng().index(count)
    }

    async fn run_client(&self, reads_all: bool) -> Result<(), FsError> {
        let (sim, process) = (self.sim(), &self.process);
        while !self.is_stopping.load(Ordering::Relaxed) {
            if sim.plan.is_crowded {
                self.crowd().await?;
            } else {
                self.mix().await?;
            }
            if reads_all && process.clock.timeout(Duration::ZERO, process.read_all.notified()).await.is_some() {
                if !process.has_read_all.load(Ordering::Relaxed) {
                    self.read_all().await?;
                    process.has_read_all.store(true, Ordering::Relaxed);
                }
                let epoch = self.cache.lvb_locks().member().inspect(|node| node.membership().epoch().clone());
                let sees_all = epoch.members.len() == sim.plan.machines && epoch.victims.is_empty();
                process.sees_all.store(sees_all, Ordering::Relaxed);
            }
        }
        Ok(())
    }

    /// Waits, and then performs one operation or a burst of them.
    async fn mix(&self) -> Result<(), FsError> {
        let sim = self.sim();
        let idle = Duration::from_micros(sim.between(MS, 800 * MS));
        let is_burst = self.process.clock.timeout(idle, sim.burst.notified()).await.is_some();
        // All nodes agree on these times.
        if is_burst && (sim.now() / (100 * MS)).is_multiple_of(4) {
            self.use_image().await?;
        }
        for _ in 0..if is_burst { sim.between(3, 14) } else { 1 } {
            self.perform(sim.choose(&KINDS)).await?;
            sim.sleep_between(0, 300).await;
        }
        Ok(())
    }

    /// Keeps the attributes of a file cached, and changes them at times.
    async fn poll(&self, file: usize) -> Result<(), FsError> {
        while !self.is_stopping.load(Ordering::Relaxed) {
            if self.sim().chance(5) {
                self.chown(file, self.sim().history.new_stamp()).await?;
            }
            self.stat(file).await?;
            self.sim().sleep_between(100 * MS, 400 * MS).await;
        }
        Ok(())
    }

    async fn read_all(&self) -> Result<(), FsError> {
        for file in 0..FILES.len() {
            for (index, offset) in OFFSETS.into_iter().enumerate() {
                self.read(Object::Sector { file, index }, self.files[file], offset).await?;
            }
            self.stat(file).await?;
            self.get_xattr(file).await?;
        }
        self.read_image().await?;
        self.read_log().await?;
        for page in 0..PAGES {
            self.load(Object::MappedPage(page), self.mapped, page as u64 * 4096).await?;
        }
        for (directory, index) in
            (0..DIRECTORIES.len()).flat_map(|directory| (0..NAMES).map(move |index| (directory, index)))
        {
            if let Some(file) = self.look_up(directory, index).await? {
                self.read_and_keep(file).await?;
            }
        }
        Ok(())
    }

    async fn perform(&self, kind: Kind) -> Result<(), FsError> {
        let (file, index, page) = (self.pick(FILES.len()), self.pick(OFFSETS.len()), self.pick(PAGES));
        let (directory, entry) = (self.pick(DIRECTORIES.len()), self.pick(NAMES));
        let (fs, ino, stamp) = (&*self.fs, self.files[file], self.sim().history.new_stamp());
        let (sector, offset) = (Object::Sector { file, index }, OFFSETS[index]);
        let sectors = (0..OFFSETS.len()).map(|index| Object::Sector { file, index });
        let (page, page_offset) = (Object::MappedPage(page), page as u64 * 4096);
        if self.sim().plan.is_calm() && self.sim().chance(10) {
            self.cache.lvb_locks().exchange(self.pick(RESOURCES), stamp).await;
        }
        match kind {
            Kind::Write => self.cache.bypass(ino, self.write(sector, ino, offset, stamp)).await,
            Kind::Read => self.read(sector, ino, offset).await,
            Kind::CachedRead => self.load(sector, ino, offset).await,
            Kind::Truncate => {
                let change = SetAttr { size_bytes: Some(0), ..SetAttr::default() };
                self.change(sectors, Action::Write(0), self.cache.bypass(ino, fs.setattr(ino, &change, ROOT))).await
            }
            Kind::Fsync => {
                let objects = sectors.chain([Object::Owner { file }, Object::Xattr { file }]);
                self.sync(objects, fs.fsync(ino)).await
            }
            Kind::Fdatasync => self.sync(sectors, fs.fdatasync(ino)).await,
            Kind::Chown => self.chown(file, stamp).await,
            Kind::Stat => self.stat(file).await,
            Kind::SetXattr => {
                let (value, how) = (pattern(stamp, [8, 5000][self.pick(2)]), SetXattr::default());
                let request = fs.setxattr(ino, XATTR, &value, &how, ROOT);
                self.change([Object::Xattr { file }], Action::Write(stamp), request).await
            }
            Kind::GetXattr => self.get_xattr(file).await,
            Kind::Store => {
                let data = pattern(stamp, SECTOR_BYTES as usize);
                self.change([page], Action::Write(stamp), self.cache.access(fs, self.mapped, page_offset, Some(&data)))
                    .await
            }
            Kind::Load => self.load(page, self.mapped, page_offset).await,
            Kind::Msync => {
                let request = async {
                    self.cache.write_back(self.mapped).await?;
                    fs.fsync(self.mapped).await
                };
                self.sync((0..PAGES).map(Object::MappedPage), request).await
            }
            Kind::Create => self.create(directory, entry, stamp).await,
            Kind::Unlink => {
                let (object, name) = (Object::Directory(directory), name(directory, entry));
                self.remove(&[(object, Action::Remove(entry))], entry, fs.unlink(self.directories[directory], &name))
                    .await
            }
            Kind::Rename => self.rename(directory, entry).await,
            Kind::Open => {
                self.look_up(directory, entry).await?.inspect(|file| self.keep_open(*file));
                Ok(())
            }
            Kind::ReadOpen => {
                let Some(file) = ({ self.open.lock().pop() }) else { return Ok(()) };
                self.read_and_keep(file).await
            }
            Kind::List => self.list(directory).await,
            Kind::FsyncDirectory => {
                self.sync([Object::Directory(directory)], fs.fsync(self.directories[directory])).await
            }
            Kind::Subdirectory => self.cycle_subdirectory(directory).await,
            Kind::Append => self.append(stamp).await,
            Kind::ReadLog => self.read_log().await,
        }
    }

    fn invoke(&self, changes: &[(Object, Action)]) -> Call {
        self.sim().history.invoke(self.process.pid, changes)
    }

    fn complete(&self, call: Call, actions: &[(Object, Action)]) {
        self.sim().count("operations");
        self.sim().history.complete(call, actions);
    }

    async fn change<T>(
        &self,
        objects: impl IntoIterator<Item = Object>,
        action: Action,
        request: impl Future<Output = Result<T, FsError>>,
    ) -> Result<(), FsError> {
        let actions: Vec<_> = objects.into_iter().map(|object| (object, action)).collect();
        let call = self.invoke(&actions);
        request.await?;
        self.complete(call, &actions);
        actions.iter().for_each(|(object, _)| self.read_caches_of_peers(*object));
        Ok(())
    }

    /// Reads an object on each peer whose host still serves it, even if the clients there are blocked or paused.
    fn read_caches_of_peers(&self, object: Object) {
        for peer in self.sim().processes().iter().filter(|peer| peer.is_running() && peer.pid != self.process.pid) {
            let Some(cache) = peer.cache.lock().upgrade() else { continue };
            let page = |ino, offset| cache.cached_page(ino, offset).map(|data| stamp_of(&data));
            let cached = match object {
                Object::Owner { file } => cache.cached_uid(self.files[file]),
                Object::Sector { file: image::FILE, index } => page(self.files[image::FILE], IMAGE_OFFSETS[index]),
                Object::Sector { file, index } => page(self.files[file], OFFSETS[index]),
                Object::MappedPage(number) => page(self.mapped, number as u64 * 4096),
                _ => None,
            };
            if let Some(stamp) = cached {
                self.complete(self.sim().history.invoke(peer.pid, &[]), &[(object, Action::Read(stamp))]);
            }
        }
    }

    async fn sync(
        &self,
        objects: impl IntoIterator<Item = Object>,
        request: impl Future<Output = Result<(), FsError>>,
    ) -> Result<(), FsError> {
        let actions: Vec<_> = objects.into_iter().map(|object| (object, Action::Sync)).collect();
        let call = self.invoke(&[]);
        request.await?;
        self.complete(call, &actions);
        Ok(())
    }

    async fn observe(
        &self,
        object: Object,
        request: impl Future<Output = Result<Vec<u8>, FsError>>,
    ) -> Result<(), FsError> {
        let call = self.invoke(&[]);
        let data = request.await?;
        let stamp = stamp_of(&data);
        if data != pattern(stamp, data.len()) {
            self.sim().fail(format!("{object:?} contains bytes that no program has written there"));
        }
        self.complete(call, &[(object, Action::Read(stamp))]);
        Ok(())
    }

    async fn write(&self, object: Object, ino: InodeNo, offset: u64, stamp: u32) -> Result<(), FsError> {
        let request = self.fs.write(ino, offset, pattern(stamp, SECTOR_BYTES as usize), WriteFlags::default(), ROOT);
        self.change([object], Action::Write(stamp), request).await
    }

    async fn read(&self, object: Object, ino: InodeNo, offset: u64) -> Result<(), FsError> {
        self.observe(object, async { Ok(self.fs.read(ino, offset, SECTOR_BYTES).await?.to_vec()) }).await
    }

    async fn load(&self, object: Object, ino: InodeNo, offset: u64) -> Result<(), FsError> {
        self.observe(object, self.cache.access(&self.fs, ino, offset, None)).await
    }

    async fn get_xattr(&self, file: usize) -> Result<(), FsError> {
        let request =
            async { Ok(unless(self.fs.getxattr(self.files[file], XATTR).await, is_missing)?.unwrap_or_default()) };
        self.observe(Object::Xattr { file }, request).await
    }

    async fn chown(&self, file: usize, stamp: u32) -> Result<(), FsError> {
        let (ino, change) = (self.files[file], SetAttr { uid: Some(stamp), ..SetAttr::default() });
        let request = self.cache.bypass(ino, self.fs.setattr(ino, &change, ROOT));
        self.change([Object::Owner { file }], Action::Write(stamp), request).await
    }

    async fn stat(&self, file: usize) -> Result<(), FsError> {
        let call = self.invoke(&[]);
        let (uid, is_glimpse) = self.cache.uid(&self.fs, self.files[file]).await?;
        self.complete(
            call,
            &[(Object::Owner { file }, if is_glimpse { Action::Glimpse(uid) } else { Action::Read(uid) })],
        );
        Ok(())
    }

    /// The stamp becomes the file's owner, by which a lookup recognises it.
    async fn create(&self, directory: usize, entry: usize, stamp: u32) -> Result<(), FsError> {
        let (object, name) = (Object::Directory(directory), name(directory, entry));
        let created = [(object, Action::Create { name: entry, stamp })];
        let call = self.invoke(&created);
        let request =
            self.fs.mknod(self.directories[directory], &name, 0o100_666, (0, 0), Caller { uid: stamp, ..ROOT });
        let Some(file) = unless(request.await, is_taken)? else {
            self.complete(call, &[(object, Action::Exists(entry))]);
            return Ok(());
        };
        self.complete(call, &created);
        self.write(Object::Content(stamp), file.ino, CONTENT_OFFSET, stamp).await?;
        if self.sim().chance(30) {
            self.sync([Object::Content(stamp)], self.fs.fsync(file.ino)).await?;
        }
        self.keep_open((file.ino, stamp));
        Ok(())
    }

    /// Runs a request that fails unless `entry` exists in the first object of `changes`.
    async fn remove(
        &self,
        changes: &[(Object, Action)],
        entry: usize,
        request: impl Future<Output = Result<(), FsError>>,
    ) -> Result<(), FsError> {
        let (call, missing) = (self.invoke(changes), [(changes[0].0, Action::Lookup { name: entry, stamp: 0 })]);
        let is_done = unless(request.await, is_missing)?.is_some();
        self.complete(call, if is_done { changes } else { &missing });
        Ok(())
    }

    async fn rename(&self, source: usize, from: usize) -> Result<(), FsError> {
        let (target, to) = (self.pick(DIRECTORIES.len()), (from + 1 + self.pick(NAMES - 1)) % NAMES);
        let changes = if source == target {
            vec![(Object::Directory(source), Action::Rename { from, to })]
        } else {
            vec![(Object::Directory(source), Action::Remove(from)), (Object::Directory(target), Action::MoveIn(to))]
        };
        let (old, new) = (name(source, from), name(target, to));
        let request =
            self.fs.rename(self.directories[source], &old, self.directories[target], &new, RenameMode::Replace, ROOT);
        self.remove(&changes, from, request).await
    }

    async fn look_up(&self, directory: usize, entry: usize) -> Result<Option<(InodeNo, u32)>, FsError> {
        let call = self.invoke(&[]);
        let found = unless(self.fs.lookup(self.directories[directory], &name(directory, entry)).await, is_missing)?;
        let stamp = found.map_or(0, |attr| attr.uid);
        self.complete(call, &[(Object::Directory(directory), Action::Lookup { name: entry, stamp })]);
        Ok(found.map(|attr| (attr.ino, stamp)))
    }

    async fn list(&self, directory: usize) -> Result<(), FsError> {
        let (call, mut names) = (self.invoke(&[]), [false; NAMES]);
        let mut note = |entry: &DirEntry| {
            (0..NAMES).for_each(|index| names[index] |= entry.name == name(directory, index));
            true
        };
        self.fs.readdir(self.directories[directory], 0, Atime::Update, &mut note).await?;
        self.complete(call, &[(Object::Directory(directory), Action::List(names))]);
        Ok(())
    }

    /// An open file keeps its data, even if another node has unlinked it.
    async fn read_and_keep(&self, (ino, stamp): (InodeNo, u32)) -> Result<(), FsError> {
        self.read(Object::Content(stamp), ino, CONTENT_OFFSET).await?;
        self.keep_open((ino, stamp));
        Ok(())
    }

    fn keep_open(&self, file: (InodeNo, u32)) {
        let mut open = self.open.lock();
        open.insert(0, file);
        let closed = self.pick(2 * OPEN_MAX);
        if closed < open.len() || open.len() > OPEN_MAX {
            self.fs.forget(open.remove(closed % OPEN_MAX).0, 1);
        }
    }

    /// Creates, moves or removes a directory. Only the final check of the volume verifies the result.
    async fn cycle_subdirectory(&self, directory: usize) -> Result<(), FsError> {
        let (parent, other) = (self.directories[directory], self.directories[1 - directory]);
        let result = match self.pick(3) {
            0 => self.fs.mkdir(parent, b"sub", 0o777, ROOT).await.map(|attr| self.fs.forget(attr.ino, 1)),
            1 => self.fs.rename(parent, b"sub", other, b"sub", RenameMode::Replace, ROOT).await,
            _ => self.fs.rmdir(parent, b"sub").await,
        };
        unless(result, |error| is_missing(error) || is_taken(error)).map(drop)
    }
}
