//! How the daemon's memory is kept.
//!
//! When memory is short the kernel writes back pages, also such that only this daemon can write. If it had to wait for memory then, or for its own
//! program to be read from the disk, or were killed to make room, the machine would wait for ever.

// The policy of the C library's allocator is only set through its own interface.
#![allow(unsafe_code)]

use rustix::mm::{MapFlags, MlockAllFlags, ProtFlags, mmap_anonymous, munmap};
use rustix::process::{Resource, getrlimit};

/// Buffers up to this size stay with the process when they are freed, in bytes: more than one request carries.
#[cfg(target_env = "gnu")]
const KEPT_BYTES: libc::c_int = 4 << 20;
/// How much free memory stays with the process, in bytes. Its other heaps may keep up to 64 MiB each, as locked memory is not given back.
#[cfg(target_env = "gnu")]
const FREE_KEPT_BYTES: libc::c_int = 16 << 20;

/// So many heaps serve all threads: each keeps what it once needed, so their number bounds what an hour of work leaves behind.
#[cfg(target_env = "gnu")]
const HEAPS_MAX: libc::c_int = 4;

/// Marks a process that others need to write what frees memory: its own requests do not wait for that (prctl(2)).
const PR_SET_IO_FLUSHER: libc::c_int = 57;

/// Keeps what the daemon uses in memory, and the daemon alive, when there is too little. To be called before threads are started. Where it is
/// not allowed, as in a container, everything works as long as there is enough.
pub(super) fn stay() {
    stay_with(MlockAllFlags::CURRENT);
}

/// The same for a child of the daemon. The daemon keeps the executable in memory, so the child need not map all of it
/// before it can start.
pub(super) fn stay_beside_daemon() {
    stay_with(MlockAllFlags::CURRENT | MlockAllFlags::ONFAULT);
}

fn stay_with(current: MlockAllFlags) {
    if let Err(error) = lock(current) {
        tracing::debug!(%error, "cannot lock memory; the daemon may be paged out");
    }
    if let Err(error) = std::fs::write("/proc/self/oom_score_adj", "-1000") {
        tracing::debug!(%error, "cannot set oom_score_adj; the OOM killer may choose the daemon");
    }
    // SAFETY: sets a flag of this thread, which those that it starts inherit.
    if unsafe { libc::prctl(PR_SET_IO_FLUSHER, 1, 0, 0, 0) } != 0 {
        tracing::debug!("cannot set PR_SET_IO_FLUSHER; the daemon may block in memory reclaim");
    }
}

fn lock(current: MlockAllFlags) -> rustix::io::Result<()> {
    // The program itself, wherever it has not been yet.
    rustix::mm::mlockall(current)?;
    // Of what is to come only what is touched: stacks and heaps reserve far more than they use.
    let locked = rustix::mm::mlockall(MlockAllFlags::FUTURE | MlockAllFlags::ONFAULT).and_then(|()| go_beyond_limit());
    // Else there would be no memory at all when the limit is reached.
    locked.inspect_err(|_| _ = rustix::mm::munlockall())
}

/// Whether memory can be had beyond RLIMIT_MEMLOCK: it does not count for who has CAP_IPC_LOCK.
fn go_beyond_limit() -> rustix::io::Result<()> {
    let Some(limit) = getrlimit(Resource::Memlock).current else { return Ok(()) };
    let len = usize::try_from(limit).unwrap_or(usize::MAX / 2).saturating_add(rustix::param::page_size());
    // SAFETY: a new mapping, which nobody uses, and which goes at once.
    unsafe {
        let mapped = mmap_anonymous(std::ptr::null_mut(), len, ProtFlags::empty(), MapFlags::PRIVATE)?;
        munmap(mapped, len)
    }
}

/// Keeps the memory of large requests for the next ones. By default glibc maps each buffer of 1 MiB anew, and the kernel fills
/// it page by page: measured, reads took four times as much of a CPU.
pub(super) fn keep_large_buffers() {
    #[cfg(target_env = "gnu")]
    for (option, value) in [
        (libc::M_MMAP_THRESHOLD, KEPT_BYTES),
        (libc::M_TRIM_THRESHOLD, FREE_KEPT_BYTES),
        (libc::M_ARENA_MAX, HEAPS_MAX),
    ] {
        // SAFETY: sets one number of the allocator, which it checks itself.
        if unsafe { libc::mallopt(option, value) } == 0 {
            tracing::debug!(option, "mallopt rejected an option");
        }
    }
}
