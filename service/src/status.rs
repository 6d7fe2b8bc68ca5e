//! The status that a node publishes to its peers, in one lock value block.
//!
//! Encoding: version (1 byte), available (1), catalog revision (8), then per service its key (4) and one byte with the
//! phase (bits 0-2), the sticky flag (bit 3), the cause of the last failure (bits 4-6) and the link flag (bit 7).
//! Cause 7 stands for an edited check that has not passed yet. Integers are little-endian.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::catalog::Key;

const VERSION: u8 = 1;
const UNVERIFIED: u8 = 7;
const HEADER_BYTES: usize = 10;
const ENTRY_BYTES: usize = 5;
const ENTRIES_MAX: usize = (dlm::VALUE_BYTES_MAX - HEADER_BYTES) / ENTRY_BYTES;
const _: () = assert!(ENTRIES_MAX >= crate::catalog::SERVICES_MAX);

/// The state of one service on one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Phase {
    /// Neither holds nor requests the lock.
    #[default]
    Standby,
    /// Has requested the lock.
    Waiting,
    /// Holds the lock; the service is not ready yet.
    Starting,
    /// Holds the lock; the service is ready.
    Running,
    /// Holds the lock, and will start the service again.
    Restarting,
    /// Holds the lock until the service has stopped.
    Stopping,
    /// Has reached the restart limit.
    Failed,
}

impl Phase {
    const ALL: [Self; 7] =
        [Self::Standby, Self::Waiting, Self::Starting, Self::Running, Self::Restarting, Self::Stopping, Self::Failed];

    /// The node holds the lock and intends to keep it.
    pub(crate) const fn is_owner(self) -> bool {
        matches!(self, Self::Starting | Self::Running | Self::Restarting)
    }
}

/// The cause of a failure.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
pub enum Cause {
    #[error("the program could not be started")]
    Start = 1,
    #[error("the program exited")]
    Exit,
    #[error("the health check failed")]
    Check,
    #[error("an address could not be added")]
    Address,
    #[error("the supervisor process died")]
    Supervisor,
    #[error("the host is shutting down")]
    Shutdown,
}

impl Cause {
    const ALL: [Self; 6] = [Self::Start, Self::Exit, Self::Check, Self::Address, Self::Supervisor, Self::Shutdown];
}

/// One service in a node's status.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct StatusEntry {
    pub(crate) phase: Phase,
    /// The owner keeps the service although a node of higher priority is available.
    pub(crate) is_sticky: bool,
    pub(crate) cause: Option<Cause>,
    /// The link of one of its addresses is unusable on this node.
    pub(crate) is_link_down: bool,
    /// Its check was edited, and has not passed since.
    pub(crate) is_unverified: bool,
}

/// The status of a node that runs services.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Status {
    /// It could start a service now.
    pub(crate) is_available: bool,
    /// The catalog revision that it acts on.
    pub(crate) revision: u64,
    pub(crate) entries: BTreeMap<Key, StatusEntry>,
}

impl Status {
    pub(crate) fn entry(&self, key: Key) -> StatusEntry {
        self.entries.get(&key).copied().unwrap_or_default()
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut bytes = vec![VERSION, self.is_available.into()];
        bytes.extend(self.revision.to_le_bytes());
        for (key, entry) in self.entries.iter().take(ENTRIES_MAX) {
            bytes.extend(key.0.to_le_bytes());
            let cause = if entry.is_unverified { UNVERIFIED } else { entry.cause.map_or(0, |cause| cause as u8) };
            bytes.push(
                entry.phase as u8 | u8::from(entry.is_sticky) << 3 | cause << 4 | u8::from(entry.is_link_down) << 7,
            );
        }
        bytes
    }

    /// `None`: the bytes are malformed or have another version.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let (&[VERSION, available], rest) = bytes.split_first_chunk()? else { return None };
        let (revision, rest) = rest.split_first_chunk()?;
        let (entries, []) = rest.as_chunks::<ENTRY_BYTES>() else { return None };
        let entry = |&[key @ .., state]: &[u8; ENTRY_BYTES]| {
            let phase = Phase::ALL.into_iter().find(|phase| *phase as u8 == state & 7)?;
            let cause = Cause::ALL.into_iter().find(|cause| *cause as u8 == state >> 4 & 7);
            Some((
                Key(u32::from_le_bytes(key)),
                StatusEntry {
                    phase,
                    is_sticky: state & 8 != 0,
                    cause,
                    is_link_down: state >= 128,
                    is_unverified: state >> 4 & 7 == UNVERIFIED,
                },
            ))
        };
        let entries = entries.iter().map(entry).collect::<Option<_>>()?;
        Some(Self { is_available: available != 0, revision: u64::from_le_bytes(*revision), entries })
    }
}
