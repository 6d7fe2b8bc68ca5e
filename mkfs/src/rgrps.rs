//! Lays out the resource groups: one for each journal, one for the system files, and the rest of nearly equal size.

use fs_core::format::block_size::BlockSize;
use fs_core::format::geometry::RgrpShape;
use fs_core::format::rgrp::RgrpLocation;
use fs_core::types::addr::BlockAddr;

/// Consecutive resource groups of the same length.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Series {
    first: u64,
    span: u64,
    count: u64,
    shape: RgrpShape,
}

/// All resource groups of a volume. The memory use does not depend on their number.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rgrps {
    series: Vec<Series>,
    end: u64,
    block_size: BlockSize,
}

impl Rgrps {
    /// An empty layout whose first group will start at block `first`.
    #[must_use]
    pub(crate) const fn starting_at(first: u64, block_size: BlockSize) -> Self {
        Self { series: Vec::new(), end: first, block_size }
    }

    /// Adds `count` groups of `span` blocks each. Returns `None` if no resource group can have that size.
    pub(crate) fn append(&mut self, count: u64, span: u64) -> Option<()> {
        if count > 0 {
            let shape = RgrpShape::in_span(span, self.block_size)?;
            self.series.push(Series { first: self.end, span, count, shape });
            self.end = self.end.checked_add(span.checked_mul(count)?)?;
        }
        Some(())
    }

    /// The first block after the last group.
    #[must_use]
    pub(crate) const fn end(&self) -> u64 {
        self.end
    }

    /// The number of groups.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.series.iter().map(|series| series.count).sum()
    }

    /// The total number of data blocks, which the bitmaps describe.
    #[must_use]
    pub(crate) fn data_blocks(&self) -> u64 {
        self.series.iter().map(|series| series.count * u64::from(series.shape.data)).sum()
    }

    /// The total number of header and bitmap blocks.
    #[must_use]
    pub(crate) fn header_blocks(&self) -> u64 {
        self.series.iter().map(|series| series.count * u64::from(series.shape.length)).sum()
    }

    /// The location of the group with this number.
    #[must_use]
    pub fn place(&self, number: u64) -> Option<RgrpLocation> {
        let mut before = 0;
        for series in &self.series {
            if number - before < series.count {
                return Some(series.place(number - before));
            }
            before += series.count;
        }
        None
    }

    /// The locations of all groups, sorted by address.
    pub fn iter(&self) -> impl Iterator<Item = RgrpLocation> + '_ {
        self.series.iter().flat_map(|series| (0..series.count).map(|number| series.place(number)))
    }
}

impl Series {
    fn place(&self, number: u64) -> RgrpLocation {
        let addr = self.first + number * self.span;
        RgrpLocation {
            addr: BlockAddr(addr),
            length: self.shape.length,
            data0: BlockAddr(addr + u64::from(self.shape.length)),
            data: self.shape.data,
        }
    }
}

/// Divides `blocks`, a multiple of `unit`, into groups that are as equal as multiples of `unit` allow, and returns
/// pairs of count and span. A span is at most `target`, rounded up to a multiple of `unit`.
///
/// The first group is an exception. `first_needs` gives its minimum span for a number of groups, and it takes all
/// blocks if too few would remain for a second group. `None` if that minimum does not fit.
#[must_use]
pub(crate) fn divide(
    blocks: u64,
    target: u64,
    unit: u64,
    first_needs: impl Fn(u64) -> Option<u64>,
) -> Option<Vec<(u64, u64)>> {
    let count = blocks.div_ceil(target).max(1);
    if let Some(equal) = equal_parts(blocks, count, unit)
        && first_needs(count)? <= equal.first().map_or(0, |(_, span)| *span)
    {
        return Some(equal);
    }
    let first = first_needs(count + 1)?.next_multiple_of(unit);
    let rest = blocks.checked_sub(first)?;
    let mut parts = vec![(1, first)];
    if rest >= target.min(blocks) / 2 {
        parts.extend(equal_parts(rest, rest.div_ceil(target).max(1), unit)?);
    } else {
        parts = vec![(1, first + rest)];
    }
    Some(parts)
}

/// Divides `blocks` into `count` parts, larger ones first. There are at most two sizes, which differ by `unit`.
fn equal_parts(blocks: u64, count: u64, unit: u64) -> Option<Vec<(u64, u64)>> {
    let units = blocks / unit;
    let small = units.checked_div(count)?;
    let larger = units.checked_rem(count)?;
    let parts = [(larger, (small + 1) * unit), (count - larger, small * unit)];
    Some(parts.into_iter().filter(|(n, _)| *n > 0).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_parts_fill_the_space_and_differ_by_one_unit() {
        let parts = divide(1000, 300, 1, |_| Some(10)).unwrap();
        assert_eq!(parts, [(4, 250)]);
        assert_eq!(divide(1001, 300, 1, |_| Some(10)).unwrap(), [(1, 251), (3, 250)]);
        assert_eq!(divide(1008, 300, 8, |_| Some(10)).unwrap(), [(2, 256), (2, 248)]);
    }

    #[test]
    fn the_first_part_is_as_large_as_it_must_be() {
        assert_eq!(divide(1000, 300, 1, |_| Some(400)).unwrap(), [(1, 400), (2, 300)]);
        assert_eq!(divide(500, 300, 1, |_| Some(400)).unwrap(), [(1, 500)]);
        assert_eq!(divide(300, 300, 1, |_| Some(400)), None);
    }

    #[test]
    fn groups_are_found_by_number() {
        let mut rgrps = Rgrps::starting_at(100, BlockSize::MAX);
        rgrps.append(3, 1001).unwrap();
        rgrps.append(2, 1000).unwrap();
        let listed: Vec<_> = rgrps.iter().collect();
        assert_eq!((rgrps.count(), rgrps.end()), (5, 100 + 5003));
        for (number, place) in (0..).zip(&listed) {
            assert_eq!(rgrps.place(number).as_ref(), Some(place));
        }
        assert_eq!(rgrps.place(5), None);
    }
}
