use super::*;

const GIB: u64 = 1 << 30;
const TIB: u64 = 1 << 40;

fn geometry(sector_bytes: u32) -> Geometry {
    Geometry {
        size_bytes: u64::MAX,
        logical_sector_bytes: sector_bytes,
        physical_sector_bytes: sector_bytes,
        read_only: false,
        discards: false,
    }
}

fn plan(size_bytes: u64, options: &Options) -> Result<Plan, PlanError> {
    Plan::new(size_bytes, &geometry(512), options)
}

fn block_sizes() -> impl Iterator<Item = BlockSize> {
    [512, 1024, 2048, 4096].into_iter().filter_map(BlockSize::new)
}

/// Asserts that all resource groups are inside the volume and do not overlap.
fn check_layout(plan: &Plan) {
    let block = plan.block_size.bytes_u64();
    let rgrps = &plan.rgrps;
    let last = rgrps.place(rgrps.count() - 1).unwrap();
    assert!(last.end().0 <= rgrps.end() && rgrps.end() * block <= plan.size_bytes);
    let unused = plan.size_bytes - rgrps.end() * block;
    assert!(unused < ALIGN_BYTES + block, "{unused} bytes at the end are in no group");
    for number in (0..rgrps.count().min(200)).chain([rgrps.count() - 1]) {
        let place = rgrps.place(number).unwrap();
        assert!((place.addr.0 * block).is_multiple_of(ALIGN_BYTES));
        let used = match number.cmp(&u64::from(plan.journals)) {
            std::cmp::Ordering::Less => plan.node_files.blocks(),
            std::cmp::Ordering::Equal => plan.shared_files.blocks(),
            std::cmp::Ordering::Greater => 0,
        };
        assert!(used <= u64::from(place.data), "group {number}");
        if let Some(next) = rgrps.place(number + 1) {
            assert!(place.end() <= next.addr);
        }
    }
    assert!(plan.free_blocks() >= FREE_BLOCKS_MIN);
}

#[test]
fn volumes_of_all_sizes_are_laid_out_without_overlap() {
    for block_size in block_sizes() {
        for size in [20 * (1 << 20), GIB / 8 - 512, GIB / 8, GIB + 12_345 * 512, 100 * GIB, 16 * TIB - 4096, 64 * TIB] {
            for rgrp_bytes in [None, Some(RGRP_BYTES_MIN), Some(RGRP_BYTES_MAX)] {
                check_layout(&plan(size, &Options { block_size, rgrp_bytes, ..Options::default() }).unwrap());
            }
        }
    }
}

#[test]
fn the_smallest_volume_is_what_the_error_says_in_every_class() {
    for block_size in block_sizes() {
        for journal_mib in [8, 64, 123, 128, 1000, 1020, 1024] {
            let journal_bytes = Some(journal_mib << 20);
            let options = Options { block_size, journal_bytes, journals: Some(1), ..Options::default() };
            let Err(PlanError::TooSmall { minimum_bytes, .. }) = plan(65536, &options) else { panic!("64 KiB") };
            check_layout(&plan(minimum_bytes, &options).unwrap());
            if !matches!(minimum_bytes, AREA_VOLUME_BYTES_MIN | LARGE_AREA_VOLUME_BYTES_MIN) {
                assert!(plan(minimum_bytes - 4096, &options).is_err(), "{block_size:?} {journal_mib}");
            }
        }
    }
}

#[test]
fn system_group_grows_to_hold_a_large_rindex() {
    let options = Options { rgrp_bytes: Some(RGRP_BYTES_MIN), ..Options::default() };
    let plan = plan(64 * TIB, &options).unwrap();
    let system = plan.rgrps.place(8).unwrap();
    assert!(u64::from(system.data) * 4096 > 190 << 20, "rindex has 192 MiB");
}

#[test]
fn small_volumes_get_fewer_journals_unless_they_were_asked_for() {
    let journals = |size, journals| plan(size, &Options { journals, ..Options::default() }).unwrap().journals;
    assert_eq!((journals(20 << 20, None), journals(GIB / 8, None), journals(GIB, None)), (1, 3, 8));
    assert_eq!(journals(GIB / 8, Some(14)), 14);
    let refused = plan(GIB / 8, &Options { journals: Some(15), ..Options::default() }).unwrap_err();
    assert!(matches!(refused, PlanError::JournalsDoNotFit { fit: 14, .. }), "{refused}");
}

#[test]
fn blocks_are_not_smaller_than_sectors() {
    let options = Options { block_size: BlockSize::MIN, ..Options::default() };
    let refused = Plan::new(GIB, &geometry(4096), &options).unwrap_err();
    assert_eq!(refused, PlanError::BlockBelowSector { block_bytes: 512, sector_bytes: 4096 });
}

#[test]
fn aligned_groups_start_at_successive_stripe_units_and_waste_nothing() {
    const KIB: u64 = 1024;
    let stripes = [(4, 4, 0), (64, 256, 0), (192, 576, 0), (256, 768, 12), (1024, 10_240, 0), (32_768, 262_144, 0)];
    for (unit, width, offset) in stripes.map(|(unit, width, offset)| (unit * KIB, width * KIB, offset * KIB)) {
        let stripe = Stripe::new(unit, width, offset).unwrap();
        for block_size in block_sizes() {
            for size in [20 << 20, GIB / 8, GIB + 12_345 * 512, 100 * GIB, 64 * TIB] {
                for rgrp_bytes in [None, Some(RGRP_BYTES_MIN), Some(RGRP_BYTES_MAX)] {
                    let options = Options { block_size, rgrp_bytes, ..Options::default() };
                    let plain = plan(size, &options).unwrap();
                    let case = format!("{stripe:?} {size} {options:?}");
                    let Some(aligned) = plain.aligned(stripe, &options) else {
                        assert!(size < 16 * width, "{case}");
                        continue;
                    };
                    check_layout(&aligned);
                    assert_eq!(aligned.first_rgrp(), plain.first_rgrp());
                    let block = block_size.bytes_u64();
                    let count = aligned.rgrps.count();
                    for number in (1..count.min(200)).chain([count - 1]) {
                        let [before, group] = [number - 1, number].map(|number| aligned.rgrps.place(number).unwrap());
                        assert_eq!(group.addr.0 * block % unit, offset, "{case}: group {number}");
                        let step = (group.addr.0 - before.addr.0) * block;
                        assert!(number == 1 || step % width == unit % width, "{case}: group {number}");
                        assert!((group.end().0 - group.addr.0) * block <= RGRP_BYTES_MAX, "{case}: group {number}");
                    }
                }
            }
        }
    }
}

#[test]
fn impossible_stripes_are_refused() {
    for (unit, width) in [(0, 0), (0, 4096), (4096, 0), (512, 4096), (8192, 12_288), (4096, GIB), (1 << 63, 1 << 63)] {
        assert_eq!(Stripe::new(unit, width, 0), None, "{unit} {width}");
    }
}
