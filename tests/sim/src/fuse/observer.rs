//! Records the values that programs read. After each operation it also reads the values that each kernel would serve
//! from its caches at that instant, so it finds a stale cache even if no program reads it in time.

use std::sync::Arc;

use fuse::Errno;

use super::Cluster;
use super::kernel::{Inode, Kernel};
use super::layout::{self, FIXED_CELLS, HOLE, directory_name, entry_name, file_name, mode_value, size_value};
use crate::executor::{MS, Micros, Pid};
use crate::history::Object;
use crate::linearize::{Action, NAMES};

/// The caches of an object are read for this long after a change.
const OBSERVED_FOR: Micros = 100 * MS;

/// A write(2) through the page cache. The kernel copies its data there before the daemon knows of it.
pub(super) struct WriteThrough {
    pid: Pid,
    stamp: u32,
    cells: Vec<Object>,
    returned_at: Micros,
}

impl Cluster {
    pub(super) fn begin_write_through(&self, pid: Pid, stamp: u32, cells: Vec<Object>) {
        self.writes_through.lock().push(WriteThrough { pid, stamp, cells, returned_at: Micros::MAX });
        self.unordered.lock().insert(stamp);
    }

    pub(super) fn end_write_through(&self, stamp: u32, now: Micros) {
        self.writes_through.lock().iter_mut().filter(|write| write.stamp == stamp).for_each(|it| it.returned_at = now);
        self.unordered.lock().remove(&stamp);
    }

    /// Whether a store that began at `began` has raced with a write-through of the same bytes on its node.
    pub(super) fn is_racing(&self, pid: Pid, cell: Object, began: Micros) -> bool {
        let races =
            |write: &WriteThrough| write.pid == pid && write.returned_at >= began && write.cells.contains(&cell);
        self.writes_through.lock().iter().any(races)
    }

    /// The result of reading a cell. Nothing is recorded for the data of a write-through in progress, or of a store
    /// that raced with one: the writer's node sees it before the peers do.
    pub(super) fn read_cell(
        &self,
        kernel: &Kernel,
        object: Object,
        data: &[u8],
        is_mapped: bool,
    ) -> Option<(Object, Action)> {
        let stamp = data.first_chunk().map_or(0, |stamp| u32::from_be_bytes(*stamp));
        if data != layout::pattern(stamp, data.len() as u64) {
            kernel.process.sim.fail(format!("{object:?} contains bytes that no program has written there"));
        }
        // The end of the file may be known from a glimpse. A mapping shows zeroes beyond it.
        let action = match object {
            _ if data.is_empty() => Action::Glimpse(0),
            Object::Sector { index: FIXED_CELLS.., .. } if stamp == 0 && is_mapped => Action::AtMost(HOLE),
            Object::Sector { index: FIXED_CELLS.., .. } if stamp == 0 => Action::Glimpse(HOLE),
            // A local truncation removes the pages only after its reply.
            Object::Sector { file, index: FIXED_CELLS.. } if kernel.named_inode(&file_name(file))?.is_resizing() => {
                return None;
            }
            _ => Action::Read(stamp),
        };
        // A read(2) dirties its pinned page only when it returns. Until then, only the mapping shows its data.
        let is_unordered = self.unordered.lock().contains(&stamp) || self.copying.lock().contains(&stamp);
        (!is_unordered).then_some((object, action))
    }

    pub(super) fn note_changes(&self, actions: &[(Object, Action)], now: Micros) {
        let changes = actions.iter().filter(|(_, action)| action.is_change());
        self.changed_at.lock().extend(changes.map(|(object, _)| (*object, now)));
    }

    pub(super) fn read_caches(&self, object: Object, now: Micros) {
        if self.changed_at.lock().get(&object).is_none_or(|changed| now - changed > OBSERVED_FOR) {
            return;
        }
        for kernel in self.kernels() {
            let actions = self.cached(&kernel, object).unwrap_or_default();
            if !actions.is_empty() {
                let (sim, pid) = (&kernel.process.sim, kernel.daemon().pid);
                tracing::debug!("the kernel of process {pid} has cached:");
                sim.count("observed caches");
                sim.history.complete(sim.history.invoke(pid, &[]), &actions);
            }
        }
    }

    fn cached(&self, kernel: &Kernel, object: Object) -> Option<Vec<(Object, Action)>> {
        // A program may have any of these open.
        let open = |name: Vec<u8>| kernel.named_inode(&name);
        let attributes = |file| kernel.cached_attributes(&*open(file_name(file))?);
        let value = match object {
            Object::Owner { file } => attributes(file)?.uid,
            Object::Mode { file } => mode_value(attributes(file)?.permissions),
            Object::Size { file } => size_value(attributes(file)?.size_bytes),
            Object::Sector { file, index } => {
                let data = kernel.cached_data(&*open(file_name(file))?, &layout::cell(index), true)?;
                return Some(self.read_cell(kernel, object, &data, true).into_iter().collect());
            }
            Object::Directory(directory) => {
                let parent = open(directory_name(directory))?;
                let seen = |name| Some((object, seen(name, kernel.cached_lookup((&parent, &entry_name(name)))?)));
                return Some((0..NAMES).filter_map(seen).collect());
            }
            _ => return None,
        };
        Some(vec![(object, Action::Glimpse(value))])
    }
}

/// The result of reading `i_size`. A local append adds its length to that, whatever peers have appended.
pub(super) const fn kernel_size(file: usize, size: u64) -> (Object, Action) {
    let value = size_value(size);
    (Object::Size { file }, if layout::is_log(file) { Action::AtMost(value) } else { Action::Glimpse(value) })
}

/// The owner of a created file is the stamp of its creation.
pub(super) fn seen(name: usize, found: Result<Arc<Inode>, Errno>) -> Action {
    Action::Seen { name, stamp: found.ok().and_then(|inode| inode.attributes()).map_or(0, |attr| attr.uid) }
}
