//! Why a `.vhdx` file cannot be used: one variant for each rule that it breaks.

use std::io;

use uuid::Uuid;

/// Why a `.vhdx` file cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum VhdxError {
    /// The operating system reported an error.
    #[error("{doing} failed")]
    Io {
        /// What was being done.
        doing: &'static str,
        /// What the operating system said.
        #[source]
        source: io::Error,
    },
    /// The file ends before something that it says it contains.
    #[error(
        "the file is truncated: its {what} ends at byte {end_bytes}, but the file has {size_bytes} bytes; copy the complete file again"
    )]
    Truncated {
        /// What is cut off.
        what: &'static str,
        /// Where it ends, in bytes from the start of the file.
        end_bytes: u64,
        /// Where the file ends, in bytes.
        size_bytes: u64,
    },
    /// Neither copy of the header has the right checksum.
    #[error("both headers are corrupt; restore the file from a backup")]
    HeadersDamaged,
    /// Two different headers claim to be the newest.
    #[error("the two headers differ but have the same sequence number; restore the file from a backup")]
    HeadersContradict,
    /// A newer version of the format.
    #[error(
        "unsupported format version {version} (supported: 1); export the disk as a raw image with the program that created it"
    )]
    Version {
        /// The version that the header names.
        version: u16,
    },
    /// A newer version of the log.
    #[error(
        "unsupported log version {version} (supported: 0); replay the log by opening the image with the program that last wrote it"
    )]
    LogVersion {
        /// The version that the header names.
        version: u16,
    },
    /// The log is at a place that the format does not allow.
    #[error("invalid log location ({len_bytes} bytes at byte {offset_bytes}); restore the file from a backup")]
    LogPlace {
        /// Where, in bytes from the start of the file.
        offset_bytes: u64,
        /// How long, in bytes.
        len_bytes: u64,
    },
    /// The log is marked as needed and holds nothing that can be replayed.
    #[error("the log needs replay but contains no valid entry sequence; restore the file from a backup")]
    LogEmpty,
    /// The log says that more of the file was durable than there is.
    #[error(
        "the file is truncated: its log records a size of {flushed_bytes} bytes, but it has {size_bytes}; copy the complete file again"
    )]
    LogNewerThanFile {
        /// Size of the file at that time, in bytes.
        flushed_bytes: u64,
        /// Size now, in bytes.
        size_bytes: u64,
    },
    /// The log has to be replayed into a file that is open for reading only.
    #[error(
        "the log needs replay, which requires write access; mount the image read-write once, or run qemu-img check -r all on it"
    )]
    LogNeedsWriting,
    /// An entry of the log changes what a log may not change.
    #[error(
        "a log entry has an invalid target ({len_bytes} bytes at byte {offset_bytes}); restore the file from a backup"
    )]
    LogTarget {
        /// Where, in bytes from the start of the file.
        offset_bytes: u64,
        /// How much, in bytes.
        len_bytes: u64,
    },
    /// Neither copy of the region table is intact.
    #[error("both region tables are corrupt; restore the file from a backup")]
    RegionTablesDamaged,
    /// A region that has to be understood and is not.
    #[error("unsupported required region {id}; export the disk as a raw image with the program that created it")]
    RegionUnknown {
        /// The region's identifier.
        id: Uuid,
    },
    /// A region is not there.
    #[error("the {what} region is missing; restore the file from a backup")]
    RegionMissing {
        /// Which region.
        what: &'static str,
    },
    /// A region is there more than once.
    #[error("duplicate {what} region; restore the file from a backup")]
    RegionTwice {
        /// Which region.
        what: &'static str,
    },
    /// A region is at a place that the format does not allow.
    #[error(
        "invalid location of the {what} region ({len_bytes} bytes at byte {offset_bytes}); restore the file from a backup"
    )]
    RegionPlace {
        /// Which region.
        what: &'static str,
        /// Where, in bytes from the start of the file.
        offset_bytes: u64,
        /// How long, in bytes.
        len_bytes: u64,
    },
    /// Two parts of the file overlap.
    #[error("{first} and {second} overlap at byte {offset_bytes}; restore the file from a backup")]
    Overlap {
        /// One part.
        first: &'static str,
        /// The other.
        second: &'static str,
        /// Where the other begins, in bytes from the start of the file.
        offset_bytes: u64,
    },
    /// The metadata table is damaged.
    #[error("the metadata table is corrupt; restore the file from a backup")]
    MetadataDamaged,
    /// A metadata item that has to be understood and is not.
    #[error("unsupported required metadata item {id}; export the disk as a raw image with the program that created it")]
    MetadataUnknown {
        /// The item's identifier.
        id: Uuid,
    },
    /// A metadata item is not there.
    #[error("the metadata item '{what}' is missing; restore the file from a backup")]
    MetadataMissing {
        /// Which item.
        what: &'static str,
    },
    /// A metadata item is there more than once.
    #[error("duplicate metadata item '{what}'; restore the file from a backup")]
    MetadataTwice {
        /// Which item.
        what: &'static str,
    },
    /// A metadata item has a length or place that it cannot have.
    #[error(
        "invalid location of the metadata item '{what}' ({len_bytes} bytes at byte {offset_bytes}); restore the file from a backup"
    )]
    MetadataPlace {
        /// Which item.
        what: &'static str,
        /// Where, in bytes from the start of the metadata region.
        offset_bytes: u64,
        /// How long, in bytes.
        len_bytes: u64,
    },
    /// A metadata item has a value that it cannot have.
    #[error("invalid {what} {value}; restore the file from a backup")]
    MetadataValue {
        /// Which item.
        what: &'static str,
        /// The value.
        value: u64,
    },
    /// The content depends on another file.
    #[error(
        "differencing disks (Hyper-V checkpoints) are not supported; merge the disk into its parent (Merge-VHD) and use the parent"
    )]
    Differencing,
    /// The block table has fewer entries than the disk has blocks.
    #[error(
        "the block table has {len_bytes} bytes, but the disk size requires {needed_bytes}; restore the file from a backup"
    )]
    BlockTableShort {
        /// What there is, in bytes.
        len_bytes: u64,
        /// What is needed, in bytes.
        needed_bytes: u64,
    },
    /// A block is in a state that this kind of disk does not have.
    #[error(
        "payload block {block} has state {state}, which is invalid in a disk without a parent; restore the file from a backup"
    )]
    BlockState {
        /// Number of the block, counted from 0.
        block: u64,
        /// State in its entry.
        state: u64,
    },
    /// A block is at a place where there can be none.
    #[error("payload block {block} has the invalid file offset {offset_bytes}; restore the file from a backup")]
    BlockPlace {
        /// Number of the block, counted from 0.
        block: u64,
        /// Where, in bytes from the start of the file.
        offset_bytes: u64,
    },
    /// A new disk cannot have this size or these sectors.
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

/// Names what was being done when the operating system reported an error.
pub(crate) fn io<E: Into<io::Error>>(doing: &'static str) -> impl Fn(E) -> VhdxError {
    move |source| VhdxError::Io { doing, source: source.into() }
}
