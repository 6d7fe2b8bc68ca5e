//! Describes the sender of a request: its thread, its intent, and its credentials if the kernel has omitted them.

use fs_core::types::attr::Caller;
use fs_core::volume::atime::Atime;
use parking_lot::Mutex;
use support::proc::Status;

/// The user and group of a request that creates no inode, once the mount allows idmapped mounts.
pub(crate) const UNKNOWN_ID: u32 = u32::MAX;

/// The access mode of an open.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum AccessMode {
    Read,
    #[default]
    Write,
    ReadWrite,
    /// `O_RDWR` with `O_APPEND`.
    ReadAppend,
}

/// The details of a request that cache coherence needs.
#[derive(Debug, Clone, Copy, Default)]
pub struct Intent {
    pub access: AccessMode,
    /// `O_DIRECT`.
    pub is_direct: bool,
    /// `O_NOATIME`.
    pub keeps_atime: bool,
    /// The kernel has copied the data of this write into the page cache.
    pub is_write_through: bool,
    /// `O_DSYNC`: the write need not make its timestamps durable.
    pub is_data_sync: bool,
    /// A GETATTR through an open file, for a read or a seek. No process sees its times.
    pub is_for_size: bool,
    /// The request ID, which increases in the order in which the kernel has queued its requests.
    pub sequence: u64,
}

impl Intent {
    pub(crate) const fn of_open(flags: u32) -> Self {
        let flags = flags.cast_signed();
        let access = match flags & libc::O_ACCMODE {
            libc::O_RDONLY => AccessMode::Read,
            libc::O_RDWR if flags & libc::O_APPEND == 0 => AccessMode::ReadWrite,
            libc::O_RDWR => AccessMode::ReadAppend,
            _ => AccessMode::Write,
        };
        let is_direct = flags & libc::O_DIRECT != 0;
        let keeps_atime = flags & libc::O_NOATIME != 0;
        Self {
            access,
            is_direct,
            keeps_atime,
            is_write_through: false,
            is_data_sync: false,
            is_for_size: false,
            sequence: 0,
        }
    }
}

/// The sender of one request. The transport drops it after the reply.
pub struct Requester {
    /// The thread that waits for the request; 0 for the kernel itself, or for a thread outside the daemon's PID
    /// namespace.
    pub thread: u32,
    pub intent: Intent,
    /// The guards of [`Requester::keep_until_reply`]; `None` if no reply follows.
    kept: Option<Mutex<Vec<Box<dyn Send>>>>,
}

impl Requester {
    pub const fn new(thread: u32, intent: Intent) -> Self {
        Self { thread, intent, kept: Some(Mutex::new(Vec::new())) }
    }

    /// The requester of the daemon's own work, and of all requests through fuser.
    pub fn none() -> &'static Self {
        static NONE: Requester =
            Requester { thread: 0, intent: Intent::of_open(libc::O_WRONLY.cast_unsigned()), kept: None };
        &NONE
    }

    /// Whether the request comes from the kernel itself, or from a thread outside the daemon's PID namespace.
    pub const fn is_hidden(&self) -> bool {
        self.thread == 0 && self.kept.is_some()
    }

    /// Drops `guard` after the reply has been sent.
    pub fn keep_until_reply(&self, guard: Box<dyn Send>) {
        if let Some(kept) = &self.kept {
            kept.lock().push(guard);
        }
    }

    /// Whether the request, a read of a file or directory, counts as an access.
    pub const fn atime(&self) -> Atime {
        if self.intent.keeps_atime { Atime::Keep } else { Atime::Update }
    }
}

/// Fills in omitted credentials from /proc. They stay unknown, and so unprivileged, for a thread that the daemon cannot
/// see, and for a kernel thread: nfsd acts with its client's credentials, which /proc does not show.
pub(crate) fn identify(caller: Caller, thread: u32) -> Caller {
    if caller.uid != UNKNOWN_ID {
        return caller;
    }
    let ids = Status::of(thread).and_then(|status| filesystem_ids(&status));
    ids.map_or(caller, |(uid, gid)| Caller { uid, gid, ..caller })
}

fn filesystem_ids(status: &Status) -> Option<(u32, u32)> {
    let field = |name, index| status.numbers(name).nth(index);
    if field("Kthread", 0) == Some(1) { None } else { field("Uid", 3).zip(field("Gid", 3)) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn omitted_credentials_come_from_the_status_of_a_user_thread() {
        let filesystem_ids = |text: &str| filesystem_ids(&Status::new(text));
        let status = "Name:\tUid: 0 0 0 0\nUid:\t1\t2\t3\t4\nGid:\t5\t6\t7\t8\n";
        assert_eq!(filesystem_ids(status), Some((4, 8)));
        assert_eq!(filesystem_ids(&format!("{status}Kthread:\t1\n")), None);
        assert_eq!(filesystem_ids("Uid:\t1\nGid:\n"), None);
        let unknown = Caller { uid: UNKNOWN_ID, gid: UNKNOWN_ID, umask: 0 };
        assert_eq!(identify(unknown, std::process::id()).uid, rustix::process::geteuid().as_raw());
        assert_eq!(identify(unknown, 0), unknown);
        let known = Caller { uid: 7, gid: 8, umask: 0 };
        assert_eq!(identify(known, std::process::id()), known);
    }
}
