//! Gives handlers the context of the running request: its thread, its intent, and its credentials if the kernel has
//! omitted them.

use std::cell::RefCell;

use fs_core::types::attr::Caller;
use fs_core::volume::atime::Atime;
use support::proc::Status;

use super::Process;

/// The user and group of a request that creates no inode, once the mount allows idmapped mounts.
pub const UNKNOWN_ID: u32 = u32::MAX;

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

/// The details of a request that cache coherence needs and that `Service` does not pass.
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
    pub const fn of_open(flags: u32) -> Self {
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

tokio::task_local! {
    static REQUESTER: (u32, Intent, RefCell<Vec<Box<dyn Send>>>);
}

/// Serves `request` on behalf of `thread`.
pub fn scope<F: Future>(thread: u32, intent: Intent, request: F) -> impl Future<Output = F::Output> {
    REQUESTER.scope((thread, intent, RefCell::default()), request)
}

/// Drops `guard` after the reply to the running request has been sent.
pub fn keep_until_reply(guard: Box<dyn Send>) {
    REQUESTER.try_with(|(.., kept)| kept.borrow_mut().push(guard)).ok();
}

/// The intent of the running request. Only the native transport provides it.
pub fn intent() -> Intent {
    REQUESTER.try_with(|(_, intent, _)| *intent).unwrap_or_default()
}

/// Whether the running request, a read of a file or directory, counts as an access.
pub fn atime() -> Atime {
    if intent().keeps_atime { Atime::Keep } else { Atime::Update }
}

/// The thread that waits for the running request; 0 for the kernel itself, or for a thread outside the daemon's PID
/// namespace.
pub fn thread() -> u32 {
    REQUESTER.try_with(|(thread, ..)| *thread).unwrap_or(0)
}

/// The thread of the running request, with the credentials that /proc shows.
pub fn process() -> Process {
    Process { caller: identify(Caller { uid: UNKNOWN_ID, gid: UNKNOWN_ID, umask: 0 }, thread()), pid: thread() }
}

/// Fills in omitted credentials from /proc. They stay unknown, and so unprivileged, for a thread that the daemon cannot
/// see, and for a kernel thread: nfsd acts with its client's credentials, which /proc does not show.
pub fn identify(caller: Caller, thread: u32) -> Caller {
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
