//! A volume that stays as it is for a while, on all nodes.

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

/// How long another node may take to write what it has.
const STOP_MAX: Duration = Duration::from_secs(60);
/// Nodes that are asked at once.
const ASKED_AT_ONCE: usize = 16;

/// No change is under way on this node, and none begins as long as this exists.
pub(crate) struct Stopped<'v> {
    closing: Closing<'v>,
    outside: Outside<'v>,
}

impl Stopped<'_> {
    /// None begins until [`go_on`].
    ///
    /// # Errors
    /// `Unmounting`.
    pub(crate) fn keep(self) -> Result<(), FsError> {
        self.closing.keep()?;
        self.outside.keep();
        Ok(())
    }
}

/// Waits for changes under way, stops others, and writes everything.
///
/// # Errors
/// `Frozen`, `Unmounting`; device errors, `Corrupt`, `Withdrawn`: they go on then.
pub(crate) async fn stop_changes(volume: &Volume) -> Result<Stopped<'_>, FsError> {
    if volume.gate.is_closed() {
        return Err(FsError::Frozen);
    }
    // It changes the volume without passing the gate, once.
    survey::survey(volume).await?;
    let outside = unless_interrupted(volume.glocks.freeze()).await?;
    let stopped = Stopped { closing: volume.gate.close().await?, outside };
    if !volume.options.read_only {
        crate::peers::deferred::release_all(volume).await?;
        clean::settle(volume).await?;
    }
    Ok(stopped)
}

/// The same for a freeze: one of the changes may wait for a node that is dead, and all others wait for the freeze.
///
/// # Errors
/// `Unanswered` then; else as [`stop_changes`].
pub(crate) async fn stop_in_time(volume: &Volume) -> Result<Stopped<'_>, FsError> {
    patiently(&volume.env, STOP_MAX, stop_changes(volume)).await?.ok_or(FsError::Unanswered)
}

/// Changes go on, if they were stopped. Whether they were.
pub(crate) fn go_on(volume: &Volume) -> bool {
    let were_stopped = volume.gate.open();
    if were_stopped {
        volume.glocks.thaw();
        // What has been put off.
        volume.refs.wake.notify_one();
    }
    were_stopped
}

/// Stops the changes of all nodes.
///
/// # Errors
/// `Frozen`, `Unmounting`; `Unanswered` if another node has not stopped its changes; device errors, `Corrupt`, `Withdrawn`.
pub(crate) async fn freeze(volume: &Volume) -> Result<(), FsError> {
    if volume.is_frozen() {
        return Err(FsError::Frozen);
    }
    let mut journals = 0;
    let stopped = async {
        // Nobody mounts meanwhile, and nobody else freezes.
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
        // All are heard, whatever one of them says. Until this node has stopped as well nobody gets his lock back.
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

/// Takes back what [`freeze`] has done. Whether this node had frozen the volume.
pub(crate) fn thaw(volume: &Volume) -> bool {
    let was_frozen = !*volume.frozen_elsewhere.borrow() && go_on(volume);
    if was_frozen {
        release(volume, std::mem::take(&mut *volume.frozen_journals.lock()));
    }
    was_frozen
}

/// The journals of other nodes, whether or not there are any.
fn others(volume: &Volume, journals: u32) -> impl Iterator<Item = u32> + use<> {
    let own = volume.journal.jid();
    (0..journals).filter(move |jid| *jid != own)
}

fn release(volume: &Volume, journals: u32) {
    others(volume, journals).for_each(|jid| volume.glocks.demands().add(Name::node(jid), Mode::Unlocked));
}
