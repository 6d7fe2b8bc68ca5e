//! The locks by which the nodes of a host choose the one that registers with a disk. All calls block.
//!
//! Release 0.1.0 locks the disk's directory in sysfs, because other programs lock the device itself. Any user can lock
//! that directory too. A node therefore first locks a file that only root can open, and then yields the directory only
//! to a process that has the disk open.

use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, CWD, FileType, FlockOperation, StatxFlags, flock};
use support::proc;

use super::disk::BackingDisk;

/// Holds the files that only root can open.
pub(super) const RUN_DIRECTORY: &str = "/run/lunfs";
/// The inode number of the initial PID namespace, the only one that shows all processes.
const INITIAL_PID_NAMESPACE: u64 = 0xefff_fffc;

/// The sysfs directories to lock. Release 0.1.0 locks only that of the first path. That path may be gone when the next
/// node starts, so the multipath device is locked too.
fn directories(disk: &BackingDisk) -> impl Iterator<Item = &PathBuf> {
    disk.multipath.iter().chain(disk.paths.first())
}

/// Opens the file in `run` that stands for a sysfs directory. It is never removed, so all nodes lock the same inode.
fn private_file(run: &Path, directory: &Path, role: &str) -> io::Result<File> {
    DirBuilder::new().recursive(true).mode(0o755).create(run)?;
    let path = run.join(directory.file_name().unwrap_or_default()).with_extension(role);
    File::options().append(true).create(true).mode(0o600).open(path)
}

fn try_exclusive(file: &File) -> bool {
    flock(file, FlockOperation::NonBlockingLockExclusive).is_ok()
}

/// The lock of the one node on this host that registers with the disk.
#[derive(Debug)]
pub(super) struct RegistrationLock(Vec<File>);

impl RegistrationLock {
    /// `None`: another node of this host holds the lock.
    pub(super) fn lock(disk: &BackingDisk) -> io::Result<Option<Self>> {
        let sees_all = proc::namespace("self", "pid").is_ok_and(|it| it == INITIAL_PID_NAMESPACE);
        Self::lock_in(Path::new(RUN_DIRECTORY), disk, |directory| {
            !sees_all
                || is_open_in_daemon(Path::new(proc::ROOT), directory, |fd| is_open_disk(fd, disk)).unwrap_or(true)
        })
    }

    fn lock_in(run: &Path, disk: &BackingDisk, may_be_daemon: impl Fn(&Path) -> bool) -> io::Result<Option<Self>> {
        let mut files = Vec::new();
        for directory in directories(disk) {
            let private = private_file(run, directory, "registration").ok();
            if private.as_ref().is_some_and(|file| !try_exclusive(file)) {
                return Ok(None);
            }
            let public = File::open(directory)?;
            if !try_exclusive(&public) {
                if private.is_none() || may_be_daemon(directory) {
                    return Ok(None);
                }
                tracing::warn!(directory = %directory.display(), "ignoring another program's lock on the disk's directory");
            }
            files.extend(private.into_iter().chain([public]));
        }
        Ok(Some(Self(files)))
    }

    /// Locks the directories that another program has released since, to keep nodes of release 0.1.0 out.
    pub(super) fn complete(&self) {
        for file in &self.0 {
            _ = try_exclusive(file);
        }
    }
}

/// Whether another process has open both `directory` and a descriptor for which `is_disk` holds. /proc/locks cannot
/// tell: it names the process that took a lock, which may have passed it on and exited.
fn is_open_in_daemon(proc: &Path, directory: &Path, is_disk: impl Fn(&Path) -> bool) -> io::Result<bool> {
    let is_peer = |process: &PathBuf| {
        let pid = process.file_name().and_then(|name| name.to_str()?.parse::<u32>().ok());
        // init is no daemon, and may have more capabilities than this process, which hides its descriptors.
        pid.is_some_and(|pid| pid != 1 && pid != std::process::id())
    };
    for process in entries(proc)?.into_iter().filter(is_peer) {
        let fds = descriptors(&process)?;
        for fd in &fds {
            if unless_gone(fs::read_link(fd))?.is_some_and(|target| target == directory) {
                if fds.iter().any(|fd| is_disk(fd)) {
                    return Ok(true);
                }
                break;
            }
        }
    }
    Ok(false)
}

/// The descriptors of the first thread of `process` that has any. A killed daemon keeps them only in the threads that
/// are stuck in a write.
fn descriptors(process: &Path) -> io::Result<Vec<PathBuf>> {
    let mut lists = entries(&process.join("task"))?.into_iter().map(|thread| entries(&thread.join("fd")));
    lists.find(|list| !list.as_ref().is_ok_and(Vec::is_empty)).unwrap_or(Ok(Vec::new()))
}

fn entries(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let listed = fs::read_dir(directory).and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect());
    Ok(unless_gone(listed)?.unwrap_or_default())
}

fn unless_gone<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound || error.raw_os_error() == Some(libc::ESRCH) => Ok(None),
        other => other.map(Some),
    }
}

/// Whether a descriptor in /proc gives access to a block device on `disk`.
fn is_open_disk(fd: &Path, disk: &BackingDisk) -> bool {
    // The link of an `O_PATH` descriptor, which needs no permission, has no mode. A FUSE server might never reply.
    fs::symlink_metadata(fd).is_ok_and(|link| link.mode() & 0o600 != 0)
        && rustix::fs::statx(CWD, fd, AtFlags::STATX_DONT_SYNC, StatxFlags::TYPE)
            .is_ok_and(|stat| FileType::from_raw_mode(stat.stx_mode.into()) == FileType::BlockDevice)
        && BackingDisk::below(fd).is_ok_and(|other| other.paths.iter().any(|path| disk.paths.contains(path)))
}

