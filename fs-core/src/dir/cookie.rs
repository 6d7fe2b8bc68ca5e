//! The position of a directory entry in a readdir.

use siphasher::sip::SipHasher13;

/// Cookies of `.` and `..`, and the smallest of other names.
pub(super) const COOKIE_DOT: u64 = 1;
pub(super) const COOKIE_DOT_DOT: u64 = 2;
const COOKIE_NAMES: u64 = 4;
/// Where in a cookie the hash of the name starts.
pub(super) const HASH_SHIFT: u32 = 31;

/// Makes cookies. All nodes of a volume make the same.
///
/// ```text
/// bit 62 … 31  hash of the name: cookies rise with the slots of the table
///     30 …  1  second hash: names that share a hash are no rarity, for CRC-32 is linear
///           0  the name is not the first one of those that share both
/// ```
#[derive(Debug, Clone)]
pub struct CookieKey(SipHasher13);

impl CookieKey {
    /// The key of the volume with this UUID.
    #[must_use]
    pub fn new(uuid: &[u8; 16]) -> Self {
        Self(SipHasher13::new_with_key(uuid))
    }

    /// The cookie of a name with bit 0 clear.
    pub(super) fn base(&self, hash: u32, name: &[u8]) -> u64 {
        let second = self.0.hash(name) >> 34;
        (u64::from(hash) << HASH_SHIFT | second << 1).max(COOKIE_NAMES)
    }
}
