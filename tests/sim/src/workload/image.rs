//! Direct I/O to one file from all nodes, beside cached and sequential readers, truncation and hole punching.

use fs_core::error::FsError;
use fs_core::ops::data::ReadKind;
use fs_core::types::attr::{Allocation, SetAttr, WriteFlags};
use fs_core::volume::atime::Atime;

use super::{Action, FILES, IMAGE_OFFSETS, Mount, Object, ROOT, SECTOR_BYTES, pattern};

/// The index of the image among the files.
pub(super) const FILE: usize = FILES.len();

#[derive(Debug, Clone, Copy)]
enum Kind {
    DirectWrite,
    DirectRead,
    CachedRead,
    Stream,
    Fdatasync,
    Punch,
    Truncate,
}

const KINDS: [(Kind, u64); 7] = [
    (Kind::DirectWrite, 100),
    (Kind::DirectRead, 60),
    (Kind::CachedRead, 12),
    (Kind::Stream, 6),
    (Kind::Fdatasync, 12),
    (Kind::Punch, 2),
    (Kind::Truncate, 1),
];

const fn block(index: usize) -> Object {
    Object::Sector { file: FILE, index }
}

impl Mount {
    pub(super) async fn use_image(&self) -> Result<(), FsError> {
        for _ in 0..self.sim().between(4, 12) {
            self.access_image(self.sim().choose(&KINDS)).await?;
            self.sim().sleep_between(0, 5000).await;
        }
        Ok(())
    }

    /// Reads the first blocks in order, which starts the readahead.
    pub(super) async fn read_image(&self) -> Result<(), FsError> {
        for (index, offset) in IMAGE_OFFSETS.into_iter().enumerate() {
            let read = async {
                Ok(self
                    .fs
                    .read(self.files[FILE], offset, 4096)
                    .await?
                    .iter()
                    .copied()
                    .take(SECTOR_BYTES as usize)
                    .collect())
            };
            self.observe(block(index), read).await?;
        }
        Ok(())
    }

    async fn access_image(&self, kind: Kind) -> Result<(), FsError> {
        let (fs, ino, index) = (&*self.fs, self.files[FILE], self.pick(IMAGE_OFFSETS.len()));
        let (offset, all) = (IMAGE_OFFSETS[index], (0..IMAGE_OFFSETS.len()).map(block));
        match kind {
            Kind::DirectWrite => {
                let (stamp, how) =
                    (self.sim().history.new_stamp(), WriteFlags { direct: true, ..WriteFlags::default() });
                let write = fs.write(ino, offset, pattern(stamp, fs.block_size_bytes() as usize), how, ROOT);
                self.change([block(index)], Action::Write(stamp), self.cache.bypass(ino, write)).await
            }
            Kind::DirectRead => {
                let read = async {
                    Ok(fs.read_with(ino, offset, SECTOR_BYTES, ReadKind::Direct, Atime::Update).await?.to_vec())
                };
                self.observe(block(index), read).await
            }
            Kind::CachedRead => self.load(block(index), ino, offset).await,
            Kind::Stream => self.read_image().await,
            Kind::Fdatasync => self.sync(all, fs.fdatasync(ino)).await,
            Kind::Punch => {
                let punch = fs.fallocate(ino, offset, 4096, Allocation::Punch, ROOT, &|| true);
                self.change([block(index)], Action::Write(0), self.cache.bypass(ino, punch)).await
            }
            Kind::Truncate => {
                let change = SetAttr { size_bytes: Some(offset), ..SetAttr::default() };
                self.change(all.skip(index), Action::Write(0), self.cache.bypass(ino, fs.setattr(ino, &change, ROOT)))
                    .await
            }
        }
    }
}
