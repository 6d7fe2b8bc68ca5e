//! Recognizes the program that a calling thread runs.

use support::proc;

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

/// Whether the thread belongs to df(1).
pub(crate) fn is_df(thread: u32) -> bool {
    proc::bytes(thread, "comm").is_ok_and(|name| name == b"df\n")
}
