//! What /proc shows of the thread that waits for a request. All calls may block.

use support::proc::{self, Stat};

use crate::coherence::cache::POLL;

/// A thread that uses this many clock ticks of CPU time is not about to wait for its request.
const BUSY_TICKS: u64 = 3;
const RUNNING_POLLS: usize = 200;
/// Parts of the names of the kernel functions that lock a directory, or into which those are inlined. A thread that
/// sleeps in any other function counts as busy, so a missing name makes a barrier wait or fail, but never pass.
const DIRECTORY_LOCKERS: &[&str] = &[
    "rwsem_down",
    "lookup_slow",
    "walk_component",
    "lookupat",
    "path_walk",
    "lookup_open",
    "open_last_lookups",
    "path_openat",
    "filename_create",
    "unlinkat",
    "chmod_common",
    "chown_common",
    "vfs_utimes",
    "fuse_dir_fsync",
    "rmdir",
    "rename",
    "dirop",
    "iterate_dir",
];
/// rename(2), renameat(2) and renameat2(2), then those of 32-bit programs. No native call with the number of one of the
/// latter looks up a name.
#[cfg(target_arch = "x86_64")]
const RENAMES: &[libc::c_long] = &[libc::SYS_rename, libc::SYS_renameat, libc::SYS_renameat2, 38, 302, 353];
#[cfg(target_arch = "aarch64")]
const RENAMES: &[libc::c_long] = &[38, libc::SYS_renameat2, 329, 382];
#[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
const RENAMES: &[libc::c_long] = &[];

/// The number and the arguments of the system call in which `thread` sleeps. `None`: it keeps running, or is hidden.
pub(super) fn system_call(thread: u32) -> Option<String> {
    let mut first_ticks = None;
    loop {
        let call = proc::text(thread, "syscall").ok()?;
        if call.trim() != "running" {
            return Some(call);
        }
        let ticks = Stat::of(thread).ok()?.cpu_time;
        if ticks >= *first_ticks.get_or_insert(ticks) + BUSY_TICKS {
            return None;
        }
        std::thread::sleep(POLL);
    }
}

/// Whether `thread` sleeps on a directory's inode lock.  Unlike the stack, wchan needs no right to trace it.
pub(super) fn waits_for_directory(thread: u32) -> bool {
    // With the ORC unwinder, wchan is 0 before Linux 5.16. The stack omits the scheduler's functions as it does.
    let innermost =
        || functions(&proc::text(thread, "stack").ok()?).find(|it| !it.starts_with("rwsem_")).map(str::to_owned);
    let function = proc::text(thread, "wchan").ok().filter(|function| function != "0").or_else(innermost);
    function.is_some_and(|function| DIRECTORY_LOCKERS.iter().any(|part| function.contains(part)))
}

/// A reply wakes its thread, which sleeps only uninterruptibly, and takes no directory, until it has applied it.
pub(super) fn has_applied_reply(thread: u32) -> bool {
    let mut first_ticks = None;
    for _ in 0..RUNNING_POLLS {
        match Stat::of(thread).ok().map(|stat| (stat.state, stat.cpu_time)) {
            Some(('R', ticks)) if ticks < *first_ticks.get_or_insert(ticks) + BUSY_TICKS => std::thread::sleep(POLL),
            Some(('D', _)) => return waits_for_directory(thread),
            _ => return true,
        }
    }
    false
}

/// The names of the functions in the text of /proc/PID/stack, without the suffixes of the compiler.
fn functions(stack: &str) -> impl Iterator<Item = &str> {
    stack.lines().filter_map(|line| line.split(' ').nth(1)?.split(['+', '.']).next())
}

pub(super) fn truncates_in_write(thread: u32) -> Option<bool> {
    is_write(&system_call(thread)?)
}

/// `None` unless the number proves it.
fn is_write(call: &str) -> Option<bool> {
    use libc::{SYS_io_submit, SYS_pwrite64, SYS_pwritev, SYS_pwritev2, SYS_write, SYS_writev};
    let writes = [SYS_io_submit, SYS_write, SYS_writev, SYS_pwrite64, SYS_pwritev, SYS_pwritev2];
    let truncations = [libc::SYS_truncate, libc::SYS_ftruncate, libc::SYS_openat, libc::SYS_openat2];
    let number = number(call)?;
    // open(2) and creat(2), then the calls of i386 that truncate. No write has one of these numbers.
    let is_legacy = cfg!(target_arch = "x86_64") && [2, 85, 5, 8, 92, 93, 193, 194, 295].contains(&number);
    (writes.contains(&number) || truncations.contains(&number) || is_legacy).then(|| writes.contains(&number))
}

pub(super) fn is_in_rename(thread: u32) -> Option<bool> {
    match number(&system_call(thread)?) {
        Some(number) => (!RENAMES.is_empty()).then(|| RENAMES.contains(&number)),
        // Only its kernel stack shows the operation of an io_uring worker.
        None => functions(&proc::text(thread, "stack").ok()?).any(|it| it == "io_renameat").then_some(true),
    }
}

fn number(call: &str) -> Option<libc::c_long> {
    match call.split_ascii_whitespace().collect::<Vec<_>>()[..] {
        // A kernel thread has no user stack, and an io_uring worker has the number of the thread that has started it.
        [] | [.., "0x0", "0x0"] => None,
        // Bit 30 marks the x32 ABI.
        [number, ..] => number.parse().ok().map(|number: libc::c_long| number & !(1 << 30)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_known_call_counts_as_a_write_or_a_truncation() {
        let call = |number: libc::c_long| format!("{number} 0x3 0x0 0x0 0x0 0x0 0x0 0x7ffd 0x7f00");
        assert_eq!(is_write(&call(libc::SYS_io_submit)), Some(true));
        assert_eq!(is_write(&call(libc::SYS_ftruncate)), Some(false));
        assert_eq!(is_write(&call(libc::SYS_ftruncate).replace("0x7ffd 0x7f00", "0x0 0x0")), None);
        // The first is io_submit(2) on i386.
        for number in [248, libc::SYS_io_uring_enter, 9999] {
            assert_eq!(is_write(&call(number)), None);
        }
    }

    #[test]
    fn the_wait_for_a_system_call_ends_if_the_thread_only_computes() {
        let mut child = std::process::Command::new("sh").args(["-c", "while :; do :; done"]).spawn().unwrap();
        let has_ended = (0..100_000).any(|_| system_call(child.id()).is_none());
        child.kill().and_then(|()| child.wait()).unwrap();
        assert!(has_ended);
    }
}
