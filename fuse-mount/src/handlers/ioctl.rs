//! Handles ioctls: inode flags, the label, trimming, quotas and shutdown.

use super::{Handlers, refused};
use crate::kernel::{Asker, Errno, Interruption, Ioctl, IoctlAnswer, NodeId, Trim};

#[allow(clippy::missing_errors_doc)] // Each returns the errno of the failed operation.
impl Handlers {
    /// IOCTL.
    pub async fn ioctl(
        &self,
        node: NodeId,
        request: Ioctl,
        asker: Asker,
        interruption: Interruption,
    ) -> Result<IoctlAnswer, Errno> {
        let ino = self.inode(node)?;
        let Asker { process, capabilities } = asker;
        match request {
            Ioctl::Flags => self.fs.flags(ino).await.map(IoctlAnswer::Flags),
            Ioctl::ExtendedFlags => self.fs.flags(ino).await.map(IoctlAnswer::ExtendedFlags),
            Ioctl::SetFlags { wanted, within } => {
                let set = self.fs.set_flags(ino, wanted, within, process.caller, capabilities).await;
                // The kernel does not know that this ioctl changes the ctime.
                self.coherence.invalidate_attributes(node);
                set.map(|()| IoctlAnswer::Done)
            }
            Ioctl::Quota { command: crate::quota::directory::COMMAND, record } => {
                return Box::pin(self.directory_quota_ioctl(ino, &record, asker)).await.map(IoctlAnswer::Quota);
            }
            Ioctl::Quota { command, record } => {
                return self.quota_ioctl(command, &record, asker).await.map(IoctlAnswer::Quota);
            }
            Ioctl::ShutDown if !capabilities.system => return Err(Errno::PERM),
            Ioctl::ShutDown => self.fs.shut_down().await.map(|()| IoctlAnswer::Done),
            Ioctl::Label => self.fs.label().await.map(IoctlAnswer::Label),
            Ioctl::SetLabel(label) => self.fs.set_label(&label, capabilities).await.map(|()| IoctlAnswer::Done),
            Ioctl::Trim(trim) => {
                let go_on = move || !interruption.is_final();
                let Trim { start_bytes, len_bytes, min_bytes } = trim;
                let trimmed = self.fs.trim(start_bytes, len_bytes, min_bytes, capabilities, &go_on).await;
                trimmed.map(|len_bytes| IoctlAnswer::Trimmed(Trim { len_bytes, ..trim }))
            }
        }
        .map_err(refused)
    }
}
