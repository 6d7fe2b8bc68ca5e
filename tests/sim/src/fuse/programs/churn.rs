//! The calls of [`Focus::Churn`](crate::fuse::Focus::Churn), which use a name in the root while peers replace its file.
//!
//! The other workloads keep their files and the root's entries, so that the oracle can follow each byte. There, no
//! holder of a directory's glock ever waits for a file with cached pages.

use std::sync::Arc;

use fs_core::types::attr::SetAttr;
use fuse::Errno;
use libc::{O_RDONLY, O_RDWR, O_WRONLY};

use super::super::kernel::{EEXIST, File};
use super::super::layout::UNCHANGED;
use super::calls::{Program, unless};

const CONTENT: &[u8] = b"content";

impl Program {
    async fn open_if_present(&self, name: &[u8], flags: i32) -> Result<Option<Arc<File>>, Errno> {
        unless(self.thread.open(&[name], flags).await, Errno::NOENT)
    }

    /// As open(2) with `O_CREAT` and `O_TRUNC`, and a write.
    pub(super) async fn put(&self, name: &[u8]) -> Result<(), Errno> {
        let flags = self.pick(&[O_WRONLY, O_WRONLY, O_RDWR]);
        let file = match unless(self.thread.create(&[name], flags).await, EEXIST)? {
            None => self.open_if_present(name, flags).await?,
            created => created,
        };
        let Some(file) = file else { return Ok(()) };
        self.thread.change(&file.inode, SetAttr { size_bytes: Some(0), ..UNCHANGED }).await?;
        self.thread.write(&file, 0, CONTENT).await?;
        self.thread.close(file).await;
        Ok(())
    }

    pub(super) async fn get(&self, name: &[u8]) -> Result<(), Errno> {
        let Some(file) = self.open_if_present(name, O_RDONLY).await? else { return Ok(()) };
        let data = self.thread.read(&file, 0..64).await?;
        self.sim().count(if data.is_empty() { "reads of an empty name" } else { "reads of a written name" });
        self.thread.close(file).await;
        Ok(())
    }

    pub(super) async fn cut(&self, name: &[u8]) -> Result<(), Errno> {
        let Some(inode) = unless(self.thread.walk(&[name]).await, Errno::NOENT)? else { return Ok(()) };
        self.thread.change(&inode, SetAttr { size_bytes: Some(self.pick(&[3, 9])), ..UNCHANGED }).await
    }

    pub(super) async fn remove(&self, name: &[u8]) -> Result<(), Errno> {
        unless(self.thread.unlink(&[name]).await, Errno::NOENT).map(drop)
    }
}
