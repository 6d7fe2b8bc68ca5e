//! Leads all members through a [rotation of the cluster key](cluster::area::keys).
//!
//! Invariants
//! * Only the holder of [`LOCK`] writes the header, and only through the lease gate.
//! * A step is written only when every member has reported the previous one, and used only when it is on the disk.

use std::time::Duration;

use control::ErrorReply;
use dlm::{Class, ResourceName};
use fs_core::error::one_line;
use rustix::io::Errno;

use super::ClusterHandle;

pub(super) const LOCK: ResourceName = ResourceName { class: Class(48), number: 0, generation: 0 };
/// How long the lock, or the members' reports of one step, may take.
const WAIT_MAX: Duration = Duration::from_secs(30);
const PROMPT_INTERVAL: Duration = Duration::from_millis(50);

fn error_reply(errno: Errno, cause: &str) -> ErrorReply {
    ErrorReply { errno: errno.raw_os_error(), message: format!("cannot change the cluster key: {cause}") }
}

impl ClusterHandle {
    /// Returns when every member accepts only the key of `salt`.
    pub(crate) async fn change_key(&self, salt: [u8; 32]) -> Result<(), ErrorReply> {
        if !self.has_lease() {
            return Err(error_reply(Errno::AGAIN, "this node has no lease; see 'lunfs status'"));
        }
        let lock = self.core.clock.timeout(WAIT_MAX, self.core.services.locks_of(&self.member).hold(LOCK)).await;
        let busy = "another change is running, or a failed node blocks it; see 'lunfs status'";
        let _lock = lock.flatten().ok_or_else(|| error_reply(Errno::BUSY, busy))?;
        let stored = self.member.cluster_area().keys().await;
        self.member.use_keys(stored.map_err(|error| error_reply(Errno::IO, &one_line(&error)))?);
        let exhausted = "its counter is exhausted; 'lunfs uuid' replaces the key of an unmounted volume";
        for keys in self.member.keys().steps_to(salt).ok_or_else(|| error_reply(Errno::OVERFLOW, exhausted))? {
            self.until_members_follow().await?;
            self.area().set_keys(keys).await.map_err(|error| error_reply(Errno::IO, &one_line(&error)))?;
            self.member.use_keys(keys);
        }
        self.until_members_follow().await
    }

    async fn until_members_follow(&self) -> Result<(), ErrorReply> {
        let clock = &self.core.clock;
        let began = self.member.now();
        loop {
            let lagging = self.member.prompt_lagging_members();
            if lagging.is_empty() {
                return Ok(());
            }
            if clock.elapsed(began) > WAIT_MAX || self.has_ended() || self.member.has_left() {
                let cause = format!(
                    "no confirmation from {}, so the old key may still be accepted; see 'lunfs status', then repeat \
                     the command",
                    lagging.join(", ")
                );
                return Err(error_reply(Errno::TIMEDOUT, &cause));
            }
            clock.sleep(PROMPT_INTERVAL).await;
        }
    }
}
