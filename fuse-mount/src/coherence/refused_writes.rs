//! Writes that were refused where the kernel keeps content by itself: newer ones (Linux 7.3, not 6.18) go on showing what was not written.

use std::ops::Range;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::kernel::{NodeId, Notifier};

/// Files of which the kernel is forgetting something, once for each time.
#[derive(Debug, Default)]
pub(crate) struct RefusedWrites(Arc<Mutex<Vec<NodeId>>>);

impl RefusedWrites {
    /// To be called before the answer. The kernel has the pages locked until it has that, and forgets them then.
    pub(crate) fn forget(&self, kernel: Notifier, node: NodeId, range: Range<u64>) {
        let files = Arc::clone(&self.0);
        files.lock().push(node);
        tokio::task::spawn_blocking(move || {
            // An error: it does not know the file any more.
            kernel.invalidate_pages(node, range.start, range.end - range.start).ok();
            let mut files = files.lock();
            if let Some(this) = files.iter().position(|file| *file == node) {
                files.swap_remove(this);
            }
        });
    }

    /// Whoever opens the file now may be faster than that.
    pub(crate) fn is_forgetting(&self, node: NodeId) -> bool {
        self.0.lock().contains(&node)
    }
}
