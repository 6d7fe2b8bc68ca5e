//! What /proc shows of the thread that waits for a request. All calls may block.

use std::io::{BufRead, BufReader};
use std::sync::LazyLock;

use crate::coherence::cache::POLL;
use crate::coherence::kernel::Origin;
use crate::programs::processes::text;

/// A thread that uses this many clock ticks of CPU time is not about to wait for its request.
const BUSY_TICKS: u64 = 3;
const RUNNING_POLLS: usize = 200;
/// Parts of the names of the kernel functions that lock a directory, or into which those are inlined.
const DIRECTORY_LOCKERS: &[&str] = &[
    "rwsem_down",
    "lookup_slow",
    "walk_component",
    "lookupat",
    "path_walk",
    "open_last_lookups",
    "path_openat",
    "filename_create",
    "unlinkat",
    "rmdir",
    "rename",
    "dirop",
    "iterate_dir",
];
/// Beginnings of the names of the kernel functions that refresh attributes after they have used their last dentry.
const USE_NO_DENTRY: &[&str] = &[
    "may_create",
    "may_delete",
    "may_o_create",
    "may_open",
    "may_setattr",
    "lookup_open",
    "open_last_lookups",
    "path_openat",
    "vfs_",
    "__vfs_",
    "notify_change",
    "iterate_dir",
];
/// The kernel function that checks the permissions of each directory in a path.
const PATH_WALK: &str = "link_path_walk";

/// A stack without [`PATH_WALK`] proves something only if the kernel has a function of that name.
static NAMES_PATH_WALK: LazyLock<bool> = LazyLock::new(|| {
    let symbols = std::fs::File::open("/proc/kallsyms").into_iter().flat_map(|file| BufReader::new(file).lines());
    symbols.map_while(Result::ok).any(|line| line.contains(PATH_WALK))
});

/// The number and the arguments of the system call in which `thread` sleeps. `None`: it keeps running, or is hidden.
pub(super) fn system_call(thread: u32) -> Option<String> {
    let mut first_ticks = None;
    loop {
        let call = text(thread, "syscall")?;
        if call.trim() != "running" {
            return Some(call);
        }
        let (_, ticks) = state_and_ticks(thread)?;
        if ticks >= *first_ticks.get_or_insert(ticks) + BUSY_TICKS {
            return None;
        }
        std::thread::sleep(POLL);
    }
}

fn state_and_ticks(thread: u32) -> Option<(char, u64)> {
    let stat = text(thread, &format!("task/{thread}/stat"))?;
    let mut fields = stat.rsplit_once(')')?.1.split_ascii_whitespace();
    Some((fields.next()?.chars().next()?, fields.skip(10).take(2).flat_map(str::parse::<u64>).sum()))
}

/// Whether `thread` sleeps on a directory's inode lock.  Unlike the stack, wchan needs no right to trace it.
pub(super) fn waits_for_directory(thread: u32) -> bool {
    // With the ORC unwinder, wchan is 0 before Linux 5.16. The stack omits the scheduler's functions as it does.
    let innermost = || functions(&text(thread, "stack")?).find(|it| !it.starts_with("rwsem_")).map(str::to_owned);
    let function = text(thread, "wchan").filter(|function| function != "0").or_else(innermost);
    function.is_some_and(|function| DIRECTORY_LOCKERS.iter().any(|part| function.contains(part)))
}

