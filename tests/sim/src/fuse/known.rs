//! Known faults that the simulation reaches and that `docs/manual/limits.md` lists. A run counts them and continues,
//! unless `LUNFS_FUSE_STRICT` is set. The model reports most with an error number of its own.

use fuse::Errno;

use crate::simulation::Simulation;

/// A direct read into a mapping may lose its data. At the reply, the kernel has begun a writeback of the pinned page
/// that the daemon has yet to see, and then drops the page as clean.
pub(super) const PIN_DROPPED: Errno = Errno(libc::ENODATA);

/// A writeback has failed with EIO, because the daemon cannot tell its zeroes from those of a concurrent resize. The
/// stores below the former size must still reach the file.
pub(super) const ZEROES_IN_DOUBT: Errno = Errno(libc::EILSEQ);

pub(super) fn tolerate(sim: &Simulation, fault: &'static str) {
    sim.count(fault);
    if std::env::var_os("LUNFS_FUSE_STRICT").is_some() {
        sim.fail(fault.to_owned());
    }
}
