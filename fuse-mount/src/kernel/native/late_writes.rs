//! What kernels before Linux 6.16 still send of pages that they have forgotten. They write back copies of the pages that programs change in mappings, and
//! do not wait for those when they are told to forget: a copy would land on what another node has written meanwhile. So whoever has made such a
//! kernel forget pages waits here until no copy is on its way.
//!
//! Requests arrive in the order in which the kernel sends them, as long as it need not hold back those that no process waits for
//! ([`TransportOptions::background_max`](super::super::TransportOptions)). So it is asked for something behind them all; when that has come, and each thread
//! has told what it had read, all copies are known here, and their ends can be waited for. With the answer to one the kernel may send the next copy
//! of the same page: then all of this begins anew.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;

use parking_lot::{Condvar, Mutex, MutexGuard};

use super::super::NodeId;

/// Copies under way.
#[derive(Debug, Default)]
pub(super) struct LateWrites {
    files: Mutex<HashMap<NodeId, File>>,
    ended: Condvar,
}

#[derive(Debug, Default)]
struct File {
    under_way: Vec<Range<u64>>,
    waiting: usize,
    /// What has come while somebody waits.
    come: Vec<Range<u64>>,
}

fn overlap(copies: &[Range<u64>], range: &Range<u64>) -> bool {
    copies.iter().any(|copy| copy.start < range.end && range.start < copy.end)
}

/// A copy that has arrived. Over when this is dropped, which is to be after the answer.
#[derive(Debug)]
pub(super) struct LateWrite {
    all: Arc<LateWrites>,
    node: NodeId,
    range: Range<u64>,
}

impl LateWrites {
    /// One has arrived.
    pub(super) fn begin(self: &Arc<Self>, node: NodeId, range: Range<u64>) -> LateWrite {
        let mut files = self.files.lock();
        let file = files.entry(node).or_default();
        file.under_way.push(range.clone());
        if file.waiting > 0 {
            file.come.push(range.clone());
        }
        drop(files);
        LateWrite { all: Arc::clone(self), node, range }
    }

    /// Returns when nothing of a range of the file is on its way. `pass` returns when all has arrived that the kernel had sent before; false: nothing
    /// arrives any more.
    pub(super) fn wait(&self, node: NodeId, range: &Range<u64>, pass: impl Fn() -> bool) {
        let mut files = self.files.lock();
        files.entry(node).or_default().waiting += 1;
        let is_under_way =
            |files: &mut HashMap<_, File>| files.get(&node).is_some_and(|file| overlap(&file.under_way, range));
        let come = |files: &HashMap<NodeId, File>, since: usize| {
            let come = files.get(&node).map_or(&[][..], |file| &file.come);
            (come.len(), overlap(come.get(since..).unwrap_or_default(), range))
        };
        loop {
            self.ended.wait_while(&mut files, is_under_way);
            let (before, _) = come(&files, 0);
            let has_passed = MutexGuard::unlocked(&mut files, &pass);
            if !has_passed || !come(&files, before).1 {
                break;
            }
        }
        change(&mut files, node, |file| file.waiting -= 1);
    }
}

fn change(files: &mut HashMap<NodeId, File>, node: NodeId, change: impl FnOnce(&mut File)) {
    let Some(file) = files.get_mut(&node) else { return };
    change(file);
    if file.waiting == 0 {
        file.come.clear();
        if file.under_way.is_empty() {
            files.remove(&node);
        }
    }
}

impl Drop for LateWrite {
    fn drop(&mut self) {
        change(&mut self.all.files.lock(), self.node, |file| {
            if let Some(this) = file.under_way.iter().position(|copy| *copy == self.range) {
                file.under_way.swap_remove(this);
            }
        });
        self.all.ended.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::time::Duration;

    use super::*;

    const NODE: NodeId = NodeId(7);

    #[test]
    fn who_waits_sees_the_end_of_what_was_sent_and_of_what_follows_from_that() {
        let all = Arc::new(LateWrites::default());
        let first = all.begin(NODE, 10..20);
        let (marks, marked) = mpsc::channel();
        let (pass, passes) = mpsc::channel::<bool>();
        let waits = std::thread::spawn({
            let all = Arc::clone(&all);
            move || {
                all.wait(NODE, &(0..11), || {
                    marks.send(()).unwrap();
                    passes.recv().unwrap()
                });
            }
        });
        assert!(marked.recv_timeout(Duration::from_millis(20)).is_err(), "the first one is not answered");
        drop(first);
        marked.recv().unwrap();
        let next = all.begin(NODE, 10..20);
        pass.send(true).unwrap();
        assert!(marked.recv_timeout(Duration::from_millis(20)).is_err(), "the next one is not answered");
        drop(next);
        marked.recv().unwrap();
        drop((all.begin(NodeId(8), 10..20), all.begin(NODE, 11..20)));
        pass.send(true).unwrap();
        waits.join().unwrap();
        assert!(all.files.lock().is_empty());
        let _another = all.begin(NodeId(8), 10..20);
        all.wait(NodeId(8), &(20..30), || false);
    }
}
