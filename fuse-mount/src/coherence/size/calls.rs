//! Delays a demotion until the system call that has last changed the file has left the kernel.
//!
//! The kernel splits a large append into several requests, and a peer's append must not land between them. After the
//! reply to a SETATTR, LINK or FALLOCATE, it sets `i_size` and truncates the pages beyond, which must not hold a peer's
//! later data. A probe that passes the inode lock shows that such a call has ended.

use std::sync::Arc;

use fuse::{FuseNodeId, Requester};

use super::KernelSize;
use crate::coherence::Coherence;
use crate::coherence::cache::{KernelCache, POLL};
use crate::coherence::kernel::Action;
use crate::coherence::pages::ALL;
use crate::coherence::table::CacheTable;
use crate::coherence::timeouts::{CALL_MAX, YIELD_MAX};

impl CacheTable {
    /// Whether a demotion must wait for the end of a call. Nothing acts on the size of a closed file, but its peers may
    /// still be learning that.
    pub(in super::super) fn has_unfinished_call(&self, node: FuseNodeId) -> bool {
        let keeps_glock = |size: &KernelSize| size.keeps_glock() && (size.is_serving() || self.is_open(node));
        self.size(node).is_some_and(keeps_glock) && !mutant!(DemoteWithinCall)
    }
}

/// A demotion that has had to wait for a call. Further calls that would keep the glock yield to it.
pub(in super::super) struct WaitingDemotion<'a>(&'a KernelCache, FuseNodeId);

impl<'a> WaitingDemotion<'a> {
    pub(in super::super) fn new(cache: &'a KernelCache, node: FuseNodeId) -> Self {
        cache.with_size(node, |size, _| size.demotions += 1);
        Self(cache, node)
    }
}

impl Drop for WaitingDemotion<'_> {
    fn drop(&mut self) {
        self.0.update_size(self.1, |size, _| size.demotions = size.demotions.saturating_sub(1));
    }
}

impl KernelCache {
    /// Waits while `is_unfinished` holds for the call that has the inode lock. Once that call has its reply, the wait
    /// is limited to [`CALL_MAX`].
    pub(in super::super) async fn await_call_end(
        self: &Arc<Self>,
        node: FuseNodeId,
        is_unfinished: impl Fn(&KernelSize) -> bool,
    ) {
        if !self.size_matches(node, &is_unfinished) {
            return;
        }
        tracing::debug!(inode = node.0, "waiting for the end of a system call");
        let pass = async {
            loop {
                let replied =
                    self.with_size(node, |size, _| (!size.is_serving()).then(|| size.last_request())).flatten();
                // The probe's own request ends the call, except where it sends none, as on a read-only mount.
                self.probe(Requester::none(), node, Action::PassInodeLock).await.ok();
                if let Some(request) = replied {
                    self.update_size(node, |size, _| size.note_unlocked_after(request));
                }
                self.clock.sleep(POLL).await;
            }
        };
        let expire = async {
            let mut until = self.now() + CALL_MAX;
            while self.now() < until {
                self.clock.sleep(POLL).await;
                // Not each request that proves the end of the call wakes the waiters.
                if !self.size_matches(node, &is_unfinished) {
                    return;
                }
                // The call may be waiting in the kernel for the page of a READ.
                self.admit_parked(node, &ALL);
                // On a frozen volume, the next part of an append waits for the thaw.
                if self.size_matches(node, KernelSize::is_serving) && !self.is_frozen() {
                    until = self.now() + CALL_MAX;
                }
            }
            tracing::debug!(inode = node.0, "the inode lock stays taken");
            self.with_size(node, |size, _| size.release_glock());
        };
        tokio::select! {
            biased;
            () = self.wait_until(|table| !table.size(node).is_some_and(&is_unfinished)) => {}
            () = pass => {}
            () = expire => {}
        }
    }

    /// Delays a request that begins a new call while a demotion is about to pass. The limit is needed because the
    /// demotion can wait for the request's pages.
    pub(in super::super) async fn yield_to_demotion(&self, node: FuseNodeId) {
        let must_yield = |size: &KernelSize| size.demotions > 0 && !size.keeps_glock();
        if self.size_matches(node, must_yield) {
            tracing::debug!(inode = node.0, reason = "a demotion waits", "change waits");
            self.clock.timeout(YIELD_MAX, self.wait_until(|table| !table.size(node).is_some_and(must_yield))).await;
        }
    }
}

impl Coherence {
    /// Whether the running request is a probe that has only come to take the inode lock.
    pub(crate) fn passes_inode_lock(&self, requester: &Requester, node: FuseNodeId) -> bool {
        let cache = self.shared().filter(|cache| cache.serves_probe(requester));
        cache.inspect(|cache| cache.update_size(node, |size, _| size.note_no_writer(true))).is_some()
    }
}
