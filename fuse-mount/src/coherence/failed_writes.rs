//! Writes that have failed. After an asynchronous one that would have made its file longer, the kernel sets the size that it knew before: then
//! what another node has appended since would be gone.

use std::collections::VecDeque;

use fs_core::attr::SetAttr;
use parking_lot::Mutex;

use crate::kernel::{NodeId, Process};

/// Processes whose last write has failed, the newest last.
#[derive(Debug, Default)]
pub(crate) struct FailedWrites(Mutex<VecDeque<(u32, NodeId)>>);

/// The kernel sets the size at once, so no more are needed than threads whose writes fail at the same time.
const NOTED_MAX: usize = 256;

impl FailedWrites {
    pub(crate) fn note(&self, node: NodeId, process: Process) {
        let mut noted = self.0.lock();
        noted.retain(|(pid, _)| *pid != process.pid);
        noted.push_back((process.pid, node));
        if noted.len() > NOTED_MAX {
            noted.pop_front();
        }
    }

    /// It is the kernel that wants this, and not the process, which may cut a file after such an error as well.
    pub(crate) async fn are_why(&self, node: NodeId, change: &SetAttr, process: Process) -> bool {
        let has_failed = {
            let mut noted = self.0.lock();
            let index = noted.iter().position(|noted| *noted == (process.pid, node));
            index.and_then(|index| noted.remove(index)).is_some()
        };
        let only_size =
            SetAttr { size_bytes: change.size_bytes, drop_privileges: change.drop_privileges, ..SetAttr::default() };
        has_failed
            && change.size_bytes.is_some()
            && *change == only_size
            && process.is_in_asynchronous_call().await
            // The kernel does not always do that, and its threads are used again.
            && !process.is_in_truncate()
    }
}
