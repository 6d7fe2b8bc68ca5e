//! Whether another process of this machine uses the same disk.
//!
//! A copy of a volume that was mounted, made for a backup, names the processes that use the original. They are not to be killed. Such a
//! process goes on beating on its own disk, and what it has written there is not on the copy. If it is stopped,
//! the heartbeats of this node tell: they are not on its disk.

use std::fs::OpenOptions;
use std::os::unix::fs::{FileExt, FileTypeExt, OpenOptionsExt};
use std::path::PathBuf;
use std::sync::mpsc;
use std::time::Duration;

use block::device::IoBuf;
use cluster::area::Area;
use cluster::area::beat::Beat;
use cluster::area::layout::SECTOR_BYTES;
use cluster::id::NodeId;
use support::proc;

/// A disk that does not answer within this time says nothing.
const READ_MAX: Duration = Duration::from_secs(1);

/// The last beat of `node` that can be read through what a process has open.
fn beat_seen_by(pid: &str, area: &Area, node: NodeId) -> Option<u64> {
    beats_seen_by(pid, area, [node])?.into_iter().filter_map(|[beat]| beat).max()
}

/// The last beats of `nodes` on each disk of a process on which all their sectors can be read.
fn beats_seen_by<const N: usize>(pid: &str, area: &Area, nodes: [NodeId; N]) -> Option<Vec<[Option<u64>; N]>> {
    let (seal, sectors) = (area.header().seal.clone(), nodes.map(|node| area.header().layout.slot(node.slot)));
    let places: Vec<u64> = sectors.iter().map(|sector| area.place(*sector, SECTOR_BYTES)).collect::<Option<_>>()?;
    let files = proc::open_files(pid).ok()?.into_iter();
    let (sender, seen) = mpsc::channel();
    // What hangs is left to itself.
    std::thread::spawn(move || {
        let read = |path: PathBuf| {
            let found = std::fs::metadata(&path).ok()?;
            if !found.is_file() && !found.file_type().is_block_device() {
                return None;
            }
            // Past the caches: each path to a disk has one of its own.
            let file = OpenOptions::new().read(true).custom_flags(libc::O_DIRECT).open(path).ok()?;
            let beat = |((node, sector), place): ((NodeId, u64), &u64)| {
                let place = block::vhdx::file_offset(&file, *place).unwrap_or(*place);
                let mut bytes = IoBuf::zeroed(usize::try_from(SECTOR_BYTES).ok()?);
                file.read_exact_at(&mut bytes, place).ok()?;
                Some(Beat::decode(&seal, sector, &bytes).ok().filter(|it| it.nonce == node.nonce).map(|it| it.sequence))
            };
            nodes.into_iter().zip(sectors).zip(&places).map(beat).collect::<Option<Vec<_>>>()?.try_into().ok()
        };
        sender.send(files.filter_map(read).collect()).ok();
    });
    seen.recv_timeout(READ_MAX).ok()
}

/// Whether the process of `node` is certain to use another disk than this one, on which the node `own` beats. The order
/// of the reads matters: on one disk beats only rise.
pub(super) fn uses_another_disk(pid: u32, area: &Area, node: NodeId, own: Option<NodeId>) -> bool {
    let (theirs, ours) = (beat_seen_by(&pid.to_string(), area, node), beat_seen_by("self", area, node));
    let (Some(theirs), Some(ours)) = (theirs, ours) else { return false };
    let lacks_own_beats = |own: NodeId| {
        let is_written = beat_seen_by("self", area, own).is_some();
        let disks = beats_seen_by(&pid.to_string(), area, [node, own]).unwrap_or_default();
        is_written && disks.iter().any(|[theirs, _]| theirs.is_some()) && disks.iter().all(|[_, own]| own.is_none())
    };
    theirs > ours || own.is_some_and(lacks_own_beats)
}
