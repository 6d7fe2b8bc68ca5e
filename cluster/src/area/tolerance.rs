//! The part of a disk heartbeat that states how long its node may miss heartbeats before it is evicted, and carries the
//! volume's settings. Early 0.1.0 writes zeroes there, and releases up to 0.5.0 do so for the drain time.

use zerocopy::byteorder::big_endian::{U16, U32, U64};
use zerocopy::{FromBytes, FromZeros, Immutable, IntoBytes, KnownLayout};

use super::seal::Flaw;
use crate::times::{DeadAfter, Drain};

/// A setting of the volume. Every node copies the one with the highest serial number that it reads into its own
/// heartbeats, so the setting outlives the nodes and needs no agreement.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Setting<Serial, Value> {
    /// Increases with each change.
    pub serial: Serial,
    pub value: Value,
}

/// The settings of the volume. `None`: one was never changed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Settings {
    pub dead_after: Option<Setting<u64, DeadAfter>>,
    /// Without a value, the drain time derives from the lease.
    pub drain: Option<Setting<u32, Option<Drain>>>,
}

impl Settings {
    /// The newer one of each setting.
    pub(crate) fn merged(self, other: Self) -> Self {
        Self { dead_after: self.dead_after.max(other.dead_after), drain: self.drain.max(other.drain) }
    }
}

/// The eviction limits on which a node relies after this heartbeat. Its peers apply these values to it, not their own.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Tolerance {
    /// The time without disk heartbeats and membership datagrams after which the node may be evicted.
    pub dead_after: DeadAfter,
    /// The node may keep services running after its lease has expired.
    pub runs_services: bool,
    /// The latest settings that the node has read.
    pub settings: Settings,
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
    pad: u8,
    /// 0: the default.
    drain_ms: U16,
    /// 0: no setting.
    drain_serial: U32,
}

const _: () = assert!(size_of::<RawTolerance>() == 24);

impl RawTolerance {
    pub(super) fn encode(tolerance: Option<Tolerance>) -> Self {
        let Some(tolerance) = tolerance else { return Self::new_zeroed() };
        let Settings { dead_after, drain } = tolerance.settings;
        Self {
            dead_after_ms: tolerance.dead_after.as_ms().into(),
            setting_ms: dead_after.map_or(0, |setting| setting.value.as_ms()).into(),
            setting_serial: dead_after.map_or(0, |setting| setting.serial).into(),
            runs_services: tolerance.runs_services.into(),
            pad: 0,
            drain_ms: drain.and_then(|setting| setting.value).map_or(0, Drain::as_ms).into(),
            drain_serial: drain.map_or(0, |setting| setting.serial).into(),
        }
    }

    pub(super) fn decode(&self) -> Result<Option<Tolerance>, Flaw> {
        let time = |ms: U32| match ms.get() {
            0 => Ok(None),
            ms => DeadAfter::from_ms(ms).map(Some).ok_or(Flaw::Field("dead_after")),
        };
        let drain = match self.drain_ms.get() {
            0 => None,
            ms => Some(Drain::from_ms(ms.into()).ok_or(Flaw::Field("drain"))?),
        };
        let settings = Settings {
            dead_after: time(self.setting_ms)?.map(|value| Setting { serial: self.setting_serial.get(), value }),
            drain: (self.drain_serial != 0).then(|| Setting { serial: self.drain_serial.get(), value: drain }),
        };
        let runs_services = self.runs_services != 0;
        Ok(time(self.dead_after_ms)?.map(|dead_after| Tolerance { dead_after, runs_services, settings }))
    }
}
