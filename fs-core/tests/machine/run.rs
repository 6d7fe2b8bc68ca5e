//! Executes the steps of the model on a filesystem, including the kernel's part of each system call, such as path
//! resolution.

use std::sync::Arc;

use fs_core::error::FsError;
use fs_core::fs::Fs;
use fs_core::ops::copy;
use fs_core::types::addr::InodeNo;
use fs_core::types::attr::{
    Allocation, Attr, Caller, Capabilities, FileKind, InodeFlags, NewTime, OpenFlags, RenameMode, SetAttr, SetXattr,
    Setgid, Timestamp, WriteFlags, XattrMode,
};
use fs_core::volume::atime::Atime;
use posix_model::acl::Acl;
use posix_model::errno::{EBADF, EEXIST, EINVAL, EIO, EISDIR, ENOENT, ENOTDIR, EOPNOTSUPP, Errno};
use posix_model::flags::Flags;
use posix_model::op::{self, Answer, Kind, Op, Outcome, Path, SLOTS, Stat, Step, Target, User};
use posix_model::rng::bytes;

pub(crate) const ROOT: Caller = Caller { uid: 0, gid: 0, umask: 0 };
pub(crate) const ACCESS: &[u8] = b"system.posix_acl_access";
pub(crate) const DEFAULT: &[u8] = b"system.posix_acl_default";

/// An error that means that the filesystem itself has failed, so that the step has no result.
pub(crate) type Fatal = FsError;

/// Executes steps below one directory, and holds their open files.
pub(crate) struct Runner {
    fs: Arc<Fs>,
    root: InodeNo,
    slots: [Option<InodeNo>; SLOTS],
}

/// The inode references that a step has taken. Dropping it forgets them.
struct Lookups<'a> {
    fs: &'a Fs,
    inos: Vec<InodeNo>,
}

impl Drop for Lookups<'_> {
    fn drop(&mut self) {
        self.inos.iter().for_each(|ino| self.fs.forget(*ino, 1));
    }
}

/// An errno that the system call returns, or a failure of the filesystem itself.
enum StepError {
    Answer(Errno),
    Fatal(Fatal),
}

impl From<FsError> for StepError {
    fn from(error: FsError) -> Self {
        match Errno(error.errno()) {
            EIO => Self::Fatal(error),
            errno => Self::Answer(errno),
        }
    }
}

impl From<Errno> for StepError {
    fn from(errno: Errno) -> Self {
        Self::Answer(errno)
    }
}

pub(crate) fn kind_of(kind: FileKind) -> Kind {
    match kind {
        FileKind::Fifo => Kind::Fifo,
        FileKind::CharDevice => Kind::Char,
        FileKind::Directory => Kind::Directory,
        FileKind::BlockDevice => Kind::Block,
        FileKind::Regular => Kind::File,
        FileKind::Symlink => Kind::Symlink,
        FileKind::Socket => Kind::Socket,
    }
}

pub(crate) fn stat_of(attr: &Attr) -> Stat {
    let sized = matches!(attr.kind, FileKind::Regular | FileKind::Symlink);
    Stat {
        kind: kind_of(attr.kind),
        mode: attr.permissions,
        nlink: attr.nlink,
        uid: attr.uid,
        gid: attr.gid,
        size: if sized { attr.size_bytes } else { 0 },
        rdev: attr.rdev,
        mtime: Some(attr.mtime.sec),
    }
}

/// Whether two results are equal in the fields that the model knows.
pub(crate) fn outcomes_match(expected: &Outcome, found: &Outcome) -> bool {
    match (expected, found) {
        (Ok(Answer::Stat(expected)), Ok(Answer::Stat(found))) => same_stat(expected, found),
        _ => expected == found,
    }
}

pub(crate) fn same_stat(expected: &Stat, found: &Stat) -> bool {
    let mtime = if expected.mtime.is_some() { found.mtime } else { None };
    *expected == Stat { mtime, ..found.clone() }
}

