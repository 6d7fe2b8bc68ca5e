//! Protects the daemon from memory reclaim, and tunes its allocator.
//!
//! Under memory pressure the kernel writes back dirty pages, including those that only this daemon can write. The host
//! would deadlock if the daemon then had to wait for memory or for its executable to be paged in, or if the OOM killer
//! chose it.

// The C library's allocator can be configured only through its own interface.
#![allow(unsafe_code)]

use rustix::mm::{MapFlags, MlockAllFlags, ProtFlags, mmap_anonymous, munmap};
use rustix::process::{Resource, getrlimit};
use support::proc;

/// Freed buffers up to this size stay in the process. It exceeds the size of a FUSE request.
#[cfg(target_env = "gnu")]
const KEPT_BYTES: libc::c_int = 4 << 20;
/// How much free memory stays in the main heap. Only [`trim`] returns the free memory of the other heaps.
#[cfg(target_env = "gnu")]
const FREE_KEPT_BYTES: libc::c_int = 16 << 20;

/// The number of heaps (malloc arenas) for all threads. Each keeps its peak size, so their number bounds the growth of
/// a long-running daemon.
#[cfg(target_env = "gnu")]
const HEAPS_MAX: libc::c_int = 4;

/// The prctl(2) option for a process on which writeback depends: its allocations do not wait for writeback.
const PR_SET_IO_FLUSHER: libc::c_int = 57;

/// Locks the daemon's memory, exempts it from the OOM killer and marks it as an I/O flusher. Must be called before
/// threads are started. Where that is not permitted, as in a container, the daemon works as long as memory suffices.
pub(super) fn protect() {
    protect_with(MlockAllFlags::CURRENT);
}

/// As [`protect`], for a child of the daemon. The daemon keeps the executable in memory, so the child need not fault in
/// all of it before it can start.
pub(super) fn protect_child() {
    protect_with(MlockAllFlags::CURRENT | MlockAllFlags::ONFAULT);
}

fn protect_with(current: MlockAllFlags) {
    if let Err(error) = lock(current) {
        tracing::debug!(%error, "cannot lock memory; the daemon may be paged out");
    }
    if let Err(error) = std::fs::write(proc::path("self", "oom_score_adj"), "-1000") {
        tracing::debug!(%error, "cannot set oom_score_adj; the OOM killer may choose the daemon");
    }
    // SAFETY: only sets a flag of this thread, which new threads inherit.
    if unsafe { libc::prctl(PR_SET_IO_FLUSHER, 1, 0, 0, 0) } != 0 {
        tracing::debug!("cannot set PR_SET_IO_FLUSHER; the daemon may block in memory reclaim");
    }
}

fn lock(current: MlockAllFlags) -> rustix::io::Result<()> {
    // Locks the current mappings, including the parts of the executable that have not run yet.
    rustix::mm::mlockall(current)?;
    // Locks future pages only when they are touched, because stacks and heaps reserve far more than they use.
    let locked =
        rustix::mm::mlockall(MlockAllFlags::FUTURE | MlockAllFlags::ONFAULT).and_then(|()| check_can_exceed_memlock());
    // Otherwise every allocation would fail once `RLIMIT_MEMLOCK` is reached.
    locked.inspect_err(|_| _ = rustix::mm::munlockall())
}

/// Checks that the process can lock more than `RLIMIT_MEMLOCK`, as it can with `CAP_IPC_LOCK`.
fn check_can_exceed_memlock() -> rustix::io::Result<()> {
    let Some(limit) = getrlimit(Resource::Memlock).current else { return Ok(()) };
    let len = usize::try_from(limit).unwrap_or(usize::MAX / 2).saturating_add(rustix::param::page_size());
    // SAFETY: the mapping is new, is never accessed, and is unmapped at once.
    unsafe {
        let mapped = mmap_anonymous(std::ptr::null_mut(), len, ProtFlags::empty(), MapFlags::PRIVATE)?;
        munmap(mapped, len)
    }
}

/// Makes the allocator reuse the buffers of large requests. By default glibc maps each 1 MiB buffer separately, and the
/// kernel faults it in page by page: in a measurement, reads took four times as much CPU time.
pub(super) fn keep_large_buffers() {
    #[cfg(target_env = "gnu")]
    for (option, value) in [
        (libc::M_MMAP_THRESHOLD, KEPT_BYTES),
        (libc::M_TRIM_THRESHOLD, FREE_KEPT_BYTES),
        (libc::M_ARENA_MAX, HEAPS_MAX),
    ] {
        // SAFETY: sets one parameter of the allocator, which validates it.
        if unsafe { libc::mallopt(option, value) } == 0 {
            tracing::debug!(option, "mallopt rejected an option");
        }
    }
}

/// Returns the free pages of the heaps to the system. Blocks. The kernel discards no locked page, so anonymous memory
/// is unlocked for that moment. The executable stays locked.
pub(super) fn trim() {
    let anonymous = |line: &str| {
        let (start, end) = line.split_once(" rw-p 00000000 00:00 0")?.0.split_once('-')?;
        Some(usize::from_str_radix(start, 16).ok()?..usize::from_str_radix(end, 16).ok()?)
    };
    for range in proc::text("self", "maps").unwrap_or_default().lines().filter_map(anonymous) {
        // SAFETY: changes no content, and fails if the range is no longer mapped.
        unsafe { libc::munlock(std::ptr::without_provenance(range.start), range.len()) };
    }
    // SAFETY: releases only memory that the allocator holds as free.
    #[cfg(target_env = "gnu")]
    unsafe {
        libc::malloc_trim(0)
    };
    if let Err(error) = lock(MlockAllFlags::CURRENT | MlockAllFlags::ONFAULT) {
        tracing::debug!(%error, "cannot lock memory again; the daemon may be paged out");
    }
}

/// The resident set of this process; 0 without `/proc`.
pub(super) fn resident_bytes() -> u64 {
    let pages = proc::text("self", "statm").ok().and_then(|it| it.split(' ').nth(1)?.parse().ok());
    pages.unwrap_or(0_u64).saturating_mul(rustix::param::page_size() as u64)
}
