//! Determines whether another daemon on this host uses the same disk as this node.
//!
//! A copy of a mounted volume, such as a backup, names the daemons that use the original. They must not be killed. Such
//! a daemon keeps writing heartbeats to its own disk, and the copy lacks them. If it is stopped, the evidence is that
//! its disk lacks the heartbeats of this node.

use std::fs::OpenOptions;
use std::os::unix::fs::{FileExt, FileTypeExt, OpenOptionsExt};
use std::path::PathBuf;
use std::sync::mpsc;
use std::time::Duration;

use block::device::IoBuf;
use cluster::area::Area;
use cluster::area::heartbeat::Heartbeat;
use cluster::area::layout::SECTOR_BYTES;
use cluster::id::NodeId;
use support::proc;

/// The timeout for reading the disks. A slower disk gives no evidence.
const READ_MAX: Duration = Duration::from_secs(1);

/// The highest heartbeat sequence number of `node` that can be read through the open files of the process `pid`.
fn sequence_seen_by(pid: &str, area: &Area, node: NodeId) -> Option<u64> {
    sequences_seen_by(pid, area, [node])?.into_iter().filter_map(|[sequence]| sequence).max()
}

/// The heartbeat sequence numbers of `nodes` on each open disk of the process `pid` on which all their sectors can be
/// read.
fn sequences_seen_by<const N: usize>(pid: &str, area: &Area, nodes: [NodeId; N]) -> Option<Vec<[Option<u64>; N]>> {
    let seal = area.header().seal.clone();
    let sectors = nodes.map(|node| area.header().layout.slot(node.slot));
    let offsets: Vec<u64> =
        sectors.iter().map(|sector| area.extent().part(*sector, SECTOR_BYTES)).collect::<Option<_>>()?;
    let files = proc::open_files(pid).ok()?.into_iter();
    let (sender, seen) = mpsc::channel();
    // On a separate thread, which is abandoned if a read hangs.
    std::thread::spawn(move || {
        let read = |path: PathBuf| {
            let found = std::fs::metadata(&path).ok()?;
            if !found.is_file() && !found.file_type().is_block_device() {
                return None;
            }
            // Direct I/O, because each path to a disk has its own page cache.
            let file = OpenOptions::new().read(true).custom_flags(libc::O_DIRECT).open(path).ok()?;
            let read_sequence = |((node, sector), offset): ((NodeId, u64), &u64)| {
                let offset = block::vhdx::file_offset(&file, *offset).unwrap_or(*offset);
                let mut bytes = IoBuf::zeroed(usize::try_from(SECTOR_BYTES).ok()?);
                file.read_exact_at(&mut bytes, offset).ok()?;
                Some(
                    Heartbeat::decode(&seal, sector, &bytes)
                        .ok()
                        .filter(|it| it.nonce == node.nonce)
                        .map(|it| it.sequence),
                )
            };
            nodes.into_iter().zip(sectors).zip(&offsets).map(read_sequence).collect::<Option<Vec<_>>>()?.try_into().ok()
        };
        sender.send(files.filter_map(read).collect()).ok();
    });
    seen.recv_timeout(READ_MAX).ok()
}

/// Whether the daemon of `node` certainly uses another disk than this node, which is `own`. The daemon's disk is read
/// first: on a single disk, the later read could not show a lower sequence number.
pub(super) fn uses_another_disk(pid: u32, area: &Area, node: NodeId, own: Option<NodeId>) -> bool {
    let theirs = sequence_seen_by(&pid.to_string(), area, node);
    let ours = sequence_seen_by("self", area, node);
    let (Some(theirs), Some(ours)) = (theirs, ours) else { return false };
    let lacks_own_heartbeats = |own: NodeId| {
        let is_written = sequence_seen_by("self", area, own).is_some();
        let disks = sequences_seen_by(&pid.to_string(), area, [node, own]).unwrap_or_default();
        is_written && disks.iter().any(|[theirs, _]| theirs.is_some()) && disks.iter().all(|[_, own]| own.is_none())
    };
    theirs > ours || own.is_some_and(lacks_own_heartbeats)
}
