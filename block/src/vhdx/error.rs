//! The errors of `.vhdx` files, with one variant for each rule of the format.

use std::io;

use uuid::Uuid;

/// Why a `.vhdx` file cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum VhdxError {
    /// The operating system reported an error.
    #[error("{doing} failed")]
    Io {
        /// The step that failed.
        doing: &'static str,
        /// The operating system's error.
        #[source]
        source: io::Error,
    },
    /// A structure or block extends beyond EOF.
    #[error(
        "the file is truncated: its {what} ends at byte {end_bytes}, but the file has {size_bytes} bytes; copy the complete file again"
    )]
    Truncated {
        /// The truncated part.
        what: &'static str,
        /// Where it ends, in bytes from the start of the file.
        end_bytes: u64,
        /// Where the file ends, in bytes.
        size_bytes: u64,
    },
    /// Neither copy of the header has the right checksum.
    #[error("both headers are corrupt; restore the file from a backup")]
    HeadersDamaged,
    /// Two different headers have the same sequence number.
    #[error("the two headers differ but have the same sequence number; restore the file from a backup")]
    HeadersContradict,
    /// The format version is not supported.
    #[error(
        "unsupported format version {version} (supported: 1); export the disk as a raw image with the program that created it"
    )]
    Version {
        /// The version in the header.
        version: u16,
    },
    /// The log version is not supported.
    #[error(
        "unsupported log version {version} (supported: 0); replay the log by opening the image with the program that last wrote it"
    )]
    LogVersion {
        /// The version in the header.
        version: u16,
    },
    /// The log has an invalid offset or length.
    #[error("invalid log location ({len_bytes} bytes at byte {offset_bytes}); restore the file from a backup")]
    LogPlace {
        /// The offset, in bytes from the start of the file.
        offset_bytes: u64,
        /// The length, in bytes.
        len_bytes: u64,
    },
    /// The header marks the log as dirty, but the log has no valid sequence of entries.
    #[error("the log needs replay but contains no valid entry sequence; restore the file from a backup")]
    LogEmpty,
    /// The file is shorter than the durable size that its log records.
    #[error(
        "the file is truncated: its log records a size of {flushed_bytes} bytes, but it has {size_bytes}; copy the complete file again"
    )]
    LogNewerThanFile {
        /// The size that the log records, in bytes.
        flushed_bytes: u64,
        /// The actual size, in bytes.
        size_bytes: u64,
    },
    /// The log has to be replayed into a file that is open for reading only.
    #[error(
        "the log needs replay, which requires write access; mount the image read-write once, or run qemu-img check -r all on it"
    )]
    LogNeedsWriting,
    /// A log entry targets a range that a log must not change.
    #[error(
        "a log entry has an invalid target ({len_bytes} bytes at byte {offset_bytes}); restore the file from a backup"
    )]
    LogTarget {
        /// The offset, in bytes from the start of the file.
        offset_bytes: u64,
        /// The length, in bytes.
        len_bytes: u64,
    },
    /// Neither copy of the region table is intact.
    #[error("both region tables are corrupt; restore the file from a backup")]
    RegionTablesDamaged,
    /// A region is marked as required, and its type is unknown.
    #[error("unsupported required region {id}; export the disk as a raw image with the program that created it")]
    RegionUnknown {
        /// The region's identifier.
        id: Uuid,
    },
    /// A region is missing.
    #[error("the {what} region is missing; restore the file from a backup")]
    RegionMissing {
        /// Which region.
        what: &'static str,
    },
    /// A region is listed more than once.
    #[error("duplicate {what} region; restore the file from a backup")]
    RegionTwice {
        /// Which region.
        what: &'static str,
    },
    /// A region has an invalid offset or length.
    #[error(
        "invalid location of the {what} region ({len_bytes} bytes at byte {offset_bytes}); restore the file from a backup"
    )]
    RegionPlace {
        /// Which region.
        what: &'static str,
        /// The offset, in bytes from the start of the file.
        offset_bytes: u64,
        /// The length, in bytes.
        len_bytes: u64,
    },
    /// Two parts of the file overlap.
    #[error("{first} and {second} overlap at byte {offset_bytes}; restore the file from a backup")]
    Overlap {
        /// The part that begins first.
        first: &'static str,
        /// The part that begins within it.
        second: &'static str,
        /// The offset of the second part, in bytes from the start of the file.
        offset_bytes: u64,
    },
    /// The metadata table is corrupt.
    #[error("the metadata table is corrupt; restore the file from a backup")]
    MetadataDamaged,
    /// A metadata item is marked as required, and its type is unknown.
    #[error("unsupported required metadata item {id}; export the disk as a raw image with the program that created it")]
    MetadataUnknown {
        /// The item's identifier.
        id: Uuid,
    },
    /// A metadata item is missing.
    #[error("the metadata item '{what}' is missing; restore the file from a backup")]
    MetadataMissing {
        /// Which item.
        what: &'static str,
    },
    /// A metadata item is listed more than once.
    #[error("duplicate metadata item '{what}'; restore the file from a backup")]
    MetadataTwice {
        /// Which item.
        what: &'static str,
    },
    /// A metadata item has an invalid offset or length.
    #[error(
        "invalid location of the metadata item '{what}' ({len_bytes} bytes at byte {offset_bytes}); restore the file from a backup"
    )]
    MetadataPlace {
        /// Which item.
        what: &'static str,
        /// The offset, in bytes from the start of the metadata region.
        offset_bytes: u64,
        /// The length, in bytes.
        len_bytes: u64,
    },
    /// A metadata item has an invalid value.
    #[error("invalid {what} {value}; restore the file from a backup")]
    MetadataValue {
        /// Which item.
        what: &'static str,
        /// The value.
        value: u64,
    },
    /// The image is a differencing disk, whose content depends on a parent file.
    #[error(
        "differencing disks (Hyper-V checkpoints) are not supported; merge the disk into its parent (Merge-VHD) and use the parent"
    )]
    Differencing,
    /// The block table has fewer entries than the disk has blocks.
    #[error(
        "the block table has {len_bytes} bytes, but the disk size requires {needed_bytes}; restore the file from a backup"
    )]
    BlockTableShort {
        /// The length of the table, in bytes.
        len_bytes: u64,
        /// The required length, in bytes.
        needed_bytes: u64,
    },
    /// A block has a state that is invalid in a disk without a parent.
    #[error(
        "payload block {block} has state {state}, which is invalid in a disk without a parent; restore the file from a backup"
    )]
    BlockState {
        /// Number of the block, counted from 0.
        block: u64,
        /// State in its entry.
        state: u64,
    },
    /// A block has an invalid file offset.
    #[error("payload block {block} has the invalid file offset {offset_bytes}; restore the file from a backup")]
    BlockPlace {
        /// Number of the block, counted from 0.
        block: u64,
        /// The offset, in bytes from the start of the file.
        offset_bytes: u64,
    },
    /// The size or sector size is invalid for a new disk.
    #[error(
        "invalid size of {size_bytes} bytes with {sector_bytes}-byte sectors; the sector size must be 512 or 4096, and the size a multiple of it, at most 64 TiB"
    )]
    CannotCreate {
        /// Size, in bytes.
        size_bytes: u64,
        /// Size of a sector, in bytes.
        sector_bytes: u32,
    },
}

/// Returns a function that wraps an error of the operating system with the step that failed.
pub(crate) fn io<E: Into<io::Error>>(step: &'static str) -> impl Fn(E) -> VhdxError {
    move |source| VhdxError::Io { doing: step, source: source.into() }
}
