//! The result of a read.

use block::device::IoBuf;

/// The data of a read: bytes `start..start + len` of an aligned buffer. Dereferences to them.
#[derive(Debug)]
pub struct ReadData {
    buf: IoBuf,
    start: usize,
    len: usize,
}

impl ReadData {
    /// `len` bytes of `buf` from `start` on; both are clamped to the buffer.
    #[must_use]
    pub(crate) fn new(buf: IoBuf, start: usize, len: usize) -> Self {
        let start = start.min(buf.len());
        let len = len.min(buf.len() - start);
        Self { buf, start, len }
    }

    /// Keeps only the first `len` bytes.
    pub fn truncate(&mut self, len: usize) {
        self.len = self.len.min(len);
    }
}

impl std::ops::Deref for ReadData {
    type Target = [u8];
    fn deref(&self) -> &[u8] {
        self.buf.get(self.start..self.start + self.len).unwrap_or_default()
    }
}
