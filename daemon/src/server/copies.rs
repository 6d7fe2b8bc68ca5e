//! Keeps the tree copies of clients between their steps.
//!
//! A copy works only during a request, so a client that dies leaves nothing running.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use control::ErrorReply;
use control::copy::{BUSY_KEPT, Report, State};
use fs_core::error::FsError;
use fs_core::fs::Fs;
use fs_core::fs::tree_copy::{Outcome, Progress, TreeCopy};
use fs_core::types::addr::InodeNo;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::control::fs_error_reply;

/// The most copies that wait for their next step.
const WAITING_MAX: usize = 64;
/// How long an unfinished copy waits.
const UNFINISHED_KEPT: Duration = Duration::from_secs(30);

/// A copy between two steps. Dropping the sender stops the timer that would end it.
type WaitingCopy = (TreeCopy, oneshot::Sender<()>);

pub(crate) struct TreeCopies {
    fs: Arc<Fs>,
    /// By the scratch directory.
    waiting: Arc<Mutex<BTreeMap<InodeNo, WaitingCopy>>>,
}

impl TreeCopies {
    pub(super) fn new(fs: Arc<Fs>) -> Self {
        Self { fs, waiting: Arc::default() }
    }

    /// Runs the next step of the copy in `scratch`, or its first one.
    pub(super) async fn step(&self, source: u64, scratch: u64, is_point_in_time: bool) -> Result<Report, ErrorReply> {
        let (source, scratch) =
            InodeNo::new(source).zip(InodeNo::new(scratch)).ok_or(fs_error_reply(FsError::Stale))?;
        let waiting = self.waiting.lock().remove(&scratch).map(|(copy, _)| copy);
        let mut copy = match waiting {
            Some(copy) => copy,
            None if self.waiting.lock().len() >= WAITING_MAX => {
                let message =
                    format!("this node has {WAITING_MAX} unfinished copies; a retry succeeds once one has ended");
                return Err(ErrorReply { errno: libc::EAGAIN, message });
            }
            None => TreeCopy::begin(Arc::clone(&self.fs), source, scratch, is_point_in_time)
                .await
                .map_err(fs_error_reply)?,
        };
        let state = copy.step().await.map(state_of);
        let Progress { inodes, used_bytes, read_bytes, .. } = copy.progress();
        match state {
            Ok(State::Unfinished) => self.keep(scratch, copy, UNFINISHED_KEPT),
            Ok(State::Busy { .. }) => self.keep(scratch, copy, BUSY_KEPT + UNFINISHED_KEPT),
            _ => copy.end().await,
        }
        Ok(Report { state: state.map_err(fs_error_reply)?, inodes, used_bytes, read_bytes })
    }

    fn keep(&self, scratch: InodeNo, copy: TreeCopy, time: Duration) {
        let (sender, resumed) = oneshot::channel();
        self.waiting.lock().insert(scratch, (copy, sender));
        let waiting = Arc::downgrade(&self.waiting);
        tokio::spawn(async move {
            if timeout(time, resumed).await.is_err()
                && let Some((copy, _)) = waiting.upgrade().and_then(|waiting| waiting.lock().remove(&scratch))
            {
                copy.end().await;
            }
        });
    }
}

fn state_of(outcome: Outcome) -> State {
    match outcome {
        Outcome::Complete { paused } => {
            State::Complete { paused_ms: paused.as_millis().try_into().unwrap_or(u64::MAX) }
        }
        Outcome::Busy { path, was_paused } => State::Busy { path: path.escape_ascii().to_string(), was_paused },
        _ => State::Unfinished,
    }
}
