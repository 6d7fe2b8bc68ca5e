//! Files mapped into memory.
#![allow(unsafe_code)] // mmap has no safe form.

use std::fs::File;

use rustix::mm::{MapFlags, MsyncFlags, ProtFlags, mmap, msync, munmap};

/// A shared mapping of the start of a file.
#[derive(Debug)]
pub struct Mapping {
    at: *mut u8,
    len: usize,
}

impl Mapping {
    /// Maps `len` bytes, which must be within the file, for reading and writing.
    ///
    /// # Panics
    /// When the kernel refuses.
    #[track_caller]
    #[must_use]
    pub fn shared(file: &File, len: usize) -> Self {
        Self::new(file, len, ProtFlags::READ | ProtFlags::WRITE)
    }

    /// The same for reading only.
    ///
    /// # Panics
    /// When the kernel refuses.
    #[track_caller]
    #[must_use]
    pub fn to_read(file: &File, len: usize) -> Self {
        Self::new(file, len, ProtFlags::READ)
    }

    #[track_caller]
    fn new(file: &File, len: usize, protection: ProtFlags) -> Self {
        // SAFETY: a new mapping at an address of the kernel's choice replaces nothing.
        let at = unsafe { mmap(std::ptr::null_mut(), len, protection, MapFlags::SHARED, file, 0) };
        Self { at: at.expect("mmap").cast(), len }
    }

    /// Loads the number at offset `at` in one access.
    ///
    /// # Panics
    /// When it is outside the mapping, or not aligned.
    #[must_use]
    pub fn load(&self, at: usize) -> u64 {
        assert!(at.is_multiple_of(8) && at + 8 <= self.len, "outside the mapping");
        // SAFETY: inside the mapping and aligned, as asserted; volatile, as the file may change.
        unsafe { self.at.add(at).cast::<u64>().read_volatile() }
    }

    /// Stores a number at offset `at` in one access.
    ///
    /// # Panics
    /// As [`Mapping::load`].
    pub fn store(&self, at: usize, number: u64) {
        assert!(at.is_multiple_of(8) && at + 8 <= self.len, "outside the mapping");
        // SAFETY: inside the mapping and aligned, as asserted; no reference into it exists.
        unsafe { self.at.add(at).cast::<u64>().write_volatile(number) };
    }

    /// A copy of the mapped bytes.
    #[must_use]
    pub fn bytes(&self) -> Vec<u8> {
        // SAFETY: the mapping is `len` bytes long and lives as long as `self`; volatile, as the file may change.
        (0..self.len).map(|index| unsafe { self.at.add(index).read_volatile() }).collect()
    }

    /// Stores `bytes` at offset `at`.
    ///
    /// # Panics
    /// When they are not all inside the mapping.
    pub fn write(&mut self, at: usize, bytes: &[u8]) {
        assert!(at + bytes.len() <= self.len, "outside the mapping");
        for (index, byte) in bytes.iter().enumerate() {
            // SAFETY: inside the mapping, as asserted; no reference into it exists.
            unsafe { self.at.add(at + index).write_volatile(*byte) };
        }
    }

    /// The mapping as the buffer of a system call.
    pub const fn as_buffer(&mut self) -> &mut [u8] {
        // SAFETY: the mapping is `len` bytes long and lives as long as `self`, which is borrowed exclusively.
        unsafe { std::slice::from_raw_parts_mut(self.at, self.len) }
    }

    /// Writes the dirty pages to the file with msync(2).
    ///
    /// # Panics
    /// When the kernel refuses.
    pub fn sync(&self) {
        // SAFETY: the range is exactly the mapping.
        unsafe { msync(self.at.cast(), self.len, MsyncFlags::SYNC) }.expect("msync");
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        // SAFETY: the range is exactly the mapping, which is not used afterwards.
        let _ = unsafe { munmap(self.at.cast(), self.len) };
    }
}