/// Maps the inode flags of the model to those of the filesystem.
const FLAGS: [(Flags, InodeFlags); 6] = [
    (Flags::SYNC, InodeFlags::SYNC),
    (Flags::IMMUTABLE, InodeFlags::IMMUTABLE),
    (Flags::APPEND_ONLY, InodeFlags::APPEND_ONLY),
    (Flags::NO_ATIME, InodeFlags::NO_ATIME),
    (Flags::JOURNALED, InodeFlags::JOURNALED),
    (Flags::TOP_DIR, InodeFlags::TOP_DIR),
];

pub(crate) fn flags_of(found: InodeFlags) -> Flags {
    let found = FLAGS.iter().filter(|(_, inner)| found.contains(*inner));
    found.fold(Flags::default(), |flags, (flag, _)| Flags(flags.0 | flag.0))
}

fn inode_flags(wanted: Flags) -> InodeFlags {
    let wanted = FLAGS.iter().filter(|(flag, _)| wanted.has(*flag));
    wanted.fold(InodeFlags::default(), |flags, (_, inner)| flags.union(*inner))
}

const fn allocation(how: op::Allocation) -> Allocation {
    match how {
        op::Allocation::Blocks { keep_size } => Allocation::Allocate { keep_size },
        op::Allocation::Zeroes { keep_size } => Allocation::Zero { keep_size },
        op::Allocation::Hole => Allocation::Punch,
    }
}

/// The modes in which a step opens a regular file. The kernel refuses other file types.
const READ: OpenFlags = OpenFlags { write: false, truncate: false, append: false };
const WRITE: OpenFlags = OpenFlags { write: true, truncate: false, append: false };

fn caller(user: &User) -> Caller {
    Caller { uid: user.uid, gid: user.gid, umask: user.umask }
}

impl Runner {
    pub(crate) fn new(fs: Arc<Fs>, root: InodeNo) -> Self {
        Self { fs, root, slots: [None; SLOTS] }
    }

    pub(crate) fn fs(&self) -> &Fs {
        &self.fs
    }

    pub(crate) fn root(&self) -> InodeNo {
        self.root
    }

    /// Executes one step.
    pub(crate) async fn run(&mut self, step: &Step) -> Result<Outcome, Fatal> {
        let fs = Arc::clone(&self.fs);
        let mut lookups = Lookups { fs: &fs, inos: Vec::new() };
        let result = self.step(&mut lookups, step).await;
        fs.check_invariants();
        match result {
            Ok(answer) => Ok(Ok(answer)),
            Err(StepError::Answer(errno)) => Ok(Err(errno)),
            Err(StepError::Fatal(error)) => Err(error),
        }
    }

    async fn lookup(&self, lookups: &mut Lookups<'_>, dir: InodeNo, name: &str) -> Result<Attr, StepError> {
        let attr = self.fs.lookup(dir, name.as_bytes()).await?;
        lookups.inos.push(attr.ino);
        Ok(attr)
    }

    async fn resolve(&self, lookups: &mut Lookups<'_>, path: &Path) -> Result<Attr, StepError> {
        let mut at = self.fs.getattr(self.root).await?;
        for name in &path.0 {
            if at.kind != FileKind::Directory {
                return Err(ENOTDIR.into());
            }
            at = self.lookup(lookups, at.ino, name).await?;
        }
        Ok(at)
    }

