//! The policy of a mount without peers. The kernel itself drops what its own requests change, so the daemon keeps no
//! record of its caches.

use std::collections::HashSet;
use std::ops::Range;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;

use super::Mode;
use super::kernel::Kernel;
use super::replies::{FOREVER, SHORT};
use crate::kernel::{Inventory, NodeId, Opened};

#[derive(Debug)]
pub(super) struct Unshared {
    /// Of all attributes and dentries.
    pub(super) timeout: Duration,
    /// Set on a `single` mount.
    pub(super) inventory: OnceLock<Inventory>,
    /// The files of which the kernel has written back a mapping.
    pub(super) written_back: Mutex<HashSet<NodeId>>,
    /// Files with an invalidation in progress, once for each.
    invalidating: Arc<Mutex<Vec<NodeId>>>,
}

impl Unshared {
    pub(super) fn new(mode: Mode) -> Self {
        let timeout = match mode {
            Mode::Private | Mode::Single => FOREVER,
            Mode::Unseen => SHORT,
            Mode::Strict | Mode::Cached => Duration::ZERO,
        };
        Self { timeout, inventory: OnceLock::new(), written_back: Mutex::default(), invalidating: Arc::default() }
    }

    /// A reply is about to give the kernel a reference to `node`.
    pub(super) fn count_lookup(&self, node: NodeId) {
        self.inventory.get().inspect(|inventory| inventory.count_lookup(node));
    }

    pub(super) fn forget(&self, node: NodeId, count: u64) {
        self.written_back.lock().remove(&node);
        self.inventory.get().inspect(|inventory| inventory.forget(node, count));
    }

    /// An open that could overtake an invalidation drops the pages itself.
    pub(super) fn open(&self, node: NodeId) -> Opened {
        Opened { keep_cache: !self.invalidating.lock().contains(&node), direct: false, handle: 0 }
    }

    /// A cached write is about to fail, and Linux 7.3 would keep showing its data. The invalidation completes when the
    /// kernel unlocks the pages after the reply.
    pub(super) fn write_failed(&self, kernel: &dyn Kernel, node: NodeId, range: Range<u64>) {
        let files = Arc::clone(&self.invalidating);
        files.lock().push(node);
        let invalidation = kernel.invalidate_pages(node, range);
        tokio::spawn(async move {
            invalidation.await;
            let mut files = files.lock();
            if let Some(this) = files.iter().position(|file| *file == node) {
                files.swap_remove(this);
            }
        });
    }
}
