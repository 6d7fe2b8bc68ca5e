//! A temporary file for data that must not reach a local disk in the clear, because the volume may be encrypted.
//!
//! The key is random and exists only in this process, so the blocks of the file are useless once it has ended. A record
//! is the ciphertext, its tag and its nonce.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicU64, Ordering};

use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, MAX_TAG_LEN, NONCE_LEN, Nonce, UnboundKey};
use ring::error::Unspecified;

/// A file of encrypted records. The caller places them, and may overwrite one.
#[derive(Debug)]
pub struct SpillFile {
    file: File,
    key: LessSafeKey,
    /// The number of writes so far, which gives each its own nonce.
    writes: AtomicU64,
}

impl SpillFile {
    /// The space that `data_bytes` take in the file.
    #[must_use]
    pub const fn record_bytes(data_bytes: usize) -> usize {
        data_bytes + MAX_TAG_LEN + NONCE_LEN
    }

    /// `file` is an empty temporary file.
    ///
    /// # Errors
    /// The kernel gives no random bytes.
    pub fn new(file: File) -> io::Result<Self> {
        let key = ring::rand::generate::<[u8; 32]>(&ring::rand::SystemRandom::new())
            .and_then(|key| UnboundKey::new(&CHACHA20_POLY1305, &key.expose()))
            .map_err(failure("cannot generate a key for the temporary file"))?;
        Ok(Self { file, key: LessSafeKey::new(key), writes: AtomicU64::new(0) })
    }

    /// Writes `data` as the record at `offset`.
    ///
    /// # Errors
    /// Those of pwrite(2).
    pub fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        let [nonce @ .., _, _, _, _] = u128::from(self.writes.fetch_add(1, Ordering::Relaxed)).to_le_bytes();
        let mut record = Vec::with_capacity(Self::record_bytes(data.len()));
        record.extend_from_slice(data);
        self.key
            .seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::from(offset.to_le_bytes()), &mut record)
            .map_err(failure("cannot encrypt the data for the temporary file"))?;
        record.extend_from_slice(&nonce);
        self.file.write_all_at(&record, offset)
    }

    /// Reads the record at `offset`, whose data has `data_bytes`.
    ///
    /// # Errors
    /// Those of pread(2); the file does not have what was written.
    pub fn read(&self, offset: u64, data_bytes: usize) -> io::Result<Vec<u8>> {
        let mut record = vec![0; Self::record_bytes(data_bytes)];
        self.file.read_exact_at(&mut record, offset)?;
        let open = |(sealed, nonce): (&mut [u8], &mut [u8; NONCE_LEN])| {
            let nonce = Nonce::assume_unique_for_key(*nonce);
            self.key.open_in_place(nonce, Aad::from(offset.to_le_bytes()), sealed).map(drop)
        };
        record
            .split_last_chunk_mut()
            .map_or(Err(Unspecified), open)
            .map_err(failure("the temporary file is corrupt"))?;
        record.truncate(data_bytes);
        Ok(record)
    }
}

fn failure(message: &'static str) -> impl Fn(Unspecified) -> io::Error {
    move |_| io::Error::other(message)
}

#[cfg(test)]
mod tests {
    use rustix::fs::{MemfdFlags, memfd_create};

    use super::*;

    #[test]
    fn the_file_has_no_plaintext_repeats_no_ciphertext_and_detects_corruption() {
        let spill = SpillFile::new(memfd_create("spill", MemfdFlags::CLOEXEC).unwrap().into()).unwrap();
        let data = [b'x'; 64];
        let store = || {
            let mut stored = [0; 64];
            spill.write(100, &data).unwrap();
            spill.file.read_exact_at(&mut stored, 100).unwrap();
            stored
        };
        let (first, second) = (store(), store());
        assert!(first != data && second != data && first != second);
        assert_eq!(spill.read(100, 64).unwrap(), data);
        spill.file.write_all_at(&first, 100).unwrap();
        assert!(spill.read(100, 64).is_err());
    }
}
