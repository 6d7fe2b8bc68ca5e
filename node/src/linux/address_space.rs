//! Lets other nodes on this host wait for the asynchronous writes of a daemon that has exited.
//!
//! The kernel waits for Linux AIO when it destroys an address space, and then removes the mappings. That is usually
//! part of the exit, but a reader of `/proc/PID` can delay it. So each daemon locks one byte of a common file, through
//! an open file that only a mapping keeps alive. Its exit confirms a fence only once that byte is free.

#![allow(unsafe_code)] // mmap(2), madvise(2)

use std::fs::File;
use std::io;
use std::io::ErrorKind::{NotADirectory, NotFound, PermissionDenied};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use block::ofd::{self, LockType, Range};
use cluster::area::descriptor::HostProcess;
use rustix::mm::{Advice, MapFlags, ProtFlags, madvise, mmap};
use support::runtime_files::folders;

const POLL: Duration = Duration::from_millis(5);
const WARN_EVERY: Duration = Duration::from_secs(10);

fn paths() -> impl Iterator<Item = PathBuf> {
    folders().into_iter().map(|folder| folder.join("writers.lock"))
}

/// The byte of `daemon`. It must be the same in every release.
fn byte_of(daemon: &HostProcess) -> Range {
    let identity = [daemon.namespaces, daemon.pid.into(), daemon.start_time].map(u64::to_le_bytes);
    let hash = blake3::hash(identity.as_flattened());
    Range { start: hash.as_bytes().iter().take(7).fold(0, |start, byte| start << 8 | i64::from(*byte)), len: 1 }
}

/// Locks the byte of this process, and allows it asynchronous writes if that succeeds.
pub(super) fn register(own: &HostProcess) {
    if is_registered(own) || paths().any(|path| lock(&path, own).is_ok()) {
        block::aio::allow_writes();
    } else {
        tracing::debug!("cannot lock a file in /run/lunfs; small writes use threads, which is slower");
    }
}

fn lock(path: &Path, own: &HostProcess) -> io::Result<()> {
    path.parent().map(std::fs::create_dir_all).transpose()?;
    let file = File::options().read(true).write(true).create(true).truncate(false).mode(0o600).open(path)?;
    let len = rustix::param::page_size();
    // SAFETY: a new mapping, which is never accessed.
    unsafe {
        let mapping = mmap(std::ptr::null_mut(), len, ProtFlags::empty(), MapFlags::PRIVATE, &file, 0)?;
        madvise(mapping, len, Advice::LinuxDontFork)?;
    }
    ofd::try_lock(&file, LockType::Exclusive, byte_of(own))
}

/// Whether the byte of `daemon` is locked. A live daemon without the lock has another `/run`.
/// It treats the mere exit of this process as a fencing confirmation.
pub(super) fn is_registered(daemon: &HostProcess) -> bool {
    is_locked(daemon).unwrap_or(false)
}

fn is_locked(daemon: &HostProcess) -> io::Result<bool> {
    paths().try_fold(false, |found, path| match File::open(path) {
        Ok(file) => Ok(found | ofd::is_part_locked(&file, byte_of(daemon))?),
        // A daemon of another user does not see this one's byte either, and so makes no asynchronous writes.
        Err(error) if matches!(error.kind(), NotFound | NotADirectory | PermissionDenied) => Ok(found),
        Err(error) => Err(error),
    })
}

/// Returns when no write of `daemon` is in flight. The daemon must have exited.
pub(super) async fn wait_for_end(daemon: &HostProcess) {
    let mut warned = Instant::now();
    while let found @ (Ok(true) | Err(_)) = is_locked(daemon) {
        if warned.elapsed() >= WARN_EVERY {
            warned = Instant::now();
            tracing::warn!(
                pid = daemon.pid,
                error = found.err().map(tracing::field::display),
                "recovery waits for the disk writes of a daemon that has exited; check the storage path (dmesg)"
            );
        }
        tokio::time::sleep(POLL).await;
    }
}

#[cfg(test)]
mod tests {
    use std::process::{Command, Stdio};

    use crate::fence::same_host::host_of;
    use futures_util::FutureExt;

    use super::*;

    /// Set in the child, to the PID that it registers.
    const CHILD: &str = "LUNFS_TEST_ADDRESS_SPACE";

    fn daemon(pid: u32) -> HostProcess {
        HostProcess { start_time: 0, ..host_of(pid).unwrap() }
    }

    extern "C" fn read_to_end(_: *mut libc::c_void) -> libc::c_int {
        rustix::io::read(rustix::stdio::stdin(), &mut [0]).map_or(1, |_| 0)
    }

    #[tokio::test]
    async fn an_exit_is_no_fence_while_another_process_holds_the_address_space() {
        if let Ok(pid) = std::env::var(CHILD) {
            register(&daemon(pid.parse().unwrap()));
            let stack = vec![0_u128; 4096].leak().as_mut_ptr_range().end;
            // SAFETY: the new process has a stack of its own, and only makes one system call.
            assert!(unsafe { libc::clone(read_to_end, stack.cast(), libc::CLONE_VM, std::ptr::null_mut()) } > 0);
            return;
        }
        if !rustix::process::geteuid().is_root() {
            return println!("not run: needs root");
        }
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.arg("an_exit_is_no_fence").env(CHILD, std::process::id().to_string());
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap();
        let (holder, daemon) = (child.stdin.take(), daemon(std::process::id()));
        assert!(child.wait().unwrap().success());
        assert!(wait_for_end(&daemon).now_or_never().is_none());
        assert!(!is_registered(&HostProcess { start_time: 1, ..daemon }));
        drop(holder);
        tokio::time::timeout(Duration::from_secs(60), wait_for_end(&daemon)).await.unwrap();
    }
}
