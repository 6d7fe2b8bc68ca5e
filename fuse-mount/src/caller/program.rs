//! Recognizes the program that a calling thread runs.

use support::proc::{self, Status};

/// Whether the thread belongs to mount(8) or umount(8), which recognize a mount without a daemon by ENOTCONN.
pub(crate) fn is_mount_command(thread: u32) -> bool {
    proc::bytes(thread, "comm").is_ok_and(|name| matches!(&name[..], b"mount\n" | b"umount\n"))
}

/// Whether the thread runs lunfs itself, as the next daemon does. It too recognizes a mount without a daemon by
/// ENOTCONN.
pub(crate) fn is_lunfs(thread: u32) -> bool {
    let program = |process: &str| {
        let path = proc::link(process, "exe").ok()?;
        Some(path.file_name()?.to_string_lossy().trim_end_matches(" (deleted)").to_owned())
    };
    program(&thread.to_string()).is_some_and(|name| name == "lunfs" || Some(name) == program("self"))
}

/// A program that manages or monitors the machine, and so must not wait for a volume that is blocked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Manager {
    /// PID 1 or a generator. PID 1 waits for its generators, and pets no watchdog meanwhile.
    Systemd,
    /// df(1) calls stat(2) before statfs(2).
    Df,
}

impl Manager {
    /// The manager that waits for the request named `call`. A request that can change the volume has none, because it
    /// must not be abandoned.
    pub(crate) fn of(call: &str, thread: u32) -> Option<Self> {
        const READS: &str = "LOOKUP GETATTR STATX STATFS GETXATTR READLINK OPEN READ OPENDIR READDIR READDIRPLUS";
        if READS.split(' ').all(|read| read != call) {
            None
        } else if proc::bytes(thread, "comm").is_ok_and(|name| name == b"df\n") {
            Some(Self::Df)
        } else {
            (is_part_of_init(thread) || call != "READ" && is_generator(thread)).then_some(Self::Systemd)
        }
    }
}

/// Whether the thread is PID 1 of systemd, or a helper that it waits for. The control group alone does not tell,
/// because a shell that enters a container from outside joins it too.
fn is_part_of_init(thread: u32) -> bool {
    let session = |thread: u32| Status::of(thread)?.number("NSsid");
    session(thread) == Some(1)
        && proc::text(thread, "cgroup").is_ok_and(|groups| groups.lines().any(|line| line.ends_with(":/init.scope")))
}

/// Also recognizes a generator that systemd-analyze(1) or an operator runs. A READ may come from exec(2), during which
/// `/proc/PID/exe` can block.
fn is_generator(thread: u32) -> bool {
    proc::link(thread, "exe").is_ok_and(|path| path.parent().is_some_and(|it| it.ends_with("system-generators")))
}
