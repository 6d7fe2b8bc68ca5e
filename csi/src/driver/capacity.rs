//! Chooses the size of a volume from the capacity range in a request.

use std::os::fd::OwnedFd;

use tonic::Status;

use super::messages::CapacityRange;
use super::pool::OrStatus;

/// The largest block size, so that the quota needs no further rounding.
const UNIT_BYTES: u64 = 4096;
const DEFAULT_BYTES: u64 = 1 << 30;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct SizeRange {
    pub(super) min_bytes: u64,
    pub(super) max_bytes: u64,
}

impl SizeRange {
    pub(super) fn parse(range: &CapacityRange) -> tonic::Result<Self> {
        let max_bytes = if range.limit_bytes == 0 { i64::MAX } else { range.limit_bytes };
        if !(0..=max_bytes).contains(&range.required_bytes) {
            return Err(Status::invalid_argument("the required capacity is negative or exceeds its limit"));
        }
        Ok(Self { min_bytes: range.required_bytes.unsigned_abs(), max_bytes: max_bytes.unsigned_abs() })
    }

    pub(super) fn contains(self, bytes: u64) -> bool {
        (self.min_bytes..=self.max_bytes).contains(&bytes)
    }

    /// Volumes reserve no space, so only their own size has to fit into the pool.
    pub(super) fn choose(self, pool_bytes: u64) -> tonic::Result<u64> {
        let bytes = match self.min_bytes {
            0 => DEFAULT_BYTES.min(self.max_bytes).min(pool_bytes) / UNIT_BYTES * UNIT_BYTES,
            min_bytes => min_bytes.next_multiple_of(UNIT_BYTES),
        };
        if bytes > pool_bytes {
            Err(Status::out_of_range(format!(
                "{bytes} bytes exceed the pool's {pool_bytes}; request less, or grow the pool"
            )))
        } else if bytes == 0 || !self.contains(bytes) {
            Err(Status::out_of_range(format!("the capacity range contains no multiple of {UNIT_BYTES} bytes")))
        } else {
            Ok(bytes)
        }
    }
}

pub(super) fn pool_bytes(root: &OwnedFd) -> tonic::Result<u64> {
    let space = rustix::fs::fstatvfs(root).or_status("read the size of the pool")?;
    Ok(space.f_blocks.saturating_mul(space.f_frsize))
}

/// The protocol's counts are signed.
pub(super) fn signed(count: u64) -> i64 {
    count.try_into().unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn bytes() -> impl Strategy<Value = i64> {
        prop_oneof![Just(0), Just(i64::MAX), -2_i64..20_000, any::<i64>()]
    }

    proptest! {
        #![proptest_config(crate::seeded())]

        #[test]
        fn a_size_is_chosen_exactly_if_one_fits(required_bytes in bytes(), limit_bytes in bytes()) {
            let fits = |size| (0..=size).contains(&required_bytes) && (limit_bytes == 0 || size <= limit_bytes);
            let sizes: Vec<i64> = [4096, 8192, 12_288].into_iter().filter(|size| fits(*size)).collect();
            match SizeRange::parse(&CapacityRange { required_bytes, limit_bytes }).and_then(|range| range.choose(13_000)) {
                Ok(size) => prop_assert!(sizes.contains(&signed(size))),
                Err(_) => prop_assert!(sizes.is_empty()),
            }
        }
    }
}
