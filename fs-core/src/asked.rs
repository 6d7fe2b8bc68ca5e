//! What nodes ask of each other beside the locks of what is on the disk.
//!
//! Each node that has the volume mounted has [`Name::node`] of its journal for itself, as long as nobody wants anything of it.
//! * Who asks to share that lock has found that each journal has its node. The node adds one before it lets him.
//! * Who asks to have it alone freezes the volume. The node stops its changes and makes its journal clean before it gives the lock back. They go
//!   on when it has the lock again: after a thaw, or when the other node is gone.
//!
//! So a dead node that nobody has buried is in the way of who wants something of it, and of nobody else.

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::select;
use futures_util::stream::FuturesUnordered;
use tokio::sync::Semaphore;

use crate::env::Env;
use crate::error::{FsError, one_line};
use crate::freeze;
use crate::glock::service::{Mode, Name};
use crate::glock::{GlockGuard, Glocks};
use crate::interrupt::{Interrupt, interruptible};
use crate::ops::journals::{self, When};
use crate::volume::Volume;

/// How long nodes may take to add a journal.
const JOURNAL_MAX: Duration = Duration::from_secs(60);

/// Another node wants the lock of the node with journal `jid`, of which this one may `keep` something.
///
/// # Errors
/// Device errors, `Corrupt`, `Withdrawn`: it keeps all.
pub(crate) async fn answer(volume: &Volume, jid: u32, lock: GlockGuard<'_>, keep: Mode) -> Result<(), FsError> {
    if jid != volume.journal.jid() {
        // Of another one: this node has frozen the volume, or had until now.
        drop(volume.gate.pass().await?);
        lock.give_back(keep);
        return Ok(());
    }
    if keep == Mode::Unlocked {
        let _turn = volume.settling.lock().await;
        match freeze::stop_in_time(volume).await.and_then(freeze::Stopped::keep) {
            Ok(()) => {}
            // The lock goes when all is written.
            Err(FsError::Unmounting | FsError::Frozen) => return Ok(()),
            Err(FsError::Unanswered) => {
                tracing::warn!(
                    "freeze requested by another node timed out: a local operation is waiting for an unresponsive node; see 'lunfs status'"
                );
                return Ok(());
            }
            Err(error) if error.is_unreadable() => {
                tracing::warn!(error = %one_line(&error), "freeze requested by another node failed");
                return Ok(());
            }
            Err(error) => return Err(error),
        }
        volume.frozen_elsewhere.send_replace(true);
        tracing::info!("volume frozen by another node; changes block until 'lunfs thaw' is run there");
    } else {
        match journals::add(volume, When::NoneIsFree).await {
            Ok(()) => {}
            // Another one may be able to.
            Err(FsError::Unmounting | FsError::ReadOnly) => return Ok(()),
            Err(error) => {
                tracing::warn!(error = %one_line(&error), "cannot add a journal for a joining node")
            }
        }
    }
    lock.give_back(keep);
    volume.asked.notify_one();
    Ok(())
}

/// Takes the lock of this node again whenever somebody else has had it. Ends when the node has withdrawn.
pub(crate) async fn resume(volume: &Volume) {
    loop {
        volume.asked.notified().await;
        let own = volume.glocks.lock(Name::node(volume.journal.jid()), Mode::Exclusive).await.map(drop);
        if volume.frozen_elsewhere.send_replace(false) {
            freeze::go_on(volume);
            tracing::info!("volume thawed");
        }
        if own.is_err() {
            return;
        }
    }
}

/// Ends waiting when it is closed.
struct Bell(Arc<Semaphore>);

impl Interrupt for Bell {
    fn came(&self) -> Pin<Box<dyn Future<Output = ()> + Send + '_>> {
        Box::pin(async {
            // It has no permits, only an end.
            self.0.acquire().await.ok();
        })
    }
}

/// Asks the nodes of all `journals` for one more. Returns when the first of them has done what it can.
pub(crate) async fn for_a_journal(glocks: &Glocks, env: &dyn Env, journals: u32) {
    let bell = Arc::new(Semaphore::new(0));
    let ask = |jid| {
        let bell = Box::new(Bell(Arc::clone(&bell)));
        async move {
            // Each has its own business, and takes the lock again.
            let lock = interruptible(bell, glocks.lock(Name::node(jid), Mode::Shared)).await;
            lock.map(|lock| lock.give_back(Mode::Unlocked)).is_ok()
        }
    };
    let mut asked: FuturesUnordered<_> = (0..journals).map(ask).collect();
    {
        let answered = pin!(async { while asked.next().await == Some(false) {} });
        select(answered, env.sleep(JOURNAL_MAX)).await;
    }
    bell.close();
    while asked.next().await.is_some() {}
}
