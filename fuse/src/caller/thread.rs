//! Finds out which system call a calling thread is in.

use std::time::Duration;

use support::proc::{self, Stat};

use super::syscall::{Abi, SyscallKind, SyscallNumber, SystemCall};

/// The interval at which a running thread is inspected again.
const POLL: Duration = Duration::from_millis(1);
/// A thread that uses this many clock ticks of CPU time is not about to wait for its request.
const BUSY_TICKS: u64 = 3;

/// Waits until `thread` sleeps, and returns its system call. `None`: it keeps running, or the daemon cannot inspect it.
pub(super) fn system_call(thread: u32) -> Option<SystemCall> {
    let mut first_ticks = None;
    loop {
        if let Some(call) = SystemCall::of(thread).ok()? {
            return Some(call);
        }
        let ticks = Stat::of(thread).ok()?.cpu_time;
        if ticks >= *first_ticks.get_or_insert(ticks) + BUSY_TICKS {
            return None;
        }
        std::thread::sleep(POLL);
    }
}

/// The function names in the text of /proc/PID/stack, without compiler suffixes.
fn functions(stack: &str) -> impl Iterator<Item = &str> {
    stack.lines().filter_map(|line| line.split(' ').nth(1)?.split(['+', '.']).next())
}

/// Whether the truncation that `thread` waits for was issued by the kernel, inside a write call. `None`: unknown.
pub fn truncates_in_write(thread: u32) -> Option<bool> {
    is_write(&system_call(thread)?)
}

/// `Some(true)` for a write call, `Some(false)` for a call that truncates, and `None` if the number proves neither.
fn is_write(call: &SystemCall) -> Option<bool> {
    let number = call.user_number()?;
    let is_write = number.kinds(Abi::Native).any(|kind| matches!(kind, SyscallKind::Write(_) | SyscallKind::IoSubmit));
    (is_write || number.is_in_any_abi(SyscallKind::Truncate)).then_some(is_write)
}

/// Whether `thread` is in rename(2) or a variant of it. `None`: unknown.
pub fn is_in_rename(thread: u32) -> Option<bool> {
    match system_call(thread)?.user_number() {
        Some(number) => SyscallKind::Rename.is_listed().then(|| number.is_in_any_abi(SyscallKind::Rename)),
        // Only its kernel stack shows the operation of an io_uring worker. The name is only a hint; see `is_io_worker`.
        None => functions(&proc::text(thread, "stack").ok()?).any(|it| it == "io_renameat").then_some(true),
    }
}

/// Whether `thread` is known to be in a rename with `RENAME_EXCHANGE`.
pub fn is_in_exchange(thread: u32) -> bool {
    system_call(thread).is_some_and(|call| call.is_exchange())
}

/// Whether `thread` is known to sleep outside any system call, and so in a page fault.
pub fn is_in_fault(thread: u32) -> bool {
    system_call(thread).is_some_and(|call| call.is_fault())
}

/// Whether `thread` is known to be faulting in the buffer of an AIO or io_uring request.
pub fn pins_async_buffer(thread: u32) -> bool {
    proc::text(thread, "stack").is_ok_and(|stack| is_fault_in_submission(&stack))
}

/// These names are those of system calls and thread functions, which no compiler inlines.
fn is_fault_in_submission(stack: &str) -> bool {
    let submitters = ["sys_io_submit", "sys_io_uring_enter", "io_wq_worker", "io_sq_thread"];
    let mut callers = functions(stack).skip_while(|function| *function != "handle_mm_fault");
    callers.any(|function| submitters.iter().any(|name| function.ends_with(name)))
}

/// Whether `thread` is known to be in a call that needs attributes only for permission checks.
pub fn only_checks_permissions(thread: u32) -> bool {
    // The thread may not have gone to sleep yet. To wait for that would take longer than to ask a peer.
    let read = || SystemCall::of(thread).ok().flatten();
    let call = read().or_else(|| {
        std::thread::yield_now();
        read()
    });
    let is_listed = |number: SyscallNumber| {
        number.is(SyscallKind::PathWalk, Abi::Native) || number.is(SyscallKind::Rename, Abi::Native)
    };
    call.and_then(|call| call.user_number()).is_some_and(is_listed)
}

/// Whether `thread` is in the ioctl FIBMAP, whose result only the program gets.
pub fn is_in_fibmap(thread: u32) -> bool {
    const FIBMAP: u64 = 1;
    system_call(thread).is_some_and(|call| {
        call.number.is_some_and(|number| number.is(SyscallKind::Ioctl, Abi::Native))
            && call.registers.get(1) == Some(&FIBMAP)
    })
}

/// Whether `thread` is in sync(2), or in the fsconfig(2) by which the daemon evicts inodes. Both discard errors.
pub fn is_in_sync(thread: u32) -> bool {
    let number = SystemCall::of(thread).ok().flatten().and_then(|call| call.number);
    number.is_some_and(|number| number.is(SyscallKind::Sync, Abi::Native))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_known_call_counts_as_a_write_or_a_truncation() {
        let is_write = |text: &str| is_write(&SystemCall::parse(text));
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
    fn only_a_fault_below_a_submission_pins_an_asynchronous_buffer() {
        let stack =
            |names: &str| names.split(' ').map(|name| format!("[<0>] {name}+0x1/0x2\n")).collect::<Vec<_>>().concat();
        assert!(is_fault_in_submission(&stack("filemap_fault handle_mm_fault fuse_direct_io __x64_sys_io_submit")));
        assert!(is_fault_in_submission(&stack("filemap_fault handle_mm_fault io_read io_wq_worker")));
        assert!(!is_fault_in_submission(&stack("filemap_fault handle_mm_fault fuse_direct_io ksys_read")));
        assert!(!is_fault_in_submission(&stack("filemap_read io_read __do_sys_io_uring_enter")));
    }

    #[test]
    fn the_wait_for_a_system_call_ends_if_the_thread_only_computes() {
        let mut child = std::process::Command::new("sh").args(["-c", "while :; do :; done"]).spawn().unwrap();
        let has_ended = (0..100_000).any(|_| system_call(child.id()).is_none());
        child.kill().and_then(|()| child.wait()).unwrap();
        assert!(has_ended);
    }
}
