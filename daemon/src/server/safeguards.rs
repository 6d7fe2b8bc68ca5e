//! Decides what follows if the host denies a mount its guardian, its record or its control socket.
//!
//! A first mount fails, because no program uses it yet. A daemon that replaces another one continues.

use std::io;

use node::error::MountError;

use super::plan::{DaemonRole, MountPlan};

/// A part of a mount without which it is unsafe.
#[derive(Debug, Clone, Copy)]
pub(super) enum Safeguard {
    /// The guardian aborts the connection through fusectl.
    Fusectl,
    Guardian,
    Record,
    Socket,
}

impl Safeguard {
    /// The failure, its consequence and its remedy.
    const fn words(self) -> [&'static str; 3] {
        const STALE: &str = "programs would read stale data after a failure of the daemon";
        const UNSYNCED: &str = "umount and sync could return before the data is on disk";
        const RUN: &str = "Make /run/lunfs a writable directory with free space";
        match self {
            Self::Fusectl => [
                "the guardian process cannot use /sys/fs/fuse/connections",
                STALE,
                "Run: mount -t fusectl none /sys/fs/fuse/connections",
            ],
            Self::Guardian => [
                "the guardian process does not start",
                STALE,
                "Check the limits on processes and memory, and see journalctl -t lunfs",
            ],
            Self::Record => ["the daemon cannot write its record to /run/lunfs", UNSYNCED, RUN],
            Self::Socket => ["the daemon cannot create its control socket in /run/lunfs", UNSYNCED, RUN],
        }
    }
}

/// Collects the failures to set up the safeguards of a mount.
pub(super) struct Safeguards<'a> {
    plan: &'a MountPlan<'a>,
    /// Why the mount must fail.
    pub(super) refusal: Option<MountError>,
}

impl<'a> Safeguards<'a> {
    pub(super) const fn new(plan: &'a MountPlan<'a>) -> Self {
        Self { plan, refusal: None }
    }

    /// Returns the value of `result`, or notes that `safeguard` is missing.
    pub(super) fn require<T>(&mut self, safeguard: Safeguard, result: io::Result<T>) -> Option<T> {
        result.inspect_err(|error| self.note_missing(safeguard, error)).ok()
    }

    fn note_missing(&mut self, safeguard: Safeguard, error: &io::Error) {
        let MountPlan { role, paths, options, .. } = self.plan;
        let [failure, consequence, remedy] = safeguard.words();
        let is_optional = match safeguard {
            // A user namespace may not mount fusectl. The demo runs in one, with all its nodes on one image file.
            Safeguard::Fusectl => error.kind() == io::ErrorKind::PermissionDenied && paths.device.is_file(),
            Safeguard::Guardian => false,
            // Such a mount has no data to write, and a rescue system may lack a writable /run.
            Safeguard::Record | Safeguard::Socket => options.single && options.fs.read_only,
        };
        let target = paths.target.display();
        if is_optional || !matches!(role, DaemonRole::First) {
            tracing::error!(mount_point = %target, %error, "{failure}; the mount continues. {remedy}");
        } else {
            let message = format!("cannot mount on {target}: {failure}: {error}, so {consequence}. {remedy}");
            self.refusal.get_or_insert(MountError::Failed(message));
        }
    }
}
