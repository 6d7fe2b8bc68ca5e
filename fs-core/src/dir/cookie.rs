//! Computes cookies, the positions of directory entries in readdir.

use siphasher::sip::SipHasher13;

/// Cookies of `.` and `..`, and the smallest of other names.
pub(super) const COOKIE_DOT: u64 = 1;
pub(super) const COOKIE_DOT_DOT: u64 = 2;
const COOKIE_NAMES: u64 = 4;
/// Where in a cookie the hash of the name starts.
pub(super) const HASH_SHIFT: u32 = 31;

/// The key from which cookies are computed. All nodes of a volume compute the same cookies.
///
/// ```text
/// bit 62 … 31  hash of the name, so that cookies rise with the slots of the table
///     30 …  1  keyed second hash: CRC-32 is linear, so names often share the first
///           0  set for all but the first of the names that share both hashes
/// ```
#[derive(Debug, Clone)]
pub struct CookieKey(SipHasher13);

impl CookieKey {
    /// The key of the volume with this UUID.
    #[must_use]
    pub(crate) fn new(uuid: &[u8; 16]) -> Self {
        Self(SipHasher13::new_with_key(uuid))
    }

    /// The cookie of a name with bit 0 clear.
    pub(super) fn base(&self, hash: u32, name: &[u8]) -> u64 {
        let second = self.0.hash(name) >> 34;
        (u64::from(hash) << HASH_SHIFT | second << 1).max(COOKIE_NAMES)
    }
}
