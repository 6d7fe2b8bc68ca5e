//! Computes the layout of a volume from the options and the size, without accessing a device.

use block::device::Geometry;
use fs_core::format::block_size::BlockSize;
use fs_core::format::geometry::{
    ALIGN_BYTES, AREA_VOLUME_BYTES_MIN, ClusterArea, FIRST_RGRP_BYTES_WITHOUT_AREA, LARGE_AREA_VOLUME_BYTES_MIN,
    RgrpShape,
};
use fs_core::ops::label;
use fs_core::types::addr::BlockAddr;

use crate::error::PlanError;
use crate::options::{
    JOURNAL_BYTES_MAX, JOURNAL_BYTES_MIN, JOURNALS_DEFAULT, JOURNALS_MAX, JOURNALS_SHARE, Options, RGRP_BYTES_MAX,
    RGRP_BYTES_MIN, journal_bytes_default, rgrp_bytes_default,
};
use crate::rgrps::{Rgrps, divide};
use crate::stripe::Stripe;
use crate::system::{NodeFiles, NodeInodes, Numbers, SharedFiles, SharedInodes};

/// The free blocks of the smallest volume: enough to use it and to repair it.
const FREE_BLOCKS_MIN: u64 = 64;

/// The layout of a new volume.
#[derive(Debug, Clone)]
pub struct Plan {
    /// Size of the volume, in bytes.
    pub size_bytes: u64,
    /// Block size.
    pub block_size: BlockSize,
    /// Label.
    pub label: String,
    /// Journals.
    pub journals: u32,
    /// The requested or default number of journals. A small volume gets fewer than the default.
    pub journals_wanted: u32,
    /// Size of each journal, in blocks.
    pub journal_blocks: u64,
    /// The space that is reserved for the cluster area.
    pub area: Option<ClusterArea>,
    /// Resource groups: one for each journal, then one with the system files, then the rest.
    pub rgrps: Rgrps,
    /// Shapes of each node's files.
    pub node_files: NodeFiles,
    /// The inodes of each node's files.
    pub nodes: Vec<NodeInodes>,
    /// Shapes of the system files that all nodes share.
    pub shared_files: SharedFiles,
    /// The inodes of the shared system files.
    pub shared: SharedInodes,
}

/// The dimensions of a volume, which do not depend on the number of journals.
#[derive(Clone, Copy)]
struct Dimensions {
    size_bytes: u64,
    block_size: BlockSize,
}

impl Dimensions {
    /// The alignment of resource groups, in blocks.
    fn unit(self) -> u64 {
        (ALIGN_BYTES / self.block_size.bytes_u64()).max(1)
    }

    fn first_rgrp(self) -> u64 {
        let bytes = ClusterArea::of_volume(self.size_bytes).map_or(FIRST_RGRP_BYTES_WITHOUT_AREA, |area| area.end);
        bytes / self.block_size.bytes_u64()
    }

    /// The number of blocks available for resource groups.
    fn space(self) -> u64 {
        let blocks = (self.size_bytes / self.block_size.bytes_u64()).saturating_sub(self.first_rgrp());
        blocks - blocks % self.unit()
    }

    /// Blocks of one journal's resource group.
    fn journal_span(self, journal_bytes: u64) -> u64 {
        let files = NodeFiles::new(journal_bytes / self.block_size.bytes_u64(), self.block_size);
        // The largest journal has 2^21 blocks; a group may describe twice that.
        RgrpShape::span_for(files.blocks(), self.block_size).unwrap_or(u64::MAX / 256).next_multiple_of(self.unit())
    }

    /// Blocks of the smallest resource group that holds the shared system files. `rgrps` is the number of resource
    /// groups without a journal.
    fn system_span(self, journals: u32, rgrps: u64) -> Option<u64> {
        let files = SharedFiles::new(journals, rgrps + u64::from(journals), self.block_size);
        let span = RgrpShape::span_for(files.blocks() + FREE_BLOCKS_MIN, self.block_size)?;
        Some(span.next_multiple_of(self.unit()))
    }

