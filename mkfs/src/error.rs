//! The errors of creating a volume. The messages are for users, and each gives a remedy.

use block::device::DeviceError;
use fs_core::ops::label::LabelError;

use crate::options::{JOURNAL_BYTES_MAX, JOURNAL_BYTES_MIN, JOURNALS_MAX, MIB, RGRP_BYTES_MAX, RGRP_BYTES_MIN};

/// Why no volume can be laid out with the requested options.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PlanError {
    /// The block size is smaller than the device's logical sector size.
    #[error(
        "block size {block_bytes} is smaller than the device's sector size of {sector_bytes}; use -b {sector_bytes} or larger"
    )]
    BlockBelowSector {
        /// Block size, in bytes.
        block_bytes: u32,
        /// Logical sector, in bytes.
        sector_bytes: u32,
    },
    /// The device is too small even for one journal.
    #[error(
        "size of {size_bytes} bytes is too small for this block size and journal size; the minimum is {minimum_bytes} bytes ({} MiB)",
        minimum_bytes.div_ceil(MIB)
    )]
    TooSmall {
        /// Size of the device, in bytes.
        size_bytes: u64,
        /// Smallest possible size with the same options and one journal, in bytes.
        minimum_bytes: u64,
    },
    /// The requested journals do not fit.
    #[error(
        "{journals} journals of {} MiB need {needed_bytes} bytes, but the volume has {size_bytes}; use at most {fit} journals (-j {fit}) or smaller journals (-J)",
        journal_bytes / MIB
    )]
    JournalsDoNotFit {
        /// Journals asked for.
        journals: u32,
        /// Size of each, in bytes.
        journal_bytes: u64,
        /// Size of the volume that they need, in bytes.
        needed_bytes: u64,
        /// Size of the device, in bytes.
        size_bytes: u64,
        /// How many of them fit.
        fit: u32,
    },
    /// The number of journals is zero or too large.
    #[error(
        "invalid journal count {journals}; choose 1 to {JOURNALS_MAX} (-j), one for each node that mounts the volume concurrently"
    )]
    JournalCount {
        /// Journals asked for.
        journals: u32,
    },
    /// Journals too small or too large.
    #[error("invalid journal size of {journal_bytes} bytes; choose {} to {} MiB (-J)", JOURNAL_BYTES_MIN / MIB, JOURNAL_BYTES_MAX / MIB)]
    JournalSize {
        /// Size asked for, in bytes.
        journal_bytes: u64,
    },
    /// Resource groups too small or too large.
    #[error("invalid resource group size of {rgrp_bytes} bytes; choose {} to {} MiB (-r)", RGRP_BYTES_MIN / MIB, RGRP_BYTES_MAX / MIB)]
    RgrpSize {
        /// Size asked for, in bytes.
        rgrp_bytes: u64,
    },
    /// The rindex file does not fit into one resource group.
    #[error("a volume of {size_bytes} bytes would have too many resource groups; increase their size (-r {})", RGRP_BYTES_MAX / MIB)]
    TooManyRgrps {
        /// Size of the device, in bytes.
        size_bytes: u64,
    },
    /// The label is invalid.
    #[error("{0} (-L)")]
    Label(#[from] LabelError),
}

/// Why making a volume failed.
#[derive(Debug, thiserror::Error)]
pub enum MkfsError {
    /// The volume cannot be laid out.
    #[error(transparent)]
    Plan(#[from] PlanError),
    /// The plan was made for a larger device.
    #[error(
        "the volume needs {plan_bytes} bytes, but the device has {device_bytes}; reduce the volume size or enlarge the device"
    )]
    DeviceTooSmall {
        /// Size of the device, in bytes.
        device_bytes: u64,
        /// Size of the volume, in bytes.
        plan_bytes: u64,
    },
    /// A device operation has failed, and the device has no usable volume.
    #[error("{doing} failed and the device has no usable volume; fix the device error and run mkfs.lunfs again")]
    Device {
        /// The step that has failed.
        doing: &'static str,
        /// The error of the device.
        #[source]
        source: DeviceError,
    },
}
