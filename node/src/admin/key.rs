//! Chooses the next cluster key, which the deterministic runtime cannot do.

use cluster::area::keys::ORIGINAL;
use cluster::engine::notice::Notice;
use control::ErrorReply;

use crate::runtime::ClusterHandle;

impl ClusterHandle {
    /// Makes all members use a random key, or with `reset` the one that the volume was made with.
    ///
    /// # Errors
    /// A member is too old or does not reply; the disk failed. The cluster goes on, possibly with two keys.
    pub async fn rotate_key(&self, reset: bool) -> Result<(), ErrorReply> {
        self.change_key(if reset { ORIGINAL } else { cluster::area::random_key() }).await?;
        let verb = if reset { "restored the original" } else { "rotated the" };
        let (name, _) = self.identity();
        let number = self.member.keys().rotations();
        self.log_notice(Notice::new(
            "key_changed",
            &name,
            &format!("node {name} {verb} cluster key (rotation {number})"),
        ));
        Ok(())
    }
}
