//! Reuses the memory of I/O buffers. The C library's allocator is slow for page-aligned blocks, and their leftovers
//! fragment its heap. A reused buffer also needs no zeroing before a read.

use std::collections::BTreeMap;

use aligned_vec::{AVec, ConstAlign};
use parking_lot::Mutex;

pub(crate) const ALIGN_BYTES: usize = 4096;
const BUFFER_MAX_BYTES: usize = 2 << 20;
/// The limit of the free list. A node frees this much at once when it has flushed the device.
const FREE_MAX_BYTES: usize = 16 << 20;

type AlignedBytes = AVec<u8, ConstAlign<ALIGN_BYTES>>;

static FREE_BUFFERS: Mutex<FreeBuffers> = Mutex::new(FreeBuffers { by_capacity: BTreeMap::new(), bytes: 0 });

struct FreeBuffers {
    by_capacity: BTreeMap<usize, Vec<AlignedBytes>>,
    bytes: usize,
}

impl FreeBuffers {
    fn take(&mut self, capacity: usize) -> Option<AlignedBytes> {
        let buffer = self.by_capacity.get_mut(&capacity)?.pop()?;
        self.bytes -= capacity;
        Some(buffer)
    }

    /// Adds a buffer to the free list. At the limit, buffers of other sizes are freed first.
    fn put(&mut self, buffer: AlignedBytes) {
        let capacity = buffer.capacity();
        while self.bytes + capacity > FREE_MAX_BYTES {
            let other = self.by_capacity.iter().find(|(other, all)| **other != capacity && !all.is_empty());
            let Some((&other, _)) = other else { return };
            self.take(other);
        }
        self.bytes += capacity;
        self.by_capacity.entry(capacity).or_default().push(buffer);
    }
}

/// The capacity for `len_bytes`, if such buffers are reused. It wastes less than a quarter.
fn size_class(len_bytes: usize) -> Option<usize> {
    (ALIGN_BYTES..=BUFFER_MAX_BYTES)
        .contains(&len_bytes)
        .then(|| len_bytes.next_multiple_of(1 << (len_bytes.ilog2() - 2)))
}

/// Aligned bytes.
#[derive(Debug, Clone)]
pub(crate) struct BufferMemory(pub(crate) AlignedBytes);

impl BufferMemory {
    /// Returns memory with capacity for `len_bytes`. A reused buffer keeps its previous length and content.
    pub(crate) fn reuse(len_bytes: usize) -> Self {
        let class = size_class(len_bytes);
        let unused = class.and_then(|capacity| FREE_BUFFERS.lock().take(capacity));
        Self(unused.unwrap_or_else(|| AVec::with_capacity(ALIGN_BYTES, class.unwrap_or(len_bytes))))
    }

    /// Truncates the content, or extends it with zeroes.
    pub(crate) fn resize(&mut self, len_bytes: usize) {
        self.0.truncate(len_bytes);
        // Below opt-level 2, only the `extend_from_slice` of `AVec` avoids a loop over each byte.
        while self.0.len() < len_bytes {
            self.0.extend_from_slice(&[0; ALIGN_BYTES][..ALIGN_BYTES.min(len_bytes - self.0.len())]);
        }
    }
}

impl Drop for BufferMemory {
    fn drop(&mut self) {
        if size_class(self.0.capacity()) == Some(self.0.capacity()) {
            FREE_BUFFERS.lock().put(std::mem::replace(&mut self.0, AVec::new(ALIGN_BYTES)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::device::IoBuf;

    #[test]
    fn full_free_list_evicts_buffers_of_other_sizes() {
        let mut unused = FreeBuffers { by_capacity: BTreeMap::new(), bytes: 0 };
        (0..20).for_each(|_| unused.put(AVec::with_capacity(ALIGN_BYTES, 1 << 20)));
        assert_eq!(unused.bytes, FREE_MAX_BYTES);
        unused.put(AVec::with_capacity(ALIGN_BYTES, 4096));
        assert!(unused.bytes <= FREE_MAX_BYTES && unused.take(4096).is_some() && unused.take(4096).is_none());
    }

    #[test]
    fn reused_memory_does_not_show_in_a_new_buffer() {
        let free_dirty_buffer = || drop(IoBuf::copied_from(&[7; 9000]));
        free_dirty_buffer();
        assert_eq!(*IoBuf::zeroed(8500), [0; 8500]);
        free_dirty_buffer();
        assert!(IoBuf::with_capacity(9000).is_empty());
        free_dirty_buffer();
        assert_eq!([8500, 9500].map(|len| IoBuf::for_read(len).len()), [8500, 9500]);
    }
}
