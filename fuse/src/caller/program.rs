//! Recognizes the program that a calling thread runs.

use support::proc;

/// Whether the thread belongs to mount(8) or umount(8), which recognize a mount without a daemon by ENOTCONN.
pub fn is_mount_command(thread: u32) -> bool {
    proc::bytes(thread, "comm").is_ok_and(|name| matches!(&name[..], b"mount\n" | b"umount\n"))
}

/// Whether the thread runs lunfs itself, as the next daemon does. It too recognizes a mount without a daemon by
/// ENOTCONN.
pub fn is_lunfs(thread: u32) -> bool {
    let program = |process: &str| {
        let path = proc::link(process, "exe").ok()?;
        Some(path.file_name()?.to_string_lossy().trim_end_matches(" (deleted)").to_owned())
    };
    program(&thread.to_string()).is_some_and(|name| name == "lunfs" || Some(name) == program("self"))
}

/// A program that examines mount points for the whole machine, and takes no error for a missing file. It must not wait
/// for a volume that is blocked.
///
/// PID 1 itself is none: it takes any error in `ConditionPathExists=` or `EnvironmentFile=-` for a missing file, and
/// would run a first-time setup over existing data. Neither is a generator that is not listed here.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Manager {
    /// A step of a reload of systemd. PID 1 waits for it, and pets no watchdog meanwhile.
    Reload,
    /// df(1) calls stat(2) before statfs(2).
    Df,
}

impl Manager {
    /// The manager that waits for the request named `call`. A request that can change the volume has none, because it
    /// must not be abandoned. Neither has a read of content, which no manager needs for a mount point.
    pub fn of(call: &str, thread: u32) -> Option<Self> {
        const READS: &str = "LOOKUP GETATTR STATX STATFS GETXATTR READLINK OPEN OPENDIR READDIR READDIRPLUS";
        if READS.split(' ').all(|read| read != call) {
            return None;
        }
        // The kernel cuts a name to 15 bytes.
        match proc::bytes(thread, "comm").ok()?.trim_ascii_end() {
            b"df" => Some(Self::Df),
            // It remounts each mount point read-only for the generators, and skips one that it cannot reach.
            b"(sd-gens)"
            // These resolve the links in the paths of fstab and of exports(5), and use a path as it is after an error.
            | b"systemd-fstab-g"
            | b"nfs-server-gene"
            // It mounts a partition on /home or /srv only if it has found that directory unused.
            | b"systemd-gpt-aut" => Some(Self::Reload),
            _ => None,
        }
    }
}
