//! Copies a tree that pods may be changing, and verifies that the copy is a consistent point-in-time image.
//!
//! A second pass reads the tree again. If both passes have found the same names, inodes, change times and data, nothing
//! changed between them. The data is compared because a store to a mapping changes no timestamp until its writeback.

use std::ffi::CStr;
use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileExt;

use rustix::fs::{AtFlags, CWD, FileType, Gid, Mode, OFlags, SeekFrom, Stat, Timespec, Timestamps, Uid, XattrFlags};
use rustix::io::Errno;

use super::labels;
use super::pool::ignore;
use super::tree::Inode;

const BUFFER_BYTES: usize = 1 << 20;
/// The free space is checked each time that this much has been written.
const STEP_BYTES: u64 = 16 << 20;
const INODE_BYTES: u64 = 4096;
const RESERVE_MAX_BYTES: u64 = 1 << 30;
/// The kernel's limit for a list of extended attributes, and for a value.
const XATTR_MAX_BYTES: usize = 64 << 10;

pub(super) fn changed() -> io::Error {
    let message = "it changed during the copy; stop its writers, or take a backup with the application's own tools";
    io::Error::new(io::ErrorKind::ResourceBusy, message)
}

/// Fails unless `bytes` fit into the pool with a reserve of a twentieth of its size, up to [`RESERVE_MAX_BYTES`]. A
/// full pool would fail the writes of all pods.
pub(super) fn ensure_space(directory: &OwnedFd, bytes: u64) -> io::Result<()> {
    let space = rustix::fs::fstatvfs(directory)?;
    let [size, free] = [space.f_blocks, space.f_bavail].map(|blocks| blocks.saturating_mul(space.f_frsize));
    if free < bytes.saturating_add(RESERVE_MAX_BYTES.min(size / 20)) {
        return Err(io::Error::new(io::ErrorKind::StorageFull, "the pool has too little free space; grow it"));
    }
    Ok(())
}

/// Fills the empty directory `target`, and returns a digest of the source as it was read. `links` is a scratch
/// directory that records the files with several hard links, however many there are.
pub(super) fn copy(source: &OwnedFd, target: &OwnedFd, links: &OwnedFd) -> io::Result<blake3::Hash> {
    for acl in ["system.posix_acl_default", "system.posix_acl_access"] {
        ignore(Errno::OPNOTSUPP, ignore(Errno::NODATA, rustix::fs::fremovexattr(target, acl)))?;
    }
    Pass::run(source, Some(Target { inode: &Inode::at(target, c".")?, links }))
}

/// The digest that [`copy`] would return now.
pub(super) fn digest(source: &OwnedFd) -> io::Result<blake3::Hash> {
    Pass::run(source, None)
}

#[derive(Clone, Copy)]
struct Target<'a> {
    inode: &'a Inode,
    links: &'a OwnedFd,
}

struct Pass {
    digest: blake3::Hasher,
    buffer: Vec<u8>,
    unchecked_bytes: u64,
}

fn version(stat: &Stat) -> String {
    format!("{} {} {} {}.{}/", stat.st_ino, stat.st_size, stat.st_nlink, stat.st_ctime, stat.st_ctime_nsec)
}

impl Pass {
    fn run(source: &OwnedFd, target: Option<Target<'_>>) -> io::Result<blake3::Hash> {
        let mut pass = Self { digest: blake3::Hasher::new(), buffer: vec![0; BUFFER_BYTES], unchecked_bytes: 0 };
        pass.visit(&Inode::at(source, c".")?, target)?;
        Ok(pass.digest.finalize())
    }

    fn charge(&mut self, target: &Inode, bytes: u64) -> io::Result<()> {
        self.unchecked_bytes += bytes;
        if self.unchecked_bytes < STEP_BYTES {
            return Ok(());
        }
        ensure_space(&target.fd, std::mem::take(&mut self.unchecked_bytes))
    }

    fn visit(&mut self, source: &Inode, target: Option<Target<'_>>) -> io::Result<()> {
        match source.kind() {
            FileType::RegularFile => self.read(source, target.map(|it| it.inode))?,
            FileType::Directory => source.for_each_child(|name, child| {
                self.digest.update(name.to_bytes_with_nul());
                let Some(parent) = target else { return self.visit(child, None) };
                self.charge(parent.inode, INODE_BYTES)?;
                let created = create(child, parent, name)?;
                self.visit(child, created.as_ref().map(|inode| Target { inode, ..parent }))
            })?,
            _ => {}
        }
        // The attributes come after the entries, which would inherit a default ACL and change the times.
        target.map_or(Ok(()), |target| self.copy_attributes(source, target.inode))?;
        self.digest.update(version(&source.stat).as_bytes());
        ensure_unchanged(source)
    }

