//! Chooses the next cluster key, which the deterministic runtime cannot do.

use cluster::area::keys::ORIGINAL;
use cluster::engine::notice::Notice;
use uuid::Uuid;

use crate::runtime::Neighbourhood;
use crate::status::Refusal;

#[doc(hidden)]
impl Neighbourhood {
    /// Makes all members use a random key, or with `reset` the one that the volume was made with.
    ///
    /// # Errors
    /// A member is too old or does not reply; the disk failed. The cluster goes on, possibly with two keys.
    pub async fn rotate_key(&self, reset: bool) -> Result<(), Refusal> {
        let mut salt = ORIGINAL;
        if !reset {
            salt.copy_from_slice([Uuid::new_v4(), Uuid::new_v4()].map(Uuid::into_bytes).as_flattened());
        }
        self.change_key(salt).await?;
        let verb = if reset { "restored the original" } else { "rotated the" };
        let ((name, _), number) = (self.identity(), self.member.keys().rotations());
        self.log_notice(Notice::new(
            "key_changed",
            &name,
            &format!("node {name} {verb} cluster key (rotation {number})"),
        ));
        Ok(())
    }
}
