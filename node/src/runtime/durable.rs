//! What a mount has made durable, in a form by which its next daemon recognises the disk.

use std::sync::Arc;

use block::device::{BlockDevice, DeviceError, IoBuf};
use cluster::area::Area;
use cluster::area::lineage::{History, Mark};
use fs_core::format::log;
use parking_lot::Mutex;

use super::Host;

/// The smallest block, and the largest sector.
const DIGESTED_BYTES: usize = 512;
const READ_BYTES: usize = 4096;

/// The last heartbeat and the last commit of a node.
#[doc(hidden)]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Durable {
    pub(super) heartbeat: Mark,
    /// The offset and the digest of a log header. No node overwrites it before its writer is fenced.
    commit: Option<(u64, u64)>,
}

fn digest(header: &[u8]) -> u64 {
    let hash = blake3::hash(header.get(..DIGESTED_BYTES).unwrap_or_default());
    hash.as_bytes().first_chunk().copied().map_or(0, u64::from_le_bytes)
}

impl Durable {
    /// The three words of the [`Mark`], and the two of the commit. Each group counts only if its first word is not 0.
    #[must_use]
    pub fn to_words(self) -> [u64; 5] {
        let ([nonce, place, sequence], (offset, digest)) = (self.heartbeat.to_words(), self.commit.unwrap_or_default());
        [nonce, place, sequence, offset, digest]
    }

    /// The reverse of [`Durable::to_words`].
    #[must_use]
    pub fn from_words([nonce, place, sequence, offset, digest]: [u64; 5]) -> Option<Self> {
        Some(Self {
            heartbeat: Mark::from_words([nonce, place, sequence])?,
            commit: (offset != 0).then_some((offset, digest)),
        })
    }

    /// Whether `device`, whose cluster area is `area`, holds it.
    ///
    /// # Errors
    /// The device's.
    pub async fn is_on(&self, device: &dyn BlockDevice, area: &Area) -> Result<bool, DeviceError> {
        if let Some((offset, expected)) = self.commit {
            let within = offset % READ_BYTES as u64;
            let sector = device.read(offset - within, IoBuf::zeroed(READ_BYTES)).await?;
            if sector.get(usize::try_from(within).unwrap_or(0)..).map(digest) != Some(expected) {
                let (survey, node) = (area.survey().await?, self.heartbeat.node());
                let is_unfenced = survey.epoch().is_none_or(|epoch| {
                    epoch.has(node) || epoch.victims.iter().any(|it| it.node == node && it.fenced.is_none())
                });
                if is_unfenced {
                    return Ok(false);
                }
            }
        }
        Ok(History::read(area).await?.holds(self.heartbeat))
    }
}

/// Passes each change to the host, before a program can depend on it.
pub(super) struct Recorder {
    host: Arc<dyn Host>,
    last: Mutex<Option<Durable>>,
}

impl Recorder {
    pub(super) fn new(host: Arc<dyn Host>) -> Self {
        Self { host, last: Mutex::default() }
    }

    pub(super) fn note_heartbeat(&self, heartbeat: Mark) {
        let mut last = self.last.lock();
        let commit = last.filter(|last| last.heartbeat.node() == heartbeat.node()).and_then(|last| last.commit);
        self.host.on_durable(*last.insert(Durable { heartbeat, commit }));
    }

    /// The filesystem has written `block` durably.
    pub(super) fn note_write(&self, offset_bytes: u64, block: &[u8]) {
        if let Some(header) = log::parse_any_header(block)
            && let Some(last) = self.last.lock().as_mut()
        {
            // Other headers close a journal, which any node may then take.
            last.commit = (header.flags == log::flags::FLUSH_NORMAL).then(|| (offset_bytes, digest(block)));
            self.host.on_durable(*last);
        }
    }
}
