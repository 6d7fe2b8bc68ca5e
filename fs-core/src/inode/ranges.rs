//! Locks on block ranges of a file, among the local holders of its glock.
//!
//! Reads and [direct overwrites](crate::ops::overwrite) hold the glock shared. These locks keep a read from seeing part
//! of an overwrite, and two writes of one block from being in flight together. Conflicting requests are granted in
//! order of arrival. A holder waits only for the device and the journal.

use std::collections::VecDeque;
use std::ops::Range;

use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::types::InodeNo;
use crate::types::fast::HashMap;

/// What a holder does with its range.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RangeAccess {
    Read,
    Write,
}

/// The range locks of all files.
#[derive(Debug, Default)]
pub(crate) struct RangeLocks {
    files: Mutex<HashMap<InodeNo, FileRanges>>,
}

#[derive(Debug, Default)]
struct FileRanges {
    /// Holders and waiters, oldest first.
    requests: VecDeque<BlockRangeRequest>,
    next_id: u64,
}

#[derive(Debug)]
struct BlockRangeRequest {
    id: u64,
    blocks: Range<u64>,
    access: RangeAccess,
    /// The number of older requests that conflict with this one.
    blockers: usize,
    grant: Option<oneshot::Sender<()>>,
}

impl BlockRangeRequest {
    fn conflicts_with(&self, other: &Self) -> bool {
        (self.access == RangeAccess::Write || other.access == RangeAccess::Write)
            && self.blocks.start < other.blocks.end
            && other.blocks.start < self.blocks.end
    }
}

/// Holds a range, or a position in its queue.
#[must_use]
pub(crate) struct RangeGuard<'a> {
    locks: &'a RangeLocks,
    ino: InodeNo,
    id: u64,
}

impl RangeLocks {
    /// Locks logical blocks of `ino`, whose glock the caller holds.
    pub(crate) async fn lock(&self, ino: InodeNo, blocks: Range<u64>, access: RangeAccess) -> RangeGuard<'_> {
        let (guard, granted) = {
            let mut files = self.files.lock();
            let file = files.entry(ino).or_default();
            let mut request = BlockRangeRequest { id: file.next_id, blocks, access, blockers: 0, grant: None };
            file.next_id += 1;
            request.blockers = file.requests.iter().filter(|older| older.conflicts_with(&request)).count();
            let (grant, granted) = (request.blockers > 0).then(oneshot::channel).unzip();
            request.grant = grant;
            let guard = RangeGuard { locks: self, ino, id: request.id };
            file.requests.push_back(request);
            (guard, granted)
        };
        if let Some(granted) = granted {
            // The sender stays in the queue until it has sent.
            granted.await.ok();
        }
        guard
    }
}

impl Drop for RangeGuard<'_> {
    fn drop(&mut self) {
        let mut files = self.locks.files.lock();
        let Some(FileRanges { requests, .. }) = files.get_mut(&self.ino) else { return };
        let Ok(index) = requests.binary_search_by_key(&self.id, |request| request.id) else { return };
        let Some(ended) = requests.remove(index) else { return };
        for younger in requests.range_mut(index..).filter(|younger| younger.conflicts_with(&ended)) {
            younger.blockers -= 1;
            if let Some(grant) = younger.grant.take_if(|_| younger.blockers == 0) {
                grant.send(()).ok();
            }
        }
        if requests.is_empty() {
            files.remove(&self.ino);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn only_conflicting_requests_wait_and_none_is_overtaken() {
        let (locks, [file, other]) = (RangeLocks::default(), [7, 8].map(|number| InodeNo::new(number).unwrap()));
        let lock = |blocks, access| Box::pin(locks.lock(file, blocks, access));
        let readers = [0..4, 2..6].map(|blocks| lock(blocks, RangeAccess::Read).now_or_never().unwrap());
        drop(lock(6..8, RangeAccess::Write).now_or_never().unwrap());
        drop(locks.lock(other, 0..8, RangeAccess::Write).now_or_never().unwrap());
        let (mut writer, mut late_reader) = (lock(3..7, RangeAccess::Write), lock(6..7, RangeAccess::Read));
        for reader in readers {
            assert!((&mut writer).now_or_never().is_none() && (&mut late_reader).now_or_never().is_none());
            assert!(lock(0..8, RangeAccess::Write).now_or_never().is_none(), "this waiter gives up");
            drop(reader);
        }
        let writer = writer.now_or_never().unwrap();
        assert!((&mut late_reader).now_or_never().is_none());
        drop(writer);
        drop(late_reader.now_or_never().unwrap());
        assert!(locks.files.lock().is_empty());
    }
}
