//! Keeps *reports*, the replies to GETATTR, LOOKUP and READDIRPLUS, from changing the size or the mtime of an open
//! file.
//!
//! A thread that applies another size truncates and zeroes pages by it, however late it runs. For another mtime it
//! drops all pages, also a last page that a reader holds. So the daemon raises `i_size` itself, makes the kernel
//! discard such a report, and has a probe apply the mtime. stat(2) takes its result from the reply all the same.

use std::sync::Arc;

use fs_core::types::addr::InodeNo;
use fs_core::types::attr::{Attr, FileKind};
use fuse::{Errno, FuseNodeId, Requester};
use futures_util::FutureExt;

use super::watches::Watch;
use crate::coherence::Coherence;
use crate::coherence::cache::KernelCache;
use crate::coherence::file::{File, Task};
use crate::coherence::kernel::Action;
use crate::coherence::probes::unless_killed;

/// A probe applies the mtime after this many discarded reports without a local change. It costs about as much as they
/// do.
const DISCARDS_MAX: u8 = 3;

impl KernelCache {
    /// Decides whether the kernel may apply a report. If not, it is made to discard it.
    pub(in super::super) fn admit_report(
        self: &Arc<Self>,
        requester: &Requester,
        node: FuseNodeId,
        attr: &Attr,
    ) -> bool {
        if attr.kind != FileKind::Regular {
            return true;
        }
        // The attribute barrier needs the kernel to apply its report.
        let is_refresh = self.running_probe(requester).is_some_and(|probe| probe.action == Action::Refresh);
        let mut table = self.table.lock();
        let is_contended = table.is_contended(node, self.now());
        let inode = table.inodes.get_mut(&node).map(Box::as_mut);
        let Some((cached, file)) = inode.and_then(|it| Some((it.attributes.as_mut()?, &it.file))) else { return true };
        let has_size = file.size.exact() == Some(attr.size_bytes);
        let has_mtime = cached.mtime == attr.mtime || !file.has_readers() || mutant!(DropPagesForMtime);
        if is_refresh || cached.is_unreachable || mutant!(ResizeInReport) || !file.is_open() || has_size && has_mtime {
            cached.mtime = attr.mtime;
            return true;
        }
        // A contended file's attributes get no timeout anyway.
        cached.discards = if has_size && !is_contended { (cached.discards + 1) % DISCARDS_MAX } else { 1 };
        let is_apply_due = cached.discards == 0 && !file.runs(Task::ApplyingProbe);
        drop(table);
        if let Some(kernel) = self.kernel() {
            kernel.invalidate_attributes(node);
        }
        if is_apply_due {
            self.apply_attributes(node);
        }
        false
    }

    /// Watches an open file, unless this node holds its glock, whose demotion will do so.
    ///
    /// # Errors
    /// The requester was killed.
    pub(in super::super) async fn watch_unless_held(
        self: &Arc<Self>,
        node: FuseNodeId,
        holds_glock: impl FnOnce() -> bool,
    ) -> Result<(), Errno> {
        let (is_covered, is_demoting) = {
            let table = self.table.lock();
            let is_demoting = table.inodes.get(&node).is_some_and(|inode| inode.glock.demotions > 0);
            (!table.file(node).is_open() || table.watches.is_announced(node), is_demoting)
        };
        if is_covered || !is_demoting && holds_glock() || mutant!(OpenWithoutWatch) {
            return Ok(());
        }
        unless_killed(self.watch(node).map(Ok)).await
    }

    /// Gives the kernel the size of an open file, where a peer may have changed it without telling this node.
    pub(super) async fn refresh(self: &Arc<Self>, node: FuseNodeId) {
        if self.is_open(node) {
            self.watch(node).await;
            self.with_attributes(node, |cached| cached.drop_kept_replies());
            self.probe(Requester::none(), node, Action::Read).await.ok();
            self.attribute_barrier(Requester::none(), node).await.ok();
        } else {
            self.with_file(node, |file| file.size.forget());
        }
    }

    pub(in super::super) fn spawn_refresh(self: &Arc<Self>, node: FuseNodeId) {
        let cache = Arc::clone(self);
        self.clock.spawn(async move { cache.refresh(node).await });
    }
}

impl Coherence {
    /// Gives the kernel the size of a file that is being opened, and is watched if it has to be.
    ///
    /// # Errors
    /// The requester was killed; those of reading the attributes.
    pub(in super::super) async fn prepare_size(
        &self,
        requester: &Requester,
        node: FuseNodeId,
        ino: InodeNo,
    ) -> Result<(), Errno> {
        let Some(cache) = self.shared() else { return Ok(()) };
        let (is_current, is_announced) = {
            let table = cache.table.lock();
            // Attributes keep their timeout only as long as no peer has had the glock exclusively.
            let has_timeout = table.inodes.get(&node).is_some_and(|inode| !inode.timeout.is_cleared());
            let is_known = has_timeout || table.watches.own(node) == Some(Watch::Current);
            let file = table.file(node);
            (is_known && !file.is_being_truncated() && file.size.exact().is_some(), table.watches.is_announced(node))
        };
        if !is_current {
            cache.read_and_report(requester, node, || self.fs.getattr(ino)).await?;
            if is_announced {
                cache.table.lock().watches.note_current(node);
            }
        }
        cache.with_file(node, File::end_open);
        Ok(())
    }

    /// Watches a file that is open without an OPEN, because it is new or inherited, unless this node holds its glock.
    pub(in super::super) async fn watch_new(&self, node: FuseNodeId) {
        let Some((cache, ino)) = self.shared().zip(InodeNo::new(node.0)) else { return };
        // The server of a create has usually had the watch announced before any other node could see the file.
        let was_announced = cache.table.lock().watches.is_announced(node);
        cache.watch_unless_held(node, || self.fs.holds_glock(ino)).await.ok();
        if !was_announced && cache.table.lock().watches.own(node).is_some() {
            cache.spawn_refresh(node);
        }
    }
}