    async fn resolve_parent<'p>(
        &self,
        lookups: &mut Lookups<'_>,
        path: &'p Path,
    ) -> Result<(InodeNo, &'p [u8]), StepError> {
        let (name, parents) = path.0.split_last().ok_or(EINVAL)?;
        let dir = self.resolve(lookups, &Path(parents.to_vec())).await?;
        if dir.kind != FileKind::Directory {
            return Err(ENOTDIR.into());
        }
        Ok((dir.ino, name.as_bytes()))
    }

    async fn open(
        &self,
        lookups: &mut Lookups<'_>,
        target: &Target,
        flags: OpenFlags,
        caller: Caller,
    ) -> Result<InodeNo, StepError> {
        let path = match target {
            Target::Named(path) => path,
            Target::Open(slot) => return Ok(self.slots[*slot].ok_or(EBADF)?),
        };
        let attr = self.resolve(lookups, path).await?;
        match attr.kind {
            FileKind::Regular => self.fs.open(attr.ino, flags, caller).await?,
            FileKind::Directory => return Err(EISDIR.into()),
            _ => return Err(EINVAL.into()),
        }
        Ok(attr.ino)
    }

    async fn step(&mut self, lookups: &mut Lookups<'_>, step: &Step) -> Result<Answer, StepError> {
        let fs = Arc::clone(&self.fs);
        let user = step.user();
        let caller = caller(user);
        match &step.op {
            Op::Create { path, kind, mode, rdev } => {
                let (dir, name) = self.resolve_parent(lookups, path).await?;
                lookups.inos.push(fs.mknod(dir, name, kind.bits() | mode, *rdev, caller).await?.ino);
            }
            Op::Mkdir { path, mode } => {
                let (dir, name) = self.resolve_parent(lookups, path).await?;
                lookups.inos.push(fs.mkdir(dir, name, *mode, caller).await?.ino);
            }
            Op::Symlink { path, text } => {
                let (dir, name) = self.resolve_parent(lookups, path).await?;
                lookups.inos.push(fs.symlink(dir, name, text.as_bytes(), caller).await?.ino);
            }
            Op::Link { from, to } => {
                let (old_dir, old_name) = self.resolve_parent(lookups, from).await?;
                let (dir, name) = self.resolve_parent(lookups, to).await?;
                let ino = self.lookup(lookups, old_dir, std::str::from_utf8(old_name).unwrap()).await?.ino;
                // The kernel looks the new name up first.
                match self.lookup(lookups, dir, std::str::from_utf8(name).unwrap()).await {
                    Err(StepError::Answer(ENOENT)) => {}
                    Err(other) => return Err(other),
                    Ok(_) => return Err(EEXIST.into()),
                }
                lookups.inos.push(fs.link(ino, dir, name, caller).await?.ino);
            }
            Op::Unlink { path } => {
                let (dir, name) = self.resolve_parent(lookups, path).await?;
                fs.unlink(dir, name).await?;
            }
            Op::Rmdir { path } => {
                let (dir, name) = self.resolve_parent(lookups, path).await?;
                fs.rmdir(dir, name).await?;
            }
            Op::Rename { from, to, mode } => {
                let (from_dir, from_name) = self.resolve_parent(lookups, from).await?;
                let (to_dir, to_name) = self.resolve_parent(lookups, to).await?;
                let mode = match mode {
                    op::Rename::Replace => RenameMode::Replace,
                    op::Rename::NoReplace => RenameMode::NoReplace,
                    op::Rename::Exchange => RenameMode::Exchange,
                };
                fs.rename(from_dir, from_name, to_dir, to_name, mode, caller).await?;
            }
            Op::Write { target, at, len, tag, sync } => {
                let ino = self.open(lookups, target, OpenFlags { append: at.is_none(), ..WRITE }, caller).await?;
                let flags = WriteFlags { append: at.is_none(), sync: *sync, ..WriteFlags::default() };
                let done = fs.write(ino, at.unwrap_or(0), bytes(*tag, *len), flags, caller).await?;
                return Ok(Answer::Wrote(done as usize));
            }
            Op::Read { target, at, len } => {
                let ino = self.open(lookups, target, READ, caller).await?;
                let data = fs.read(ino, *at, *len as u32).await?;
                return Ok(Answer::Bytes(data.to_vec()));
            }
            Op::Truncate { target, size } => {
                let ino = self.open(lookups, target, WRITE, caller).await?;
                let change = SetAttr { size_bytes: Some(*size), ..SetAttr::default() };
                fs.setattr(ino, &change, caller).await?;
            }
            Op::Allocate { target, how, at, len } => {
                let ino = self.open(lookups, target, WRITE, caller).await?;
                fs.fallocate(ino, *at, *len, allocation(*how), caller, &|| true).await?;
            }
            Op::Copy { from, to, len } => {
                let source = self.open(lookups, &from.target, READ, caller).await?;
                let target = self.open(lookups, &to.target, WRITE, caller).await?;
                let (source, target) = (
                    copy::FilePosition { ino: source, offset: from.at },
                    copy::FilePosition { ino: target, offset: to.at },
                );
                let done = fs.copy_range(source, target, *len, caller, &|| true).await?;
                return Ok(Answer::Wrote(done as usize));
            }
            Op::Chmod { path, mode } => {
                let attr = self.resolve(lookups, path).await?;
                if attr.kind == FileKind::Symlink {
                    return Err(EOPNOTSUPP.into());
                }
                let change = SetAttr { permissions: Some(*mode), ..SetAttr::default() };
                fs.setattr(attr.ino, &change, caller).await?;
            }
            Op::Chown { path, uid, gid } => {
                let ino = self.resolve(lookups, path).await?.ino;
                let change = SetAttr { uid: *uid, gid: *gid, ..SetAttr::default() };
                fs.setattr(ino, &change, caller).await?;
            }
            Op::Utimes { path, mtime } => {
                let ino = self.resolve(lookups, path).await?.ino;
                let time = NewTime::At(Timestamp { sec: *mtime, nsec: 0 });
                let change = SetAttr { mtime: Some(time), ..SetAttr::default() };
                fs.setattr(ino, &change, caller).await?;
            }
            Op::SetXattr { path, name, len, tag, mode } => {
                let ino = self.resolve(lookups, path).await?.ino;
                let mode = match mode {
                    op::XattrMode::Any => XattrMode::Any,
                    op::XattrMode::Create => XattrMode::Create,
                    op::XattrMode::Replace => XattrMode::Replace,
                };
                let how = SetXattr { mode, ..SetXattr::default() };
                fs.setxattr(ino, format!("user.{name}").as_bytes(), &bytes(*tag, *len), &how, caller).await?;
            }
            Op::RemoveXattr { path, name } => {
                let ino = self.resolve(lookups, path).await?.ino;
                fs.removexattr(ino, format!("user.{name}").as_bytes()).await?;
            }
            Op::SetAcl { path, default, acl } => {
                let ino = self.resolve(lookups, path).await?.ino;
                let name = if *default { DEFAULT } else { ACCESS };
                let how = SetXattr { setgid: Setgid::KeepIfMember(user.groups.to_vec()), ..SetXattr::default() };
                match acl.as_ref().map(Acl::to_bytes) {
                    Some(value) => fs.setxattr(ino, name, &value, &how, caller).await?,
                    None => fs.removexattr(ino, name).await?,
                }
            }
            Op::SetFlags { path, flags } => {
                let ino = self.resolve(lookups, path).await?.ino;
                let capabilities = if user.is_root() { Capabilities::ALL } else { Capabilities::default() };
                fs.set_flags(ino, inode_flags(*flags), inode_flags(Flags::ALL), caller, capabilities).await?;
            }
            Op::Stat { path } => return Ok(Answer::Stat(stat_of(&self.resolve(lookups, path).await?))),
            Op::Readlink { path } => {
                let ino = self.resolve(lookups, path).await?.ino;
                return Ok(Answer::Bytes(fs.readlink(ino).await?));
            }
            Op::List { path } => {
                let ino = self.resolve(lookups, path).await?.ino;
                let mut names = Vec::new();
                fs.readdir(ino, 0, Atime::Update, &mut |entry| {
                    names.push(String::from_utf8(entry.name.clone()).unwrap());
                    true
                })
                .await?;
                names.retain(|name| name != "." && name != "..");
                names.sort_unstable();
                return Ok(Answer::Names(names));
            }
            Op::Open { path, slot } => {
                let ino = self.open(lookups, &Target::Named(path.clone()), WRITE, caller).await?;
                self.close(*slot);
                // The slot keeps the reference of the lookup.
                lookups.inos.pop();
                self.slots[*slot] = Some(ino);
            }
            Op::Close { slot } => {
                if !self.close(*slot) {
                    return Err(EBADF.into());
                }
            }
            Op::Fsync { target: Target::Named(path) } => {
                let attr = self.resolve(lookups, path).await?;
                if !matches!(attr.kind, FileKind::Regular | FileKind::Directory) {
                    return Err(EINVAL.into());
                }
                fs.fsync(attr.ino).await?;
            }
            Op::Fsync { target: Target::Open(slot) } => fs.fsync(self.slots[*slot].ok_or(EBADF)?).await?,
            Op::Sync => fs.sync().await?,
        }
        Ok(Answer::Done)
    }

    fn close(&mut self, slot: usize) -> bool {
        let Some(ino) = self.slots[slot].take() else { return false };
        self.fs.forget(ino, 1);
        true
    }
}
