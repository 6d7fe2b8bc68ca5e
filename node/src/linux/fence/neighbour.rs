//! Whether another process of this machine uses the same disk.
//!
//! A copy of a volume that was mounted, made for a backup, names the processes that use the original. They are not to be killed. Such a
//! process goes on beating on its own disk, and what it has written there is not on the copy.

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

/// A disk that does not answer within this time says nothing.
const READ_MAX: Duration = Duration::from_secs(1);

/// The last beat of `node` that can be read through what a process has open.
fn beat_seen_by(pid: &str, area: &Area, node: NodeId) -> Option<u64> {
    let (seal, sector) = (area.header().seal.clone(), area.header().layout.slot(node.slot));
    let place = area.place(sector, SECTOR_BYTES)?;
    let files = std::fs::read_dir(format!("/proc/{pid}/fd")).ok()?.flatten().map(|file| file.path());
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
            let place = block::vhdx::file_offset(&file, place).unwrap_or(place);
            let mut bytes = IoBuf::zeroed(usize::try_from(SECTOR_BYTES).ok()?);
            file.read_exact_at(&mut bytes, place).ok()?;
            Beat::decode(&seal, sector, &bytes).ok().filter(|beat| beat.nonce == node.nonce).map(|beat| beat.sequence)
        };
        sender.send(files.filter_map(read).max()).ok();
    });
    seen.recv_timeout(READ_MAX).ok().flatten()
}

/// Whether the process of `node` is certain to use another disk than this one. In this order: on one disk beats only rise.
pub(super) fn uses_another_disk(pid: u32, area: &Area, node: NodeId) -> bool {
    let (theirs, ours) = (beat_seen_by(&pid.to_string(), area, node), beat_seen_by("self", area, node));
    matches!((theirs, ours), (Some(theirs), Some(ours)) if theirs > ours)
}
