//! The part of a disk heartbeat that states how long its node may miss heartbeats before it is evicted. Early 0.1.0
//! writes zeroes there and ignores it.

use zerocopy::byteorder::big_endian::{U32, U64};
use zerocopy::{FromBytes, FromZeros, Immutable, IntoBytes, KnownLayout};

use super::seal::Flaw;
use crate::times::DeadAfter;

/// The volume's `dead_after`. Every node copies the setting with the highest serial number that it reads into its own
/// heartbeats, so the setting outlives the nodes and needs no agreement.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Setting {
    /// Increases with each change.
    pub serial: u64,
    /// The value.
    pub dead_after: DeadAfter,
}

/// The eviction limits on which a node relies after this heartbeat. Its peers apply these values to it, not their own.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Tolerance {
    /// The time without disk heartbeats and membership datagrams after which the node may be evicted.
    pub dead_after: DeadAfter,
    /// The node may keep services running after its lease has expired.
    pub runs_services: bool,
    /// The latest setting that the node has read.
    pub setting: Option<Setting>,
}

#[derive(Debug, Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
pub(super) struct RawTolerance {
    /// 0: the node states no tolerance.
    dead_after_ms: U32,
    /// 0: no setting.
    setting_ms: U32,
    setting_serial: U64,
    runs_services: u8,
    pad: [u8; 7],
}

const _: () = assert!(size_of::<RawTolerance>() == 24);

impl RawTolerance {
    pub(super) fn encode(tolerance: Option<Tolerance>) -> Self {
        let Some(tolerance) = tolerance else { return Self::new_zeroed() };
        Self {
            dead_after_ms: tolerance.dead_after.as_ms().into(),
            setting_ms: tolerance.setting.map_or(0, |setting| setting.dead_after.as_ms()).into(),
            setting_serial: tolerance.setting.map_or(0, |setting| setting.serial).into(),
            runs_services: tolerance.runs_services.into(),
            pad: [0; 7],
        }
    }

    pub(super) fn decode(&self) -> Result<Option<Tolerance>, Flaw> {
        let time = |ms: U32| match ms.get() {
            0 => Ok(None),
            ms => DeadAfter::from_ms(ms).map(Some).ok_or(Flaw::Field("dead_after")),
        };
        let setting =
            time(self.setting_ms)?.map(|dead_after| Setting { serial: self.setting_serial.get(), dead_after });
        let runs_services = self.runs_services != 0;
        Ok(time(self.dead_after_ms)?.map(|dead_after| Tolerance { dead_after, runs_services, setting }))
    }
}
