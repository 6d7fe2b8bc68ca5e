//! The fencing commands of the control socket.

use std::sync::atomic::Ordering;

use rustix::io::Errno;

use super::Neighbourhood;
use crate::runtime::member::fence::methods;
use crate::status::{FenceReport, FenceTest, Refusal};

impl Neighbourhood {
    /// Whether this node was evicted or has withdrawn, and will not resume.
    pub fn has_ended(&self) -> bool {
        self.core.has_ended.load(Ordering::Relaxed)
    }

    /// `place` names the volume in remedies.
    pub fn fence_report(&self, place: &str) -> FenceReport {
        self.member.fence_report(place)
    }

    /// Stores the fencing policy of the volume.
    pub async fn set_fencing(&self, words: &[String], place: &str) -> Result<FenceReport, Refusal> {
        let refusal = |errno: Errno, message| Refusal { errno: errno.raw_os_error(), message };
        let policy = methods::parse(words).map_err(|message| refusal(Errno::INVAL, message))?;
        if !self.core.gate.is_open() {
            return Err(refusal(Errno::AGAIN, "this node has no lease; see lunfs status".to_owned()));
        }
        let stored = self.member.set_fencing_policy(policy).await;
        stored.map_err(|error| refusal(Errno::IO, format!("cannot write the fencing policy: {error}")))?;
        Ok(self.fence_report(place))
    }

    /// Fences a member as a test.
    pub async fn test_fencing(&self, node: &str) -> Result<FenceTest, Refusal> {
        self.member.test_fencing(node).await
    }
}