    /// The minimum number of blocks that all resource groups need with this number of journals.
    fn needed(self, journals: u32, journal_bytes: u64) -> u64 {
        let system = self.system_span(journals, 1).unwrap_or(u64::MAX / 256);
        self.journal_span(journal_bytes).saturating_mul(u64::from(journals)).saturating_add(system)
    }

    fn bytes(self, blocks: u64) -> u64 {
        blocks.saturating_mul(self.block_size.bytes_u64())
    }
}

impl Plan {
    /// Lays out a volume of `size_bytes` on a device with the sector size of `geometry`.
    ///
    /// # Errors
    /// The options are invalid, or the volume does not fit.
    pub fn new(size_bytes: u64, geometry: &Geometry, options: &Options) -> Result<Self, PlanError> {
        check(geometry, options)?;
        let dimensions = Dimensions { size_bytes, block_size: options.block_size };
        let (journals, journal_bytes) = choose_journals(dimensions, options)?;
        Self::lay_out(dimensions, journals, journal_bytes, None, options).ok_or(PlanError::TooManyRgrps { size_bytes })
    }

    /// The same volume with its resource groups aligned to `stripe`; `None` if it is too small for that. `options` are
    /// those of this plan. The first group stays at the end of the cluster area, where a repair expects it.
    #[must_use]
    pub fn aligned(&self, stripe: Stripe, options: &Options) -> Option<Self> {
        let dimensions = Dimensions { size_bytes: self.size_bytes, block_size: self.block_size };
        Self::lay_out(dimensions, self.journals, self.journal_bytes(), Some(stripe), options)
    }

    fn lay_out(
        dimensions: Dimensions,
        journals: u32,
        journal_bytes: u64,
        stripe: Option<Stripe>,
        options: &Options,
    ) -> Option<Self> {
        let block_size = dimensions.block_size;
        let rgrp_bytes = options.rgrp_bytes.unwrap_or_else(|| rgrp_bytes_default(dimensions.size_bytes, journals));
        let journal_blocks = journal_bytes / block_size.bytes_u64();
        let mut rgrps = Rgrps::starting_at(dimensions.first_rgrp(), block_size);
        let journal_span = dimensions.journal_span(journal_bytes);
        match stripe {
            None => rgrps.append(u64::from(journals), journal_span)?,
            Some(stripe) => {
                for count in [1, journals.saturating_sub(1)] {
                    rgrps.append(u64::from(count), stripe.span(rgrps.end(), journal_span, block_size))?;
                }
            }
        }
        let rest = dimensions.space().checked_sub(rgrps.end() - dimensions.first_rgrp())?;
        let target = rgrp_bytes / block_size.bytes_u64();
        let system_span = |count| dimensions.system_span(journals, count);
        let parts = match stripe {
            None => divide(rest, target, dimensions.unit(), system_span)?,
            Some(stripe) => stripe.divide(rest, target, block_size, system_span)?,
        };
        for (count, span) in parts {
            rgrps.append(count, span)?;
        }

        let numbers = Numbers::new(journals);
        let node_files = NodeFiles::new(journal_blocks, block_size);
        let places = rgrps.iter().zip(0..journals);
        let nodes: Option<Vec<_>> =
            places.map(|(place, node)| node_files.place(&numbers, node, place.data0.0)).collect();
        let shared_files = SharedFiles::new(journals, rgrps.count(), block_size);
        let system_group = rgrps.place(u64::from(journals))?;
        if shared_files.blocks() > u64::from(system_group.data) {
            return None;
        }
        Some(Self {
            size_bytes: dimensions.size_bytes,
            block_size,
            label: options.label.clone(),
            journals,
            journals_wanted: options.journals.unwrap_or(JOURNALS_DEFAULT),
            journal_blocks,
            area: ClusterArea::of_volume(dimensions.size_bytes),
            nodes: nodes?,
            shared: SharedInodes::place(&shared_files, numbers, system_group.data0.0)?,
            shared_files,
            node_files,
            rgrps,
        })
    }

    /// Blocks that are free in a new volume.
    #[must_use]
    pub fn free_blocks(&self) -> u64 {
        let used = self.node_files.blocks() * u64::from(self.journals) + self.shared_files.blocks();
        self.rgrps.data_blocks().saturating_sub(used)
    }

