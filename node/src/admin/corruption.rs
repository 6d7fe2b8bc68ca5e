//! The corrupt blocks that nodes have detected, as JSON in the note of the repair state. The repair that resets
//! the flag also removes them.

use block::device::{BlockDevice, DeviceError};
use control::faults::{Corruption, Faults};
use fs_core::format::repair_state::{NOTE_BYTES_MAX, RepairState};

/// The faults of the volume, without those of single nodes.
pub async fn read(device: &dyn BlockDevice) -> Result<Faults, DeviceError> {
    let (state, note) = RepairState::read_with_note(device).await?;
    let corruption = if state.needs_check { decode(&note) } else { Vec::new() };
    Ok(Faults { is_corrupt: state.needs_check, corruption, ..Faults::default() })
}

/// Flags the volume for a check, and notes new blocks and paths as far as they fit. Of two nodes that do this at once,
/// one may lose its note.
pub async fn record(device: &dyn BlockDevice, found: Vec<Corruption>) -> Result<(), DeviceError> {
    let (state, old_note) = RepairState::read_with_note(device).await.unwrap_or_default();
    let mut blocks = decode(&old_note);
    for found in found {
        match blocks.iter_mut().find(|known| known.block == found.block) {
            Some(known) => known.path = found.path.or(known.path.take()),
            None => blocks.push(found),
        }
    }
    let notes = (1..=blocks.len()).map_while(|count| serde_json::to_vec(blocks.get(..count)?).ok());
    let note = notes.take_while(|note| note.len() <= NOTE_BYTES_MAX).last().unwrap_or(old_note);
    RepairState { needs_check: true, ..state }.write_with_note(device, &note).await
}

fn decode(note: &[u8]) -> Vec<Corruption> {
    serde_json::from_slice(note).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use block::mem::MemDevice;

    use super::*;

    #[tokio::test]
    async fn the_first_blocks_stay_on_record_until_the_state_is_reset() {
        let device = MemDevice::new(1 << 20);
        for block in [7, 7].into_iter().chain(8..100) {
            record(&device, vec![Corruption { block, ..Corruption::default() }]).await.unwrap();
        }
        let faults = read(&device).await.unwrap();
        assert!(faults.is_corrupt && faults.corruption.len() < 90);
        assert!(faults.corruption.iter().zip(7..).all(|(found, block)| found.block == block));
        RepairState::default().write(&device).await.unwrap();
        assert_eq!(read(&device).await.unwrap(), Faults::default());
    }
}
