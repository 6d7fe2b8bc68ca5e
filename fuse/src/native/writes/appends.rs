//! Runs the parts of an append in order, and fails those that follow a failed one.
//!
//! The daemon chooses the offset of each part, so parts that ran concurrently could be stored in the wrong order, and a
//! part that followed a failed one would take its place in the file.

use std::collections::VecDeque;

use fs_core::types::fast::HashMap;
use tokio::sync::oneshot;

use super::{WriteOutcome, WritePart, WritePosition};
use crate::{Errno, FuseNodeId};

/// The number of failed appends that are remembered. The next part follows at once, so this only has to exceed the
/// number of appends that fail together.
const FAILED_APPENDS_MAX: usize = 256;

#[derive(Debug, Default)]
pub(super) struct AppendOrder {
    /// The newest running part for each file.
    pub(super) last: HashMap<FuseNodeId, LastPart>,
    /// The failed direct appends whose next part may still arrive, the oldest first.
    failed: VecDeque<FailedAppend>,
}

#[derive(Debug)]
pub(super) struct LastPart {
    /// The ID of its request.
    unique: u64,
    outcome: oneshot::Receiver<WriteOutcome>,
}

#[derive(Debug)]
struct FailedAppend {
    /// The position at which its next part would start.
    next: WritePosition,
    errno: Errno,
}

/// Links a running part to the parts before and after it.
#[derive(Debug)]
pub(super) struct Append {
    /// The outcome of the previous part, if that was still running when this one arrived.
    previous: Option<oneshot::Receiver<WriteOutcome>>,
    /// The outcome of the previous part, if that had ended when this one arrived.
    inherited: WriteOutcome,
    ended: oneshot::Sender<WriteOutcome>,
}

impl Append {
    /// Waits for the previous part, and returns its outcome.
    pub(super) async fn wait_for_previous(&mut self) -> WriteOutcome {
        self.inherited?;
        match self.previous.take() {
            Some(previous) => previous.await.unwrap_or(Err(Errno::IO)),
            None => Ok(()),
        }
    }
}

impl AppendOrder {
    pub(super) fn begin(&mut self, part: &WritePart) -> Append {
        let node = part.start.node;
        let (ended, outcome) = oneshot::channel();
        let previous = self.last.insert(node, LastPart { unique: part.unique, outcome });
        let failed = self.failed.iter().find(|failed| failed.next == part.start);
        let inherited = failed.map_or(Ok(()), |failed| Err(failed.errno));
        // This part either carries the failure on, or belongs to a new call.
        self.forget_failure(node);
        Append { previous: previous.map(|previous| previous.outcome), inherited, ended }
    }

    pub(super) fn forget_failure(&mut self, node: FuseNodeId) {
        self.failed.retain(|failed| failed.next.node != node);
    }

    pub(super) fn end(&mut self, part: &WritePart, append: Append, outcome: WriteOutcome) {
        let node = part.start.node;
        let is_last = self.last.get(&node).is_some_and(|last| last.unique == part.unique);
        if !is_last {
            // The next part has arrived, and waits for this outcome.
            append.ended.send(outcome).ok();
            return;
        }
        self.last.remove(&node);
        // Only a direct write can be asynchronous, and so have a further part that the daemon has not read yet.
        if part.is_direct
            && let Err(errno) = outcome
        {
            if self.failed.len() >= FAILED_APPENDS_MAX {
                self.failed.pop_front();
            }
            let offset_bytes = part.start.offset_bytes.saturating_add(part.len_bytes as u64);
            self.failed.push_back(FailedAppend { next: WritePosition { offset_bytes, ..part.start }, errno });
        }
    }
}