    /// Inodes of a new volume.
    #[must_use]
    pub(crate) fn dinodes(&self) -> u64 {
        self.shared.next_formal - 1
    }

    /// Size of each journal, in bytes.
    #[must_use]
    pub fn journal_bytes(&self) -> u64 {
        self.journal_blocks * self.block_size.bytes_u64()
    }

    /// First block of the first resource group.
    #[must_use]
    pub fn first_rgrp(&self) -> BlockAddr {
        self.rgrps.place(0).map_or(BlockAddr(0), |place| place.addr)
    }
}

fn check(geometry: &Geometry, options: &Options) -> Result<(), PlanError> {
    let block_bytes = options.block_size.bytes_u32();
    if block_bytes < geometry.logical_sector_bytes {
        return Err(PlanError::BlockBelowSector { block_bytes, sector_bytes: geometry.logical_sector_bytes });
    }
    if let Some(journals) = options.journals.filter(|journals| !(1..=JOURNALS_MAX).contains(journals)) {
        return Err(PlanError::JournalCount { journals });
    }
    let sizes = JOURNAL_BYTES_MIN..=JOURNAL_BYTES_MAX;
    if let Some(journal_bytes) = options.journal_bytes.filter(|bytes| !sizes.contains(bytes)) {
        return Err(PlanError::JournalSize { journal_bytes });
    }
    let sizes = RGRP_BYTES_MIN..=RGRP_BYTES_MAX;
    if let Some(rgrp_bytes) = options.rgrp_bytes.filter(|bytes| !sizes.contains(bytes)) {
        return Err(PlanError::RgrpSize { rgrp_bytes });
    }
    label::check(options.label.as_bytes())?;
    Ok(())
}

/// Chooses the number of journals and the size of each, in bytes.
fn choose_journals(dimensions: Dimensions, options: &Options) -> Result<(u32, u64), PlanError> {
    let size_of = |journals: u32| {
        let chosen =
            options.journal_bytes.unwrap_or_else(|| journal_bytes_default(dimensions.size_bytes / u64::from(journals)));
        chosen - chosen % dimensions.block_size.bytes_u64()
    };
    let fits = |journals| dimensions.needed(journals, size_of(journals)) <= dimensions.space();
    if !fits(1) {
        let minimum_bytes = minimum_bytes(dimensions.block_size, size_of(1));
        return Err(PlanError::TooSmall { size_bytes: dimensions.size_bytes, minimum_bytes });
    }
    if let Some(journals) = options.journals {
        if !fits(journals) {
            let journal_bytes = size_of(journals);
            let fit = (1..journals).rev().find(|count| dimensions.needed(*count, journal_bytes) <= dimensions.space());
            return Err(PlanError::JournalsDoNotFit {
                journals,
                journal_bytes,
                needed_bytes: dimensions.bytes(dimensions.first_rgrp() + dimensions.needed(journals, journal_bytes)),
                size_bytes: dimensions.size_bytes,
                fit: fit.unwrap_or(0),
            });
        }
        return Ok((journals, size_of(journals)));
    }
    let modest = |journals: &u32| {
        let taken = dimensions.journal_span(size_of(*journals)).saturating_mul(u64::from(*journals));
        fits(*journals) && taken <= dimensions.space() / JOURNALS_SHARE
    };
    let journals = (1..=JOURNALS_DEFAULT).rev().find(modest).unwrap_or(1);
    Ok((journals, size_of(journals)))
}

/// Size of the smallest volume with one journal. A larger volume reserves more space for its cluster area.
fn minimum_bytes(block_size: BlockSize, journal_bytes: u64) -> u64 {
    let at_least = |size_bytes: u64| {
        let dimensions = Dimensions { size_bytes, block_size };
        dimensions.bytes(dimensions.first_rgrp() + dimensions.needed(1, journal_bytes)).max(size_bytes)
    };
    let small = at_least(0);
    if small < AREA_VOLUME_BYTES_MIN {
        return small;
    }
    let medium = at_least(AREA_VOLUME_BYTES_MIN);
    if medium < LARGE_AREA_VOLUME_BYTES_MIN { medium } else { at_least(LARGE_AREA_VOLUME_BYTES_MIN) }
}

#[cfg(test)]
#[path = "plan_test.rs"]
mod tests;
