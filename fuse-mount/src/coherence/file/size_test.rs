use super::*;

const NO_FLOOR: u64 = u64::MAX;
const SPLIT: CallKind = CallKind::Append { may_continue: true };

fn instantiated(bytes: u64) -> KernelSize {
    let mut size = KernelSize::default();
    size.instantiate(bytes);
    size
}

fn append(size: &mut KernelSize, thread: u32, kind: CallKind, len: u64) {
    let end = size.high() + len;
    size.begin(thread, kind);
    size.resize(end - len, end);
    size.grow(end);
    size.reply(Some(SizeEffect::AtLeast(end)));
}

#[test]
fn a_write_counts_as_applied_only_after_its_call() {
    let mut size = instantiated(10);
    append(&mut size, 1, SPLIT, 300);
    append(&mut size, 1, SPLIT, 300);
    assert_eq!((size.low(), size.exact(), size.exact_after_writes()), (10, None, Some(610)));
    size.note_new_call(2);
    assert!(size.keeps_glock());
    size.begin(2, SPLIT);
    assert_eq!((size.exact(), size.keeps_glock()), (Some(610), false));
}

#[test]
fn the_last_part_of_an_append_releases_the_glock() {
    let mut size = instantiated(0);
    append(&mut size, 1, SPLIT, 300);
    size.begin(1, CallKind::Append { may_continue: false });
    assert!(size.keeps_glock());
    size.resize(300, 310);
    assert!(!size.keeps_glock());
}

#[test]
fn a_late_size_is_no_truncation_and_an_outdated_one_is_not_used() {
    let mut size = instantiated(10);
    let early = size.sample();
    size.grow(30);
    assert!(size.observe(early, 20, NO_FLOOR) && !size.has_excess());
    let before = size.sample();
    assert!(size.observe(before, 5, NO_FLOOR) && size.has_excess());
    assert!(!size.observe(before, 30, NO_FLOOR) && !size.confirm(before, 5));
    assert!(!size.confirm(size.sample(), 30) && size.confirm(size.sample(), 5));
    assert_eq!(size.exact(), Some(5));
}

#[test]
fn a_raise_does_not_count_beside_a_reply_that_can_undo_it() {
    let mut size = instantiated(10);
    size.begin(1, CallKind::Replace);
    size.reply(Some(SizeEffect::Exactly(10)));
    size.grow(20);
    size.note_raised(size.sample(), 20);
    assert_eq!((size.low(), size.replacement()), (10, Some(10)));
    size.note_unlocked_after(size.last_request());
    size.note_raised(size.sample(), 20);
    assert_eq!(size.exact(), Some(20));
}

#[test]
fn a_write_that_is_applied_after_a_truncation_leaves_an_excess() {
    let mut size = instantiated(0);
    append(&mut size, 1, SPLIT, 300);
    assert!(size.observe(size.sample(), 0, NO_FLOOR) && size.confirm(size.sample(), 0));
    size.note_no_writer(true);
    assert!(size.has_excess());
}

#[test]
fn only_an_offset_that_the_kernel_cannot_have_chosen_is_a_position() {
    let mut size = instantiated(8);
    size.grow(50);
    size.note_raised(size.sample(), 50);
    assert!(size.is_append(8) && size.is_append(50) && !size.is_append(0));
    // The first part of a call, for which the kernel had read the size before the raise.
    size.begin(1, SPLIT);
    size.reply(Some(SizeEffect::AtLeast(20)));
    assert!(size.is_append(20) && !size.is_append(8));
    size.shrink(0);
    assert!(size.is_append(0));
}

#[test]
fn the_end_of_a_blocked_store_does_not_outdate_the_size_of_a_running_call() {
    let mut size = instantiated(10);
    size.grow(20);
    let (sample, _) = size.begin_store().unwrap();
    size.block_store();
    size.shrink(0);
    size.begin(1, CallKind::Truncate);
    size.resize(0, 50);
    size.end_store(sample, true);
    size.observe_in_call(50, NO_FLOOR);
    assert!(size.high() == 50 && size.has_excess());
}
