//! How the daemon's memory is kept.
//!
//! When memory is short the kernel writes back pages, also such that only this daemon can write. If it had to wait for memory then, or for its own
//! program to be read from the disk, or were killed to make room, the machine would wait for ever.

// The policy of the C library's allocator is only set through its own interface.
#![allow(unsafe_code)]

use rustix::mm::{MapFlags, MlockAllFlags, ProtFlags, mmap_anonymous, munmap};
use rustix::process::{Resource, getrlimit};
use support::proc;

/// Buffers up to this size stay with the process when they are freed, in bytes: more than one request carries.
#[cfg(target_env = "gnu")]
const KEPT_BYTES: libc::c_int = 4 << 20;
/// How much free memory stays with the process, in bytes. Only [`trim`] returns that of the other heaps.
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
    if let Err(error) = std::fs::write(proc::path("self", "oom_score_adj"), "-1000") {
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