/// A reply wakes its thread, which sleeps only uninterruptibly, and takes no directory, until it has applied it.
pub(super) fn has_applied_reply(thread: u32) -> bool {
    let mut first_ticks = None;
    for _ in 0..RUNNING_POLLS {
        match state_and_ticks(thread) {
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
    is_write(&system_call(thread)?, &text(thread, "stack").unwrap_or_default())
}

/// `None` unless the stack or the number proves it. 32-bit calls have other numbers, and io_uring can do either.
fn is_write(call: &str, stack: &str) -> Option<bool> {
    use libc::{SYS_io_submit, SYS_pwrite64, SYS_pwritev, SYS_pwritev2, SYS_write, SYS_writev};
    let writes = [SYS_io_submit, SYS_write, SYS_writev, SYS_pwrite64, SYS_pwritev, SYS_pwritev2];
    let truncations = [libc::SYS_truncate, libc::SYS_ftruncate, libc::SYS_openat, libc::SYS_openat2];
    match call.split_ascii_whitespace().collect::<Vec<_>>()[..] {
        _ if functions(stack).any(|name| name == "do_truncate") => Some(false),
        // An io_uring worker has no user stack, and the number of the thread that has started it.
        [] | [.., "0x0", "0x0"] => None,
        [number, ..] => {
            let number = number.parse().ok()?;
            (writes.contains(&number) || truncations.contains(&number)).then(|| writes.contains(&number))
        }
    }
}

pub(super) fn origin(thread: u32) -> Option<Origin> {
    // Only the stack of a sleeping thread is reliable.
    system_call(thread)?;
    classify(&text(thread, "stack")?).filter(|_| *NAMES_PATH_WALK)
}

fn classify(stack: &str) -> Option<Origin> {
    // These two check the permission to create a file, after they have used its dentry.
    let names = || functions(stack).filter(|name| !matches!(*name, "lookup_open" | "open_last_lookups"));
    let has = |parts: &[&str]| names().any(|name| parts.iter().any(|part| name.contains(part)));
    if has(&[PATH_WALK]) {
        Some(Origin::Path)
    } else if !has(&["fuse_"]) || !has(&["sys_", "do_syscall", "io_wq"]) {
        // The stack is incomplete, or that of a server in the kernel.
        None
    } else if !has(&["lookup", "walk", "revalidate"]) {
        let is_below_caller = |name: &&str| ["fuse_", "permission", "wait", "sched"].iter().any(|it| name.contains(it));
        let caller = functions(stack).find(|name| !is_below_caller(name))?;
        USE_NO_DENTRY.iter().any(|start| caller.starts_with(start)).then_some(Origin::Other)
    } else if has(&["rename"]) {
        Some(Origin::Rename { is_revalidation: has(&["revalidate"]) })
    } else {
        Some(Origin::Name)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn stack(functions: &str) -> String {
        functions.split(' ').flat_map(|name| ["[<0>] ", name, "+0x1f/0x80 [module]\n"]).collect()
    }

    #[test]
    fn the_stack_tells_whether_a_dentry_is_used_next() {
        let rename = |is_revalidation| Some(Origin::Rename { is_revalidation });
        for (functions, origin) in [
            ("fuse_permission link_path_walk.part.0 path_openat __x64_sys_openat", Some(Origin::Path)),
            ("fuse_permission lookup_one_common ovl_create __x64_sys_openat", Some(Origin::Name)),
            ("fuse_permission lookup_open.isra.0 open_last_lookups __arm64_sys_openat", Some(Origin::Other)),
            ("fuse_permission may_delete vfs_rename __x64_sys_rename", Some(Origin::Other)),
            ("fuse_lookup do_renameat2 __x64_sys_rename", rename(false)),
            ("fuse_dentry_revalidate do_renameat2 __x64_sys_rename", rename(true)),
            ("fuse_permission inode_permission", None),
            ("fuse_permission inode_permission resolve_component vfs_statx __x64_sys_statx", None),
        ] {
            assert_eq!(classify(&stack(functions)), origin, "{functions}");
        }
    }

    #[test]
    fn only_a_known_call_counts_as_a_write_or_a_truncation() {
        let call = |number: libc::c_long| format!("{number} 0x3 0x0 0x0 0x0 0x0 0x0 0x7ffd 0x7f00");
        assert_eq!(is_write(&call(libc::SYS_io_submit), ""), Some(true));
        assert_eq!(is_write(&call(libc::SYS_ftruncate), ""), Some(false));
        // The first is io_submit(2) on i386.
        for number in [248, libc::SYS_io_uring_enter, 9999] {
            assert_eq!(is_write(&call(number), &stack("fuse_do_setattr")), None);
            assert_eq!(is_write(&call(number), &stack("fuse_do_setattr do_truncate")), Some(false));
        }
    }

    #[test]
    fn the_wait_for_a_system_call_ends_if_the_thread_only_computes() {
        let mut child = std::process::Command::new("sh").args(["-c", "while :; do :; done"]).spawn().unwrap();
        let has_ended = (0..100_000).any(|_| system_call(child.id()).is_none());
        child.kill().and_then(|()| child.wait()).unwrap();
        assert!(has_ended);
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(1), ..Default::default() })]

        #[test]
        fn no_other_frame_hides_a_path_walk(inner in "[a-z_.+ \n]{0,40}", outer in "[a-z_.+ \n]{0,40}") {
            prop_assert_eq!(classify(&stack(&format!("{inner} {PATH_WALK} {outer}"))), Some(Origin::Path));
        }
    }
}
