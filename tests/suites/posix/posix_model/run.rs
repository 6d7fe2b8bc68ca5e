//! Executes steps as system calls, with the credentials of each step's user. Paths are resolved component by component,
//! so that no symbolic link is followed.

use std::ffi::OsStr;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::path::Path as FilePath;

use lunfs_tests::volume::{Kind as Filesystem, is_foreign, kind};
use posix_model::acl::Acl;
use posix_model::errno::{EBADF, EINVAL, EISDIR, EOPNOTSUPP, Errno};
use posix_model::flags::Flags;
use posix_model::op::{
    Allocation, Answer, Kind, Op, Outcome, Path, Rename, SLOTS, Stat, Step, Target, USERS, User, XattrMode,
};
use posix_model::rng::bytes;
use rustix::fs::{
    AtFlags, FallocateFlags, FileType, Gid, IFlags, Mode, OFlags, RenameFlags, Timespec, Timestamps, UTIME_OMIT, Uid,
    XattrFlags,
};
use rustix::fs::{CWD, fstat, openat, statat};

/// Runs steps below one directory of a mount, and keeps their open files.
pub(crate) struct Runner {
    root: OwnedFd,
    /// The parent of `root`; `name` is the name of `root` in it. Through them, a user without search permission on
    /// `root` can still stat it.
    parent: OwnedFd,
    name: String,
    slots: [Option<OwnedFd>; SLOTS],
}

struct StepError(Errno);

impl From<rustix::io::Errno> for StepError {
    fn from(errno: rustix::io::Errno) -> Self {
        Self(Errno(errno.raw_os_error()))
    }
}

impl From<Errno> for StepError {
    fn from(errno: Errno) -> Self {
        Self(errno)
    }
}

type StepResult<T> = Result<T, StepError>;

/// Gives the calling thread the credentials of a user until it is dropped.
struct Impersonation;

impl Impersonation {
    fn new(user: &User) -> Self {
        let (root, groups) = (Uid::ROOT, user.groups.iter().map(|gid| Gid::from_raw(*gid)).collect::<Vec<_>>());
        rustix::thread::set_thread_groups(&groups).unwrap();
        rustix::thread::set_thread_res_gid(Gid::ROOT, Gid::from_raw(user.gid), Gid::ROOT).unwrap();
        // An effective UID other than 0 clears all effective capabilities. The saved UID lets `drop` restore them.
        rustix::thread::set_thread_res_uid(root, Uid::from_raw(user.uid), root).unwrap();
        rustix::process::umask(Mode::from_raw_mode(user.umask));
        Self
    }
}

impl Drop for Impersonation {
    fn drop(&mut self) {
        rustix::thread::set_thread_res_uid(Uid::ROOT, Uid::ROOT, Uid::ROOT).unwrap();
        rustix::thread::set_thread_res_gid(Gid::ROOT, Gid::ROOT, Gid::ROOT).unwrap();
        rustix::thread::set_thread_groups(&[]).unwrap();
        rustix::process::umask(Mode::from_raw_mode(0o022));
    }
}

const DIRECTORY: OFlags = OFlags::PATH.union(OFlags::DIRECTORY).union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);
const FILE: OFlags = OFlags::NOFOLLOW.union(OFlags::CLOEXEC).union(OFlags::NONBLOCK);

pub(crate) fn stat_of(stat: &rustix::fs::Stat) -> Stat {
    let kind = Kind::of_mode(stat.st_mode).unwrap();
    let device = matches!(kind, Kind::Char | Kind::Block);
    Stat {
        kind,
        mode: stat.st_mode & 0o7777,
        #[allow(clippy::useless_conversion)] // It has 32 bits on arm64.
        nlink: u32::try_from(stat.st_nlink).unwrap(),
        uid: stat.st_uid,
        gid: stat.st_gid,
        size: if matches!(kind, Kind::File | Kind::Symlink) { u64::try_from(stat.st_size).unwrap() } else { 0 },
        rdev: if device { (rustix::fs::major(stat.st_rdev), rustix::fs::minor(stat.st_rdev)) } else { (0, 0) },
        mtime: Some(stat.st_mtime),
    }
}

