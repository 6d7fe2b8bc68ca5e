//! The fencing commands of the control socket.

use control::ErrorReply;
use control::fence::{FenceReport, FenceTest};
use rustix::io::Errno;

use super::{FencingMember, methods};
use crate::runtime::ClusterHandle;

impl ClusterHandle {
    fn fencing_member(&self) -> Result<FencingMember, ErrorReply> {
        let message = "this node does not use the fencing methods of its host".to_owned();
        FencingMember::of(&self.member).ok_or(ErrorReply { errno: Errno::OPNOTSUPP.raw_os_error(), message })
    }

    /// Reports the fencing state of this node. `volume` is the volume's name in suggested commands.
    pub fn fence_report(&self, volume: &str) -> FenceReport {
        self.fencing_member().map(|member| member.fence_report(volume)).unwrap_or_default()
    }

    /// Stores the fencing policy of the volume.
    pub async fn set_fencing(&self, words: &[String], volume: &str) -> Result<FenceReport, ErrorReply> {
        let refusal = |errno: Errno, message| ErrorReply { errno: errno.raw_os_error(), message };
        let policy = methods::parse(words).map_err(|message| refusal(Errno::INVAL, message))?;
        if !self.core.gate.is_open() {
            return Err(refusal(Errno::AGAIN, "this node has no lease; see lunfs status".to_owned()));
        }
        let stored = self.fencing_member()?.set_fencing_policy(policy).await;
        stored.map_err(|error| refusal(Errno::IO, format!("cannot write the fencing policy: {error}")))?;
        Ok(self.fence_report(volume))
    }

    /// Fences a member as a test.
    pub async fn test_fencing(&self, node: &str) -> Result<FenceTest, ErrorReply> {
        self.fencing_member()?.test_fencing(node).await
    }
}
