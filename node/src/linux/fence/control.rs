//! The fencing commands of the control socket.

use rustix::io::Errno;

use super::{FencedMember, methods};
use crate::runtime::Neighbourhood;
use crate::status::{FenceReport, FenceTest, Refusal};

impl Neighbourhood {
    fn fenced(&self) -> Result<FencedMember, Refusal> {
        let message = "this node does not use the fencing methods of its host".to_owned();
        FencedMember::of(&self.member).ok_or(Refusal { errno: Errno::OPNOTSUPP.raw_os_error(), message })
    }

    /// Reports the fencing state of this node. `volume` is the volume's name in suggested commands.
    pub fn fence_report(&self, place: &str) -> FenceReport {
        self.fenced().map(|member| member.fence_report(place)).unwrap_or_default()
    }

    /// Stores the fencing policy of the volume.
    pub async fn set_fencing(&self, words: &[String], place: &str) -> Result<FenceReport, Refusal> {
        let refusal = |errno: Errno, message| Refusal { errno: errno.raw_os_error(), message };
        let policy = methods::parse(words).map_err(|message| refusal(Errno::INVAL, message))?;
        if !self.core.gate.is_open() {
            return Err(refusal(Errno::AGAIN, "this node has no lease; see lunfs status".to_owned()));
        }
        let stored = self.fenced()?.set_fencing_policy(policy).await;
        stored.map_err(|error| refusal(Errno::IO, format!("cannot write the fencing policy: {error}")))?;
        Ok(self.fence_report(place))
    }

    /// Fences a member as a test.
    pub async fn test_fencing(&self, node: &str) -> Result<FenceTest, Refusal> {
        self.fenced()?.test_fencing(node).await
    }
}