/// Whether the results are equal in all fields that the model tracks.
pub(crate) fn same(expected: &Outcome, found: &Outcome) -> bool {
    match (expected, found) {
        (Ok(Answer::Stat(expected)), Ok(Answer::Stat(found))) => same_stat(expected, found),
        _ => expected == found,
    }
}

pub(crate) fn same_stat(expected: &Stat, found: &Stat) -> bool {
    let mtime = if expected.mtime.is_some() { found.mtime } else { None };
    *expected == Stat { mtime, ..found.clone() }
}

fn allocation(how: Allocation) -> FallocateFlags {
    let keep = |keep_size| if keep_size { FallocateFlags::KEEP_SIZE } else { FallocateFlags::empty() };
    match how {
        Allocation::Blocks { keep_size } => keep(keep_size),
        Allocation::Zeroes { keep_size } => FallocateFlags::ZERO_RANGE | keep(keep_size),
        Allocation::Hole => FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE,
    }
}

/// One call in three uses `O_DIRECT`, which must not change its result.
fn direct(number: impl Into<u64>) -> OFlags {
    // Not on ext4, which requires sector alignment.
    if number.into().is_multiple_of(3) && kind() == Filesystem::Lunfs { OFlags::DIRECT } else { OFlags::empty() }
}

/// A name in an open directory.
struct EntryAt<'a> {
    dir: OwnedFd,
    name: &'a str,
}

impl EntryAt<'_> {
    fn stat(&self) -> StepResult<Stat> {
        Ok(stat_of(&statat(&self.dir, self.name, AtFlags::SYMLINK_NOFOLLOW)?))
    }

    /// A path for the calls that take no directory descriptor.
    fn path(&self) -> String {
        format!("/proc/self/fd/{}/{}", self.dir.as_raw_fd(), self.name)
    }

    /// Opens a regular file, and fails for any other type.
    fn open(&self, flags: OFlags) -> StepResult<OwnedFd> {
        match self.stat()?.kind {
            Kind::File => Ok(openat(&self.dir, self.name, flags | FILE, Mode::empty())?),
            Kind::Directory => Err(EISDIR.into()),
            _ => Err(EINVAL.into()),
        }
    }
}

impl Runner {
    /// A runner for the directory `root`.
    pub(crate) fn new(root: &FilePath) -> Self {
        let parent = openat(CWD, root.parent().unwrap(), DIRECTORY, Mode::empty()).unwrap();
        let name = root.file_name().unwrap().to_str().unwrap().to_owned();
        let root = openat(CWD, root, DIRECTORY, Mode::empty()).unwrap();
        Self { root, parent, name, slots: [const { None }; SLOTS] }
    }

    /// Runs `step` with the credentials of its user.
    pub(crate) fn run(&mut self, step: &Step) -> Outcome {
        let _user = Impersonation::new(step.user());
        self.step(step).map_err(|StepError(errno)| errno)
    }

    /// Reads the state of the file at `path`, as root.
    pub(crate) fn inspect(&mut self, path: &Path) -> Result<FileState, Errno> {
        let _user = Impersonation::new(&USERS[0]);
        self.read_state(path).map_err(|StepError(errno)| errno)
    }

