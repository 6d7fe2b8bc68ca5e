//! Breaks a deadlock between umount(2) and notifications.
//!
//! umount(2) waits for the notifications in flight, and blocks all later ones. If a page invalidation is waiting for a
//! request, neither the daemon nor the guardian gets as far as failing that request, and none of them can be killed.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use fuse::Notifier;
use mounts::connection;
use mounts::mountinfo::{self, FsId};

const BLOCKED_AFTER: Duration = Duration::from_secs(2);

/// Watches for a blocked notification. The counter is incremented before and after each one, so it is odd during one.
pub(super) struct UnmountWatch(Arc<AtomicU64>);

impl UnmountWatch {
    /// Starts the watching thread, which ends with the connection.
    pub(super) fn start(kernel: Notifier, fs: FsId) -> io::Result<Self> {
        let steps = Arc::new(AtomicU64::new(0));
        let watch = Self(Arc::clone(&steps));
        let run = move || {
            while !kernel.is_disconnected() {
                let before = steps.load(Ordering::Relaxed);
                std::thread::sleep(BLOCKED_AFTER);
                let is_blocked = before % 2 == 1 && steps.load(Ordering::Relaxed) == before;
                if is_blocked && !mountinfo::is_in_any_namespace(fs) && !kernel.is_disconnected() {
                    tracing::warn!(%fs, "the unmount waits for a request that no daemon serves; aborting the connection");
                    connection::make_visible(fs).and_then(|()| connection::abort(fs)).ok();
                }
            }
        };
        std::thread::Builder::new().spawn(run).map(|_| watch)
    }

    /// Sends a notification that waits for no request. Aborts the connection if an unmount blocks it.
    pub(super) fn during<T>(&self, notify: impl FnOnce() -> T) -> T {
        self.0.fetch_add(1, Ordering::Relaxed);
        let result = notify();
        self.0.fetch_add(1, Ordering::Relaxed);
        result
    }
}
