//! The statistics that a node sends in reply to a glimpse of its journal's glock.
//!
//! Releases without this feature answer such a glimpse with nothing. Later releases may append fields.

use std::time::Duration;

use zerocopy::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, FromZeros, Immutable, IntoBytes};

use super::{ContendedLock, Stats};
use crate::types::lock::{Kind, Name};

/// The counters of a peer since its mount, and the glocks that it waits for most.
#[derive(Debug, Clone, PartialEq)]
pub struct PeerStats {
    /// See [`super::IoTotals`].
    pub file_read_bytes: u64,
    /// See [`super::IoTotals`].
    pub file_written_bytes: u64,
    /// Device cache flushes.
    pub flushes: u64,
    /// See [`super::LockTotals`].
    pub lock_wait: Duration,
    /// See [`super::LockTotals`].
    pub demote_requests: u64,
    /// Up to [`PeerStats::WAITS_MAX`].
    pub waits: Vec<PeerWait>,
}

/// A part of a peer's [`ContendedLock`].
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct PeerWait {
    /// The glock.
    pub name: Name,
    /// See [`ContendedLock::wait_share`].
    pub wait_share: f64,
    /// See [`ContendedLock::waiting`].
    pub waiting: Option<Duration>,
}

#[derive(FromBytes, IntoBytes, Immutable)]
#[repr(C)]
struct RawStats {
    file_read_bytes: U64,
    file_written_bytes: U64,
    flushes: U64,
    lock_wait_us: U64,
    demote_requests: U64,
    waits: [RawWait; PeerStats::WAITS_MAX],
}

/// A glimpse carries at most 96 bytes.
const _: () = assert!(size_of::<RawStats>() <= 96);

#[derive(FromBytes, IntoBytes, Immutable)]
#[repr(C)]
struct RawWait {
    /// 0: unused.
    kind: u8,
    number: U64,
    /// In units of 1/65535.
    wait_share: U16,
    /// 0: no request is in flight.
    waiting_ms: U32,
}

impl PeerStats {
    /// The number of glocks that fit into a reply.
    pub(crate) const WAITS_MAX: usize = 3;

    pub(crate) fn encode(stats: &Stats, locks: &[ContendedLock]) -> Vec<u8> {
        let mut raw = RawStats {
            file_read_bytes: stats.io.file_read_bytes.into(),
            file_written_bytes: stats.io.file_written_bytes.into(),
            flushes: stats.io.flushes.requests.into(),
            lock_wait_us: u64::try_from(stats.locks.wait.as_micros()).unwrap_or(u64::MAX).into(),
            demote_requests: stats.locks.demote_requests.into(),
            waits: FromZeros::new_zeroed(),
        };
        for (raw, lock) in raw.waits.iter_mut().zip(locks) {
            #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss)] // The share is between 0 and 1.
            let wait_share = (lock.wait_share * f64::from(u16::MAX)) as u16;
            let waiting_ms = u32::try_from(lock.waiting.unwrap_or_default().as_millis()).unwrap_or(u32::MAX);
            *raw = RawWait {
                kind: lock.name.kind as u8,
                number: lock.name.number.into(),
                wait_share: wait_share.into(),
                waiting_ms: waiting_ms.into(),
            };
        }
        raw.as_bytes().to_vec()
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let (raw, _) = RawStats::read_from_prefix(bytes).ok()?;
        let wait = |raw: &RawWait| {
            let kinds = [Kind::NonDisk, Kind::Inode, Kind::Rgrp, Kind::Iopen, Kind::Quota, Kind::Journal];
            Some(PeerWait {
                name: Name { kind: kinds.into_iter().find(|kind| *kind as u8 == raw.kind)?, number: raw.number.get() },
                wait_share: f64::from(raw.wait_share.get()) / f64::from(u16::MAX),
                waiting: Some(Duration::from_millis(raw.waiting_ms.get().into())).filter(|time| !time.is_zero()),
            })
        };
        Some(Self {
            file_read_bytes: raw.file_read_bytes.get(),
            file_written_bytes: raw.file_written_bytes.get(),
            flushes: raw.flushes.get(),
            lock_wait: Duration::from_micros(raw.lock_wait_us.get()),
            demote_requests: raw.demote_requests.get(),
            waits: raw.waits.iter().filter_map(wait).collect(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reply_survives_encoding_and_appended_fields() {
        let mut stats = Stats::default();
        (stats.io.file_written_bytes, stats.locks.wait) = (5, Duration::from_micros(7));
        let (name, waiting) = (Name::rgrp(17), Some(Duration::from_secs(3)));
        let mut bytes = PeerStats::encode(
            &stats,
            &[ContendedLock { wait_share: 1.0, waiting, name, path: None, demote_rate: 0.0 }],
        );
        bytes.push(9);
        let peer = PeerStats::decode(&bytes).unwrap();
        assert_eq!((peer.file_written_bytes, peer.lock_wait), (5, stats.locks.wait));
        assert_eq!(peer.waits, [PeerWait { name, wait_share: 1.0, waiting }]);
    }

    #[test]
    fn random_replies_are_rejected_or_in_range() {
        let mut rng = test_kit::Rng::new(1);
        for _ in 0..5000 {
            let len = rng.index(97);
            let peer = PeerStats::decode(&rng.bytes(len));
            assert_eq!(peer.is_some(), len >= size_of::<RawStats>());
            assert!(peer.iter().flat_map(|peer| &peer.waits).all(|wait| (0.0..=1.0).contains(&wait.wait_share)));
        }
    }
}