    fn read(&mut self, source: &Inode, target: Option<&Inode>) -> io::Result<()> {
        let from = File::from(source.open(OFlags::RDONLY)?);
        let size = source.stat.st_size.unsigned_abs();
        let to = target.map(|it| it.open(OFlags::WRONLY).map(File::from)).transpose()?;
        let mut offset = 0;
        while offset < size {
            let data = rustix::fs::seek(&from, SeekFrom::Data(offset));
            let extent = match data.and_then(|start| Ok(start..rustix::fs::seek(&from, SeekFrom::Hole(start))?)) {
                Err(Errno::NXIO) => break,
                extent => extent?,
            };
            for start in extent.clone().step_by(BUFFER_BYTES) {
                let len = usize::try_from(extent.end - start).map_or(BUFFER_BYTES, |len| len.min(BUFFER_BYTES));
                let read = from.read_exact_at(&mut self.buffer[..len], start);
                let data = &self.buffer[..len];
                ensure_unchanged(source).and(read)?;
                self.digest.update(&start.to_le_bytes()).update(data);
                to.iter().try_for_each(|to| to.write_all_at(data, start))?;
                target.map_or(Ok(()), |target| self.charge(target, len as u64))?;
            }
            offset = extent.end.max(offset + 1);
        }
        to.filter(|_| offset < size).map_or(Ok(()), |to| to.set_len(size))
    }

    fn copy_attributes(&mut self, source: &Inode, target: &Inode) -> io::Result<()> {
        let stat = &source.stat;
        let from = source.path();
        let to = target.path();
        // chown(2) comes first, because it clears the setuid bit and capabilities.
        rustix::fs::chown(&to, Some(Uid::from_raw(stat.st_uid)), Some(Gid::from_raw(stat.st_gid)))?;
        let (names, value) = self.buffer[..2 * XATTR_MAX_BYTES].split_at_mut(XATTR_MAX_BYTES);
        let len = rustix::fs::listxattr(&from, &mut *names)?;
        let is_copied = |name: &&[u8]| !name.is_empty() && !name.starts_with(labels::PREFIX.as_bytes());
        for name in names[..len].split(|byte| *byte == 0).filter(is_copied) {
            let len = rustix::fs::getxattr(&from, name, &mut *value)?;
            match rustix::fs::setxattr(&to, name, &value[..len], XattrFlags::empty()) {
                // The SELinux label is that of the whole mount.
                Err(Errno::OPNOTSUPP) if name == b"security.selinux" => {}
                result => result?,
            }
        }
        if source.kind() != FileType::Symlink {
            rustix::fs::chmod(&to, source.mode())?;
        }
        let [last_access, last_modification] =
            [(stat.st_atime, stat.st_atime_nsec), (stat.st_mtime, stat.st_mtime_nsec)]
                .map(|(tv_sec, nanoseconds)| Timespec { tv_sec, tv_nsec: nanoseconds.try_into().unwrap_or(0) });
        Ok(rustix::fs::utimensat(CWD, &to, &Timestamps { last_access, last_modification }, AtFlags::empty())?)
    }
}

fn ensure_unchanged(inode: &Inode) -> io::Result<()> {
    if version(&rustix::fs::fstat(&inode.fd)?) == version(&inode.stat) { Ok(()) } else { Err(changed()) }
}

/// Creates an empty inode like `source`. `None`: `source` was copied already, and `name` is a hard link to that copy.
fn create(source: &Inode, parent: Target<'_>, name: &CStr) -> io::Result<Option<Inode>> {
    let directory = &parent.inode.fd;
    let number = source.stat.st_ino.to_string();
    let is_linked = source.stat.st_nlink > 1 && source.kind() != FileType::Directory;
    // readdir can return a name twice if it is replaced meanwhile.
    let explain = |error| if error == Errno::EXIST { changed() } else { io::Error::from(error) };
    match is_linked.then(|| rustix::fs::linkat(parent.links, &number, directory, name, AtFlags::empty())) {
        None | Some(Err(Errno::NOENT)) => {}
        Some(result) => return result.map(|()| None).map_err(explain),
    }
    match source.kind() {
        FileType::Directory => rustix::fs::mkdirat(directory, name, Mode::RWXU),
        FileType::Symlink => rustix::fs::symlinkat(rustix::fs::readlinkat(&source.fd, "", [])?, directory, name),
        kind => rustix::fs::mknodat(directory, name, kind, Mode::RWXU, source.stat.st_rdev),
    }
    .map_err(explain)?;
    if is_linked {
        rustix::fs::linkat(directory, name, parent.links, &number, AtFlags::empty())?;
    }
    Ok(Some(Inode::at(directory, name)?))
}