    fn read_state(&self, path: &Path) -> StepResult<FileState> {
        let entry_at = self.resolve(path)?;
        let stat = entry_at.stat()?;
        let content = match stat.kind {
            Kind::File => read(entry_at.open(OFlags::RDONLY)?.as_fd(), 0, usize::MAX)?,
            Kind::Symlink => rustix::fs::readlinkat(&entry_at.dir, entry_at.name, Vec::new())?.into_bytes(),
            _ => Vec::new(),
        };
        let mut list = vec![0; 1 << 16];
        let len = rustix::fs::llistxattr(entry_at.path(), &mut list)?;
        let mut attributes = Vec::new();
        for name in list[..len].split(|byte| *byte == 0).filter(|name| !name.is_empty()) {
            let name = std::str::from_utf8(name).unwrap();
            let mut value = vec![0; 1 << 16];
            let len = rustix::fs::lgetxattr(entry_at.path(), name, &mut value)?;
            value.truncate(len);
            attributes.push((name.to_owned(), value));
        }
        attributes.sort_unstable();
        let flags = match stat.kind {
            Kind::File | Kind::Directory => {
                let file = openat(&entry_at.dir, entry_at.name, OFlags::RDONLY | FILE, Mode::empty())?;
                Flags(rustix::fs::ioctl_getflags(file)?.bits()).and(Flags::ALL)
            }
            _ => Flags::default(),
        };
        Ok(FileState { stat, content, attributes, flags })
    }

    fn resolve<'p>(&'p self, path: &'p Path) -> StepResult<EntryAt<'p>> {
        let Some((name, parents)) = path.0.split_last() else {
            return Ok(EntryAt { dir: self.parent.try_clone().unwrap(), name: &self.name });
        };
        let mut dir = self.root.try_clone().unwrap();
        for parent in parents {
            dir = openat(&dir, parent.as_str(), DIRECTORY, Mode::empty())?;
        }
        Ok(EntryAt { dir, name })
    }

    fn open(&self, target: &Target, flags: OFlags) -> StepResult<OwnedFd> {
        match target {
            Target::Named(path) => self.resolve(path)?.open(flags),
            Target::Open(slot) => Ok(self.slots[*slot].as_ref().ok_or(EBADF)?.try_clone().unwrap()),
        }
    }

