//! Chooses the timeouts that replies give to attributes.
//!
//! A short timeout ends within the lease. A closed file's attributes can get a long one (they are *retained*), under
//! the invariants of `dentries::retention`.

use std::time::Duration;

use fs_core::types::attr::{Attr, FileKind};
use fuse::{FuseNodeId, Requester};

use super::state::AttributeTimeout;
use crate::coherence::Coherence;
use crate::coherence::cache::KernelCache;
use crate::coherence::glock_history::Ticket;
use crate::coherence::table::{CacheTable, CachedInode};
use crate::coherence::timeouts::{CacheTime, TIMEOUT_LONG, TIMEOUT_MAX};

/// A file that was opened after this many consecutive refreshes gets short timeouts, which its next OPEN need not
/// invalidate. In READDIRPLUS, which renews timeouts cheaply, one open suffices.
const OPENS_MAX: u8 = 3;

impl CacheTable {
    pub(in super::super) fn timeout(&mut self, node: FuseNodeId) -> Option<&mut AttributeTimeout> {
        self.inodes.get_mut(&node).map(|inode| &mut inode.timeout)
    }

    /// Returns and records the timeout, at most `limit`, for attributes that were read after `ticket` was taken. It is
    /// zero if a demotion or a local update may have outdated them since.
    pub(in super::super) fn grant_attributes(
        &mut self,
        (node, attr): (FuseNodeId, &Attr),
        ticket: Ticket,
        limit: Duration,
        now: CacheTime,
    ) -> Duration {
        let is_directory = attr.kind == FileKind::Directory;
        let needs_request = is_directory && self.needs_getattr(node, now);
        if limit.is_zero() || attr.is_passing || needs_request {
            return Duration::ZERO;
        }
        let Some(CachedInode { glock, timeout, .. }) = self.inodes.get_mut(&node).map(Box::as_mut) else {
            return Duration::ZERO;
        };
        // The kernel marks attributes valid before it stores them, so caching a file that peers keep changing would let
        // a concurrent stat(2) see the previous ones. A contended directory is still cached, because every path through
        // it needs its attributes.
        let is_outdated = !glock.is_held_since(ticket) || timeout.updates > 0 || timeout.updated > ticket;
        if is_outdated || !is_directory && glock.is_contended(now) {
            return Duration::ZERO;
        }
        timeout.is_retained &= timeout.expiry.is_some();
        timeout.expiry = timeout.expiry.max(Some(now + limit));
        self.attributes.last_expiry = self.attributes.last_expiry.max(now + limit);
        limit
    }

    /// Extends the timeout that `grant_attributes` has just returned for a regular file to a long one, if that is
    /// allowed.
    fn retain_attributes(&mut self, node: FuseNodeId, is_readdirplus: bool) -> Option<Duration> {
        if !self.dentries.allows_long_timeouts() {
            return None;
        }
        let timeout = &mut self.inodes.get_mut(&node).filter(|inode| !inode.file.is_open())?.timeout;
        let was_opened = std::mem::take(&mut timeout.was_opened);
        timeout.opens = if was_opened { timeout.opens.saturating_add(1) } else { 0 };
        // Without an expiry, a demotion or an update has invalidated the attributes since.
        timeout.expiry.filter(|_| timeout.opens < if is_readdirplus { 1 } else { OPENS_MAX })?;
        timeout.is_retained = true;
        if was_opened {
            self.note_long_file(node);
        }
        Some(TIMEOUT_LONG)
    }

    /// Records an open of a file. Returns whether its attributes have a long timeout, and so must be invalidated.
    pub(in super::super) fn note_open(&mut self, node: FuseNodeId) -> bool {
        let Some(timeout) = self.timeout(node) else { return false };
        let is_first = !std::mem::replace(&mut timeout.was_opened, true);
        let is_retained = timeout.is_retained;
        if is_first {
            self.note_short_file(node);
        }
        is_retained
    }

    /// Records that a local request is about to change attributes. A peer can read the new values before the kernel has
    /// applied the reply, so the cached ones must be invalidated first. Returns whether they have had a timeout.
    pub(super) fn begin_update(&mut self, node: FuseNodeId) -> bool {
        self.timeout(node).is_some_and(|timeout| {
            timeout.updates += 1;
            timeout.expiry.is_some()
        })
    }

    pub(super) fn end_update(&mut self, node: FuseNodeId) {
        let ticket = self.tick();
        if let Some(timeout) = self.timeout(node) {
            timeout.updates = timeout.updates.saturating_sub(1);
            timeout.updated = ticket;
        }
    }

    /// The inodes whose attributes may not have expired.
    pub(super) fn with_timeout(&self, now: CacheTime) -> Vec<FuseNodeId> {
        self.select(|inode| {
            inode.timeout.expiry.is_some_and(|expiry| inode.timeout.is_retained || now < expiry + TIMEOUT_MAX)
        })
    }
}

impl KernelCache {
    pub(in super::super) fn attribute_timeout(
        &self,
        requester: &Requester,
        node: FuseNodeId,
        attr: &Attr,
        ticket: Ticket,
        limit: Duration,
    ) -> Duration {
        // The reply to a probe may repeat an earlier reply, so it must not be cached.
        if self.may_be_stale(node) || self.serves_probe(requester) {
            return Duration::ZERO;
        }
        self.table.lock().grant_attributes((node, attr), ticket, limit.min(self.timeout_limit()), self.now())
    }

    /// Returns a long timeout instead of `timeout` if the attributes are those of a closed file that qualifies.
    pub(in super::super) fn retain_attributes(
        &self,
        node: FuseNodeId,
        attr: &Attr,
        timeout: Duration,
        is_readdirplus: bool,
    ) -> Duration {
        if timeout.is_zero() || attr.kind != FileKind::Regular {
            return timeout;
        }
        self.table.lock().retain_attributes(node, is_readdirplus).unwrap_or(timeout)
    }
}

impl Coherence {
    /// Records that the kernel is about to read an ACL, which it caches without a timeout.
    pub(crate) fn note_acl_read(&self, node: FuseNodeId) {
        if let Some(cache) = self.shared()
            && let Some(timeout) = cache.table.lock().timeout(node)
        {
            timeout.note_acl();
        }
    }
}