/// A shared lock that each node of this host holds while it uses the disk. It tells a leaving node whether it is the
/// last.
#[derive(Debug)]
pub(super) struct UsageLock(Vec<File>);

impl UsageLock {
    pub(super) fn join(run: &Path, disk: &BackingDisk) -> io::Result<Self> {
        let mut files = Vec::new();
        for directory in directories(disk) {
            files.extend(private_file(run, directory, "users"));
            files.push(File::open(directory.join("queue"))?);
        }
        // One lock is enough, because another program may have locked the directory.
        let locked = files.iter().filter(|file| flock(file, FlockOperation::NonBlockingLockShared).is_ok()).count();
        if locked == 0 { Err(ErrorKind::WouldBlock.into()) } else { Ok(Self(files)) }
    }

    pub(super) fn is_last(&self) -> bool {
        self.0.iter().all(try_exclusive)
    }
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsRawFd;
    use std::os::unix::fs::symlink;

    use super::super::disk::DiskProtocol;
    use super::*;

    /// A disk whose sysfs directory is below `root`.
    fn disk_in(root: &Path) -> BackingDisk {
        fs::create_dir_all(root.join("sda/queue")).unwrap();
        BackingDisk { kind: DiskProtocol::Scsi, paths: vec![root.join("sda")], multipath: None, other_use: None }
    }

    fn locked(path: &Path) -> Option<File> {
        Some(File::open(path).unwrap()).filter(try_exclusive)
    }

    /// Also ends the lock for a child that another test has just forked.
    fn unlock(file: &File) {
        flock(file, FlockOperation::Unlock).unwrap();
    }

    #[test]
    fn user_lock_on_the_directory_does_not_prevent_registration() {
        let root = tempfile::tempdir().unwrap();
        let (disk, run) = (disk_in(root.path()), root.path().join("run"));
        let lock = || RegistrationLock::lock_in(&run, &disk, |_| false).unwrap();
        let user = locked(&disk.paths[0]).unwrap();
        let owner = lock().expect("no node holds the lock");
        assert!(lock().is_none(), "only one node registers");
        assert_eq!(fs::metadata(run.join("sda.registration")).unwrap().mode() & 0o077, 0);
        unlock(&user);
        assert!(lock().is_none());
        owner.complete();
        assert!(locked(&disk.paths[0]).is_none(), "release 0.1.0 is kept out");
    }

    #[test]
    fn the_lock_of_an_older_daemon_prevents_registration() {
        let root = tempfile::tempdir().unwrap();
        let disk = disk_in(root.path());
        let older = locked(&disk.paths[0]).unwrap();
        assert!(RegistrationLock::lock_in(&root.path().join("run"), &disk, |_| true).unwrap().is_none());
        // Without the private file, nothing else would exclude a second node.
        let unusable = Path::new("/dev/null/run");
        assert!(RegistrationLock::lock_in(unusable, &disk, |_| false).unwrap().is_none());
        unlock(&older);
        let _owner = RegistrationLock::lock_in(unusable, &disk, |_| true).unwrap().unwrap();
        assert!(locked(&disk.paths[0]).is_none());
    }

    #[test]
    fn a_daemon_has_both_the_directory_and_the_disk_open() {
        let proc = tempfile::tempdir().unwrap();
        let open = |pid: u32, thread: u32, fd: u32, target: &str| {
            let fds = proc.path().join(format!("{pid}/task/{thread}/fd"));
            fs::create_dir_all(&fds).unwrap();
            symlink(target, fds.join(fd.to_string())).unwrap();
        };
        let is_disk = |fd: &Path| fs::read_link(fd).unwrap() == Path::new("/dev/sda");
        let has_daemon = || is_open_in_daemon(proc.path(), Path::new("/sys/sda"), is_disk).unwrap();
        let own = std::process::id();
        open(own, own, 3, "/sys/sda");
        open(own, own, 4, "/dev/sda");
        open(own + 1, 1, 3, "/sys/sda");
        open(own + 2, 2, 3, "/dev/sda");
        // Its main thread has exited.
        fs::create_dir_all(proc.path().join(format!("{}/task/1/fd", own + 2))).unwrap();
        // Only init may be unreadable.
        let unreadable = |pid: u32| fs::write(proc.path().join(pid.to_string()), "").unwrap();
        unreadable(1);
        assert!(!has_daemon());
        unreadable(own + 3);
        assert!(is_open_in_daemon(proc.path(), Path::new("/sys/sda"), is_disk).is_err());
        fs::remove_file(proc.path().join((own + 3).to_string())).unwrap();
        open(own + 2, 2, 4, "/sys/sda");
        assert!(has_daemon());

        let disk = disk_in(proc.path());
        let file = File::open(&disk.paths[0]).unwrap();
        assert!(!is_open_disk(Path::new(&format!("/proc/self/fd/{}", file.as_raw_fd())), &disk));
    }

    #[test]
    fn node_that_joined_while_a_user_held_the_lock_still_counts() {
        let root = tempfile::tempdir().unwrap();
        let (disk, run) = (disk_in(root.path()), root.path().join("run"));
        let user = locked(&disk.paths[0].join("queue")).unwrap();
        let _first = UsageLock::join(&run, &disk);
        unlock(&user);
        assert!(!UsageLock::join(&run, &disk).unwrap().is_last());
    }
}
