//! Delays a demotion until the system call that has last changed the file has left the kernel.
//!
//! The kernel splits a large append into several requests, and a peer's append must not land between them. After the
//! reply to a SETATTR, LINK or FALLOCATE, it sets `i_size` and truncates the pages beyond, which must not hold a peer's
//! later data. A probe that passes the inode lock shows that such a call has ended.

use std::sync::Arc;

use fuse::{FuseNodeId, Requester};

use crate::coherence::Coherence;
use crate::coherence::cache::{KernelCache, POLL};
use crate::coherence::file::ranges::ALL;
use crate::coherence::file::{File, KernelSize};
use crate::coherence::kernel::Action;
use crate::coherence::timeouts::{CALL_MAX, YIELD_MAX};

impl KernelCache {
    /// Waits while `is_unfinished` holds for the call that has the inode lock. Once that call has its reply, the wait
    /// is limited to [`CALL_MAX`].
    pub(in super::super) async fn await_call_end(
        self: &Arc<Self>,
        node: FuseNodeId,
        is_unfinished: impl Fn(&KernelSize) -> bool,
    ) {
        let is_unfinished = |file: &File| is_unfinished(&file.size);
        if !self.file(node, is_unfinished) {
            return;
        }
        tracing::debug!(inode = node.0, "waiting for the end of a system call");
        let pass = async {
            loop {
                let replied = self.file(node, |file| (!file.size.is_serving()).then(|| file.size.last_request()));
                // The probe's own request ends the call, except where it sends none, as on a read-only mount.
                self.probe(Requester::none(), node, Action::PassInodeLock).await.ok();
                if let Some(request) = replied {
                    self.update_file(node, |file| file.size.note_unlocked_after(request));
                }
                self.clock.sleep(POLL).await;
            }
        };
        let expire = async {
            let mut until = self.now() + CALL_MAX;
            while self.now() < until {
                self.clock.sleep(POLL).await;
                // Not each request that proves the end of the call wakes the waiters.
                if !self.file(node, is_unfinished) {
                    return;
                }
                // The call may be waiting in the kernel for the page of a READ.
                self.admit_parked(node, &ALL);
                // On a frozen volume, the next part of an append waits for the thaw.
                if self.file(node, |file| file.size.is_serving()) && !self.is_frozen() {
                    until = self.now() + CALL_MAX;
                }
            }
            tracing::debug!(inode = node.0, "the inode lock stays taken");
            self.with_file(node, |file| file.size.release_glock());
        };
        tokio::select! {
            biased;
            () = self.wait_while(node, is_unfinished) => {}
            () = pass => {}
            () = expire => {}
        }
    }

    /// Delays a request that begins a new call while a demotion is about to pass. The limit is needed because the
    /// demotion can wait for the request's pages.
    pub(in super::super) async fn yield_to_demotion(&self, node: FuseNodeId) {
        self.yield_while(node, (YIELD_MAX, "a demotion waits"), File::has_due_demotion).await;
    }
}

impl Coherence {
    /// Whether the running request is a probe that has only come to take the inode lock.
    pub(crate) fn passes_inode_lock(&self, requester: &Requester, node: FuseNodeId) -> bool {
        let cache = self.shared().filter(|cache| cache.serves_probe(requester));
        cache.inspect(|cache| cache.update_file(node, |file| file.size.note_no_writer(true))).is_some()
    }
}