    fn step(&mut self, step: &Step) -> StepResult<Answer> {
        match &step.op {
            Op::Create { path, kind, mode, rdev } => {
                let entry_at = self.resolve(path)?;
                let kind = FileType::from_raw_mode(kind.bits());
                let device = rustix::fs::makedev(rdev.0, rdev.1);
                rustix::fs::mknodat(&entry_at.dir, entry_at.name, kind, Mode::from_raw_mode(*mode), device)?;
            }
            Op::Mkdir { path, mode } => {
                let entry_at = self.resolve(path)?;
                rustix::fs::mkdirat(&entry_at.dir, entry_at.name, Mode::from_raw_mode(*mode))?;
            }
            Op::Symlink { path, text } => {
                let entry_at = self.resolve(path)?;
                rustix::fs::symlinkat(text.as_str(), &entry_at.dir, entry_at.name)?;
            }
            Op::Link { from, to } => {
                let (old, new) = (self.resolve(from)?, self.resolve(to)?);
                rustix::fs::linkat(&old.dir, old.name, &new.dir, new.name, AtFlags::empty())?;
            }
            Op::Unlink { path } => {
                let entry_at = self.resolve(path)?;
                rustix::fs::unlinkat(&entry_at.dir, entry_at.name, AtFlags::empty())?;
            }
            Op::Rmdir { path } => {
                let entry_at = self.resolve(path)?;
                rustix::fs::unlinkat(&entry_at.dir, entry_at.name, AtFlags::REMOVEDIR)?;
            }
            Op::Rename { from, to, mode } => {
                let (old, new) = (self.resolve(from)?, self.resolve(to)?);
                let flags = match mode {
                    Rename::Replace => RenameFlags::empty(),
                    Rename::NoReplace => RenameFlags::NOREPLACE,
                    Rename::Exchange => RenameFlags::EXCHANGE,
                };
                rustix::fs::renameat_with(&old.dir, old.name, &new.dir, new.name, flags)?;
            }
            Op::Write { target, at, len, tag, sync } => {
                let sync = if *sync { OFlags::SYNC } else { OFlags::empty() };
                let append = if at.is_none() { OFlags::APPEND } else { OFlags::empty() };
                let file = self.open(target, OFlags::WRONLY | sync | append | direct(*tag))?;
                let end = || fstat(&file).map(|stat| u64::try_from(stat.st_size).unwrap());
                let at = at.map_or_else(end, Ok)?;
                return Ok(Answer::Wrote(rustix::io::pwrite(&file, &bytes(*tag, *len), at)?));
            }
            Op::Read { target, at, len } => {
                let file = self.open(target, OFlags::RDONLY | direct(*at))?;
                return Ok(Answer::Bytes(read(file.as_fd(), *at, *len)?));
            }
            Op::Truncate { target, size } => rustix::fs::ftruncate(self.open(target, OFlags::WRONLY)?, *size)?,
            Op::Allocate { target, how, at, len } => {
                rustix::fs::fallocate(self.open(target, OFlags::WRONLY)?, allocation(*how), *at, *len)?;
            }
            Op::Copy { from, to, len } => {
                let (source, target) =
                    (self.open(&from.target, OFlags::RDONLY)?, self.open(&to.target, OFlags::WRONLY)?);
                let (mut at, mut to_at, len) = (from.at, to.at, usize::try_from(*len).unwrap());
                // The kernel copies only up to its cached size, and copy_file_range(2) does not refresh that.
                fstat(&source)?;
                let done = rustix::fs::copy_file_range(source, Some(&mut at), target, Some(&mut to_at), len)?;
                return Ok(Answer::Wrote(done));
            }
            Op::Chmod { path, mode } => {
                let entry_at = self.resolve(path)?;
                if entry_at.stat()?.kind == Kind::Symlink {
                    return Err(EOPNOTSUPP.into());
                }
                rustix::fs::chmodat(&entry_at.dir, entry_at.name, Mode::from_raw_mode(*mode), AtFlags::empty())?;
            }
            Op::Chown { path, uid, gid } => {
                let entry_at = self.resolve(path)?;
                let (uid, gid) = (uid.map(Uid::from_raw), gid.map(Gid::from_raw));
                rustix::fs::chownat(&entry_at.dir, entry_at.name, uid, gid, AtFlags::SYMLINK_NOFOLLOW)?;
            }
            Op::Utimes { path, mtime } => {
                let entry_at = self.resolve(path)?;
                let times = Timestamps {
                    last_access: Timespec { tv_sec: 0, tv_nsec: UTIME_OMIT },
                    last_modification: Timespec { tv_sec: *mtime, tv_nsec: 0 },
                };
                rustix::fs::utimensat(&entry_at.dir, entry_at.name, &times, AtFlags::SYMLINK_NOFOLLOW)?;
            }
            Op::SetXattr { path, name, len, tag, mode } => {
                let flags = match mode {
                    XattrMode::Any => XattrFlags::empty(),
                    XattrMode::Create => XattrFlags::CREATE,
                    XattrMode::Replace => XattrFlags::REPLACE,
                };
                let entry_at = self.resolve(path)?;
                rustix::fs::lsetxattr(entry_at.path(), format!("user.{name}"), &bytes(*tag, *len), flags)?;
            }
            Op::RemoveXattr { path, name } => {
                rustix::fs::lremovexattr(self.resolve(path)?.path(), format!("user.{name}"))?;
            }
            Op::SetAcl { path, default, acl } => self.set_acl(path, *default, acl.as_ref())?,
            Op::SetFlags { path, flags } => self.set_flags(path, *flags)?,
            Op::Stat { path } => return Ok(Answer::Stat(self.resolve(path)?.stat()?)),
            Op::Readlink { path } => {
                let entry_at = self.resolve(path)?;
                let text = rustix::fs::readlinkat(&entry_at.dir, entry_at.name, Vec::new())?;
                return Ok(Answer::Bytes(text.into_bytes()));
            }
            Op::List { path } => return Ok(Answer::Names(self.list(path)?)),
            Op::Open { path, slot } => self.slots[*slot] = Some(self.resolve(path)?.open(OFlags::RDWR)?),
            Op::Close { slot } => drop(self.slots[*slot].take().ok_or(EBADF)?),
            Op::Fsync { target: Target::Named(path) } => {
                let entry_at = self.resolve(path)?;
                if !matches!(entry_at.stat()?.kind, Kind::File | Kind::Directory) {
                    return Err(EINVAL.into());
                }
                rustix::fs::fsync(openat(&entry_at.dir, entry_at.name, OFlags::RDONLY | FILE, Mode::empty())?)?;
            }
            Op::Fsync { target } => rustix::fs::fsync(self.open(target, OFlags::RDONLY)?)?,
            Op::Sync => {
                let root = openat(&self.root, ".", OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty());
                // A user who may not read the directory cannot get a descriptor for syncfs(2).
                if let Ok(root) = root {
                    rustix::fs::syncfs(root)?;
                }
            }
        }
        Ok(Answer::Done)
    }

