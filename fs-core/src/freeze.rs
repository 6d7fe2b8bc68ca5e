//! Freezes and thaws the volume: stops all changes on this node, and makes the peers stop theirs.

use std::time::Duration;

use futures_util::StreamExt;

use crate::error::FsError;
use crate::gate::Closing;
use crate::glock::Outside;
use crate::glock::service::{Mode, Name};
use crate::interrupt::{patiently, unless_interrupted};
use crate::mount::{clean, survey};
use crate::ops::journals;
use crate::volume::Volume;

/// How long a node may take to stop its changes and write them back.
const STOP_MAX: Duration = Duration::from_secs(60);
/// The most peers whose node glocks are requested concurrently.
const ASKED_AT_ONCE: usize = 16;

/// While this exists, no change is in progress on this node and none begins.
pub(crate) struct Stopped<'v> {
    closing: Closing<'v>,
    outside: Outside<'v>,
}

impl Stopped<'_> {
    /// Keeps changes stopped until [`resume_changes`].
    ///
    /// # Errors
    /// `Unmounting`.
    pub(crate) fn keep(self) -> Result<(), FsError> {
        self.closing.keep()?;
        self.outside.keep();
        Ok(())
    }
}

/// Waits for the changes in progress on this node, blocks further ones, and makes the journal clean.
///
/// # Errors
/// `Frozen`, `Unmounting`; device errors, `Corrupt`, `Withdrawn`. Changes then resume.
pub(crate) async fn stop_changes(volume: &Volume) -> Result<Stopped<'_>, FsError> {
    if volume.gate.is_closed() {
        return Err(FsError::Frozen);
    }
    // Complete a pending orphan scan first. It changes the volume without a permit from the barrier.
    survey::survey(volume).await?;
    let outside = unless_interrupted(volume.glocks.freeze()).await?;
    let stopped = Stopped { closing: volume.gate.close().await?, outside };
    if !volume.options.read_only {
        crate::peers::deferred::release_all(volume).await?;
        clean::settle(volume).await?;
    }
    Ok(stopped)
}

/// As [`stop_changes`], with a timeout. A change in progress may be waiting for a failed node, while all further
/// changes wait for the freeze.
///
/// # Errors
/// `Unanswered` on the timeout; otherwise as [`stop_changes`].
pub(crate) async fn stop_in_time(volume: &Volume) -> Result<Stopped<'_>, FsError> {
    patiently(&volume.env, STOP_MAX, stop_changes(volume)).await?.ok_or(FsError::Unanswered)
}

/// Allows changes again. Returns whether they were stopped.
pub(crate) fn go_on(volume: &Volume) -> bool {
    let were_stopped = volume.gate.open();
    if were_stopped {
        volume.glocks.thaw();
        // Wake the task that frees orphans, whose work the freeze has postponed.
        volume.refs.wake.notify_one();
    }
    were_stopped
}

/// Stops the changes of all nodes. It takes each peer's node glock exclusively, which the peer demotes only after it
/// has stopped its changes (`peers/node_glock.rs`).
///
/// # Errors
/// `Frozen`, `Unmounting`; `Unanswered` if a peer has not stopped its changes in time; device errors, `Corrupt`,
/// `Withdrawn`.
pub(crate) async fn freeze(volume: &Volume) -> Result<(), FsError> {
    if volume.is_frozen() {
        return Err(FsError::Frozen);
    }
    let mut journals = 0;
    let stopped = async {
        // The mount glock keeps other nodes from mounting or freezing meanwhile.
        let lock = async |name| {
            let lock = volume.glocks.lock(name, Mode::Exclusive);
            patiently(&volume.env, STOP_MAX, lock).await?.ok_or(FsError::Unanswered)
        };
        let _mounting = lock(Name::MOUNT).await?;
        if volume.is_frozen() {
            return Err(FsError::Frozen);
        }
        journals = if volume.glocks.is_shared() { journals::count(volume).await? } else { 0 };
        let ask = |jid| lock(Name::node(jid));
        let asked = futures_util::stream::iter(others(volume, journals)).map(ask).buffer_unordered(ASKED_AT_ONCE);
        // Await all requests, even if one fails. The guards keep the peers from regaining their glocks before this node
        // has stopped too.
        let answers: Vec<_> = asked.collect().await;
        let _locks = answers.into_iter().collect::<Result<Vec<_>, _>>()?;
        let _turn = volume.settling.lock().await;
        stop_in_time(volume).await?.keep()
    };
    let stopped = stopped.await;
    if stopped.is_err() {
        release(volume, journals);
    } else {
        *volume.frozen_journals.lock() = journals;
    }
    stopped
}

/// Undoes [`freeze`]. Returns whether this node had frozen the volume.
pub(crate) fn thaw(volume: &Volume) -> bool {
    let was_frozen = !*volume.frozen_elsewhere.borrow() && go_on(volume);
    if was_frozen {
        release(volume, std::mem::take(&mut *volume.frozen_journals.lock()));
    }
    was_frozen
}

/// The numbers of all journals except this node's, whether or not a peer uses them.
fn others(volume: &Volume, journals: u32) -> impl Iterator<Item = u32> + use<> {
    let own = volume.journal.jid();
    (0..journals).filter(move |jid| *jid != own)
}

fn release(volume: &Volume, journals: u32) {
    others(volume, journals).for_each(|jid| volume.glocks.demands().add(Name::node(jid), Mode::Unlocked));
}
