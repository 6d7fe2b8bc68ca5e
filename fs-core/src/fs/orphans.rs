//! Frees an orphan as soon as the last peer has stopped using it.
//!
//! The node that must free it cannot leave its request for the iopen glock queued, because that would block the shared
//! requests of demotions. A peer that demotes a requested iopen glock therefore glimpses the node glocks of all others,
//! and each then try-locks the iopen glocks of its orphans.

use std::pin::pin;
use std::time::Duration;

use futures_util::future::{Either, join, select};
use tokio::sync::Notify;

use super::Fs;
use crate::ops::free_status;

/// Events accumulate for this long. An unlock also has that time to reach the lock's master.
const BATCH: Duration = Duration::from_millis(50);

impl Fs {
    /// Runs until the volume is unmounted.
    pub(super) async fn retry_orphans(&self) {
        let volume = &self.volume;
        let freeing = &volume.refs.freeing;
        let announce = async {
            while self.next_batch(&freeing.iopen_demoted).await
                && self.handle_background_result(free_status::ask_peers(volume).await.map(drop))
            {}
        };
        let retry = async {
            while self.next_batch(&freeing.retry_requested).await
                && self.handle_background_result(self.if_writable(volume.requeue_unused_orphans()).await)
            {
                // The last pass may have timed out.
                if volume.refs.orphans() > 0 {
                    volume.refs.wake.notify_one();
                }
            }
        };
        join(announce, retry).await;
    }

    /// Waits for `event`, and then for further ones. Returns false if the background work has to end.
    async fn next_batch(&self, event: &Notify) -> bool {
        let batch = async {
            event.notified().await;
            self.volume.env.sleep(BATCH).await;
        };
        let withdrawn = pin!(self.until_withdrawn());
        matches!(select(select(self.until_unmounting(), withdrawn), pin!(batch)).await, Either::Right(_))
    }
}