    fn set_flags(&self, path: &Path, flags: Flags) -> StepResult<()> {
        let entry_at = self.resolve(path)?;
        if !matches!(entry_at.stat()?.kind, Kind::File | Kind::Directory) {
            return Err(EOPNOTSUPP.into());
        }
        let file = openat(&entry_at.dir, entry_at.name, OFlags::RDONLY | FILE, Mode::empty())?;
        let others = rustix::fs::ioctl_getflags(&file)?.bits() & !Flags::ALL.0;
        Ok(rustix::fs::ioctl_setflags(&file, IFlags::from_bits_retain(others | flags.0))?)
    }

    /// Clears, as root, all flags that would prevent removing the tree.
    pub(crate) fn clear_protective_flags(&mut self) {
        let _user = Impersonation::new(&USERS[0]);
        let mut pending = vec![Path::default()];
        while let Some(path) = pending.pop() {
            let Ok(state) = self.read_state(&path) else { continue };
            if state.flags.has(Flags::RESTRICTING) {
                let _ = self.set_flags(&path, state.flags.without(Flags::RESTRICTING));
            }
            if state.stat.kind == Kind::Directory {
                let names = self.list(&path).unwrap_or_default();
                pending.extend(names.into_iter().map(|name| Path([path.0.clone(), vec![name]].concat())));
            }
        }
    }

    fn set_acl(&self, path: &Path, default: bool, acl: Option<&Acl>) -> StepResult<()> {
        let entry_at = self.resolve(path)?;
        let name = if default { "system.posix_acl_default" } else { "system.posix_acl_access" };
        match acl {
            Some(acl) => rustix::fs::lsetxattr(entry_at.path(), name, &acl.to_bytes(), XattrFlags::empty())?,
            None => match rustix::fs::lremovexattr(entry_at.path(), name) {
                // Some filesystems report that the ACL did not exist.
                Err(rustix::io::Errno::NODATA) => {}
                result => result?,
            },
        }
        Ok(())
    }

    fn list(&self, path: &Path) -> StepResult<Vec<String>> {
        let entry_at = self.resolve(path)?;
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | FILE;
        let dir = openat(&entry_at.dir, entry_at.name, flags, Mode::empty())?;
        let mut names = Vec::new();
        for entry in rustix::fs::Dir::new(dir)? {
            let name = entry?.file_name().to_str().unwrap().to_owned();
            if name != "." && name != ".." && !is_foreign(OsStr::new(&name)) {
                names.push(name);
            }
        }
        names.sort_unstable();
        Ok(names)
    }
}

/// The state of a file: attributes, content or symlink target, extended attributes and flags.
pub(crate) struct FileState {
    pub(crate) stat: Stat,
    pub(crate) content: Vec<u8>,
    pub(crate) attributes: Vec<(String, Vec<u8>)>,
    pub(crate) flags: Flags,
}

fn read(file: std::os::fd::BorrowedFd<'_>, at: u64, len: usize) -> StepResult<Vec<u8>> {
    let mut content = Vec::new();
    while content.len() < len {
        let mut piece = vec![0; (len - content.len()).min(1 << 16)];
        let got = rustix::io::pread(file, &mut piece, at + content.len() as u64)?;
        if got == 0 {
            break;
        }
        content.extend_from_slice(&piece[..got]);
    }
    Ok(content)
}
