//! Records whether this node has withdrawn from the volume, and why.
//!
//! The first failed write or flush, or corruption, makes the node withdraw: it writes nothing more, and every operation
//! fails. Its journal stays as it is, for a peer or the next mount to replay.

use std::sync::OnceLock;

use tokio::sync::Semaphore;

use crate::error::{FsError, one_line, remedy};

/// Health of one mounted volume.
#[derive(Debug)]
pub struct Health {
    cause: OnceLock<FsError>,
    /// Has no permits. Closing it on withdrawal wakes the waiters.
    withdrawal: Semaphore,
}

impl Default for Health {
    fn default() -> Self {
        Self { cause: OnceLock::new(), withdrawal: Semaphore::const_new(0) }
    }
}

impl Health {
    /// The error that made the node withdraw.
    pub(crate) fn cause(&self) -> Option<&FsError> {
        self.cause.get()
    }

    /// # Errors
    /// `Withdrawn` after [`Health::withdraw`].
    pub(crate) fn check(&self) -> Result<(), FsError> {
        if self.cause.get().is_some() { Err(FsError::Withdrawn) } else { Ok(()) }
    }

    /// Withdraws because of `error`. Only the first call counts, and is logged.
    pub(crate) fn withdraw(&self, error: &FsError) {
        if self.cause.set(error.clone()).is_ok() {
            match error {
                // The node has logged why it closed the lease gate.
                FsError::Device(cause) if matches!(**cause, block::device::DeviceError::Closed { .. }) => {
                    tracing::info!("withdrawn from the volume, because this node has stopped")
                }
                _ => tracing::error!("{}", withdrawal_message(error)),
            }
            self.withdrawal.close();
        }
    }

    /// Ready when the node has withdrawn.
    pub(crate) async fn until_withdrawn(&self) {
        self.withdrawal.acquire().await.ok();
    }
}

/// The message that is logged on withdrawal: the chain of causes down to the operating system's error, and the remedy.
fn withdrawal_message(error: &FsError) -> String {
    let cause = one_line(error);
    let remedy = remedy(error);
    format!("withdrawn from the volume: {cause}. This node has stopped writing; unmount the volume. Remedy: {remedy}")
}

#[cfg(test)]
mod tests {
    use block::device::{DeviceError, Operation};

    use super::*;

    #[test]
    fn withdrawal_message_includes_the_os_error() {
        let source = std::io::Error::from_raw_os_error(28);
        let error = DeviceError::Io { operation: Operation::Write, offset_bytes: 8192, len_bytes: 4096, source };
        let line = withdrawal_message(&error.into());
        assert!(line.contains("write of 4096 bytes at byte 8192 failed: No space left on device"), "{line}");
    }
}
