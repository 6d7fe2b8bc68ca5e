//! Space on the volume.

use std::pin::{Pin, pin};

use fs_core::interrupt::{self, Interrupt, interruptible};
use node::runtime::platform::Clock;
use tokio::sync::watch;

use super::{Handlers, refused};
use crate::bounded;
use crate::kernel::{Errno, StatfsAnswer, requester};

struct GivenUp(watch::Receiver<bool>);

impl Interrupt for GivenUp {
    fn came(&self) -> Pin<Box<dyn Future<Output = ()> + Send + '_>> {
        Box::pin(async { drop(self.0.clone().wait_for(|is_given_up| *is_given_up).await) })
    }
}

/// Runs a request for the attributes of the root directory, whose glock a failed node may hold. df(1) calls stat(2)
/// before statfs(2), and gets ETIMEDOUT after a while. Every other program waits, as each of its paths needs the reply.
pub(super) async fn unless_df_waits<T>(
    clock: &dyn Clock,
    request: impl Future<Output = Result<T, Errno>>,
) -> Result<T, Errno> {
    let (give_up, given_up) = watch::channel(false);
    let mut request = pin!(interruptible(Box::new(GivenUp(given_up)), request));
    let is_late_df = async {
        clock.sleep(bounded::WAIT_MAX).await;
        std::fs::read(format!("/proc/{}/comm", requester::thread())).is_ok_and(|name| name == b"df\n")
    };
    let is_timed_out = tokio::select! {
        biased;
        reply = &mut request => return reply,
        () = interrupt::came() => false,
        true = is_late_df => true,
    };
    give_up.send_replace(true);
    request.await.map_err(|errno| if is_timed_out { Errno(libc::ETIMEDOUT) } else { errno })
}

impl Handlers {
    /// STATFS. If current figures take too long, it returns the last known ones.
    ///
    /// # Errors
    /// What the operation's error says.
    pub async fn statfs(&self) -> Result<StatfsAnswer, Errno> {
        let statfs = bounded::run(&self.fs, |fs| async move { fs.statfs().await }).await;
        let statfs = statfs.map_err(refused)?.unwrap_or_else(|| self.fs.known_statfs());
        Ok(StatfsAnswer {
            block_size_bytes: statfs.block_size_bytes,
            blocks_total: statfs.blocks_total,
            blocks_free: statfs.blocks_free,
            blocks_available: statfs.blocks_free,
            inodes_total: statfs.inodes_used.saturating_add(statfs.blocks_free),
            inodes_free: statfs.blocks_free,
            name_max_bytes: statfs.name_max_bytes,
        })
    }
}
