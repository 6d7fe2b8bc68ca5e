//! Checks many power cut images on all processors until one fails, and shrinks that failure.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use posix_model::op::Step;
use posix_model::shrink::shrink;
use test_kit::Rng;

use super::disk::{Event, Image};
use super::medium::{Fate, Fates, Medium};
use super::on_this_thread;
use super::oracle::{Oracles, check_image};
use super::plan::{Limits, Plan, Recording, record};

/// The parameters of a search.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Search {
    pub(crate) limits: Limits,
    pub(crate) oracles: Oracles,
    /// The seed of the first workload.
    pub(crate) seed: u64,
    /// Images in total, at most.
    pub(crate) images: u64,
    /// Images of each workload.
    pub(crate) each: u64,
}

/// Counts the cases that a search has covered.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Tally {
    pub(crate) images: u64,
    pub(crate) workloads: u64,
    /// Images for which at least one write was lost or torn.
    pub(crate) with_losses: u64,
    /// Images in which at least one step had to be durable.
    pub(crate) with_promises: u64,
    /// Steps that lacked space on the volume, and steps that exceeded a quota.
    pub(crate) refused_by_space: u64,
    pub(crate) refused_by_quota: u64,
    /// Ranges that were discarded.
    pub(crate) discards: u64,
}

impl Tally {
    fn add(&mut self, other: Self) {
        self.images += other.images;
        self.workloads += other.workloads;
        self.with_losses += other.with_losses;
        self.with_promises += other.with_promises;
        self.refused_by_space += other.refused_by_space;
        self.refused_by_quota += other.refused_by_quota;
        self.discards += other.discards;
    }
}

/// A violation, with the plan that produced it.
pub(crate) struct Failure {
    pub(crate) plan: Plan,
    /// The index of the failed image; `None` if the workload itself failed.
    pub(crate) image: Option<u64>,
    pub(crate) reason: String,
}

/// The position of the power cut in image `index` of a workload, and the generator for the image's other random
/// choices.
fn cut_point(seed: u64, index: u64, events: usize) -> (usize, Rng) {
    let mut rng = Rng::new(seed.wrapping_mul(0x1_0000_0001) ^ index << 20);
    (rng.below(events as u64 + 1) as usize, rng)
}

fn catch_panic<T>(work: impl FnOnce() -> Result<T, String>) -> Result<T, String> {
    catch_unwind(AssertUnwindSafe(work)).unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<String>().cloned();
        let text = text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()));
        Err(format!("panicked: {}", text.unwrap_or_default()))
    })
}

/// Records a workload and checks its images `which`, up to the first failure. It takes them in log order, because a
/// `Medium` only moves forward.
pub(crate) fn try_plan(plan: &Plan, oracles: Oracles, which: &[u64], tally: &mut Tally) -> Result<(), Box<Failure>> {
    let fail = |image, reason| Box::new(Failure { plan: plan.clone(), image, reason });
    let recording = catch_panic(|| on_this_thread(record(plan))).map_err(|reason| fail(None, reason))?;
    tally.workloads += 1;
    tally.refused_by_space += recording.refused.by_space;
    tally.refused_by_quota += recording.refused.by_quota;
    tally.discards += recording.log.writes.iter().filter(|write| write.is_discard()).count() as u64;
    let events = recording.log.events.len();
    let mut cuts: Vec<(usize, u64)> =
        which.iter().map(|index| (cut_point(plan.seed, *index, events).0, *index)).collect();
    cuts.sort_unstable();
    let mut medium = Medium::new(&recording.base, &recording.log);
    for (cut, index) in cuts {
        let (_, mut rng) = cut_point(plan.seed, index, events);
        medium.advance(cut);
        let fates = medium.fates(&mut rng);
        tally.images += 1;
        tally.with_losses += u64::from(fates.values().any(|fate| *fate != Fate::Kept));
        tally.with_promises += u64::from(recording.histories.iter().any(|history| history.possible(cut).durable > 0));
        let image = medium.image(&fates);
        try_image(plan, &recording, cut, image, rng, oracles).map_err(|reason| fail(Some(index), reason))?;
    }
    Ok(())
}

fn try_image(
    plan: &Plan,
    recording: &Recording,
    cut: usize,
    image: Image,
    rng: Rng,
    oracles: Oracles,
) -> Result<(), String> {
    catch_panic(|| on_this_thread(check_image(plan, recording, cut, image, rng, oracles)))
}

/// Checks images until `search.images` have passed or one fails.
pub(crate) fn search(search: Search) -> (Tally, Option<Box<Failure>>) {
    let next = AtomicU64::new(0);
    let total = Mutex::new(Tally::default());
    let failure = Mutex::new(None);
    std::thread::scope(|scope| {
        for _ in 0..std::thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(|| {
                while failure.lock().is_none() {
                    let number = next.fetch_add(1, Ordering::Relaxed);
                    let left = search.images.saturating_sub(number * search.each).min(search.each);
                    if left == 0 {
                        return;
                    }
                    let plan = Plan::new(search.seed + number, search.limits);
                    let which: Vec<u64> = (0..left).collect();
                    let mut tally = Tally::default();
                    let result = try_plan(&plan, search.oracles, &which, &mut tally);
                    total.lock().add(tally);
                    if let Err(found) = result {
                        failure.lock().get_or_insert(found);
                    }
                }
            });
        }
    });
    (total.into_inner(), failure.into_inner())
}

/// The number of images that a shortened workload must pass to count as correct.
const SHRINK_IMAGES: u64 = 100;
/// The number of shortened workloads to try.
const SHRINK_TRIES: usize = 50;

/// Shrinks a failure and describes it: first to fewer steps, then to an earlier cut, then to fewer lost writes.
pub(crate) fn explain(failure: &Failure, oracles: Oracles) -> String {
    let seed = failure.plan.seed;
    let mut text = format!("seed {seed}, image {:?}: {}\n", failure.image, failure.reason);
    let plan = fewer_steps(failure, oracles);
    text += &format!("\nshortened to {} steps:\n{}", plan.steps(), plan.describe());
    match catch_panic(|| on_this_thread(record(&plan))) {
        Err(reason) => text += &format!("the workload itself goes wrong: {reason}\n"),
        Ok(recording) => text += &explain_cut(&plan, &recording, oracles),
    }
    text
}

fn fewer_steps(failure: &Failure, oracles: Oracles) -> Plan {
    let plan = &failure.plan;
    let all: Vec<(usize, Step)> = plan
        .workers
        .iter()
        .enumerate()
        .flat_map(|(worker, steps)| steps.iter().map(move |step| (worker, step.clone())))
        .collect();
    let with = |list: &[(usize, Step)]| {
        let steps = |worker| list.iter().filter(|(of, _)| *of == worker).map(|(_, step)| step.clone()).collect();
        let mut shorter = plan.clone();
        shorter.workers = (0..plan.workers.len()).map(steps).collect();
        shorter
    };
    let mut which: Vec<u64> = (0..SHRINK_IMAGES).collect();
    which.extend(failure.image.filter(|image| *image >= SHRINK_IMAGES));
    let fails = |list: &[(usize, Step)]| match try_plan(&with(list), oracles, &which, &mut Tally::default()) {
        // Shrinking must not turn the failure of an image into a failure of the workload, or the reverse.
        Err(found) => found.image.is_some() == failure.image.is_some(),
        Ok(()) => false,
    };
    with(&shrink(all, SHRINK_TRIES, fails))
}

fn explain_cut(plan: &Plan, recording: &Recording, oracles: Oracles) -> String {
    let events = recording.log.events.len();
    let mut cuts: Vec<(usize, u64)> =
        (0..2 * SHRINK_IMAGES).map(|index| (cut_point(plan.seed, index, events).0, index)).collect();
    cuts.sort_unstable();
    let mut medium = Medium::new(&recording.base, &recording.log);
    for (cut, index) in cuts {
        let (_, mut rng) = cut_point(plan.seed, index, events);
        medium.advance(cut);
        let mut fates = medium.fates(&mut rng);
        let failure_with =
            |fates: &Fates| try_image(plan, recording, cut, medium.image(fates), rng.clone(), oracles).err();
        let Some(mut reason) = failure_with(&fates) else { continue };
        for number in medium.pending() {
            let fewer =
                Fates::from_iter(fates.iter().map(|(at, fate)| (*at, if *at == number { Fate::Kept } else { *fate })));
            if fates != fewer
                && let Some(same) = failure_with(&fewer)
            {
                (fates, reason) = (fewer, same);
            }
        }
        let block = u64::from(plan.block_bytes);
        let lost: Vec<String> = fates
            .iter()
            .filter(|(_, fate)| **fate != Fate::Kept)
            .map(|(number, fate)| {
                let write = &recording.log.writes[*number];
                let what = if write.is_discard() { "discard" } else { "write" };
                format!("{what} {number} ({} blocks at {}, {fate:?})", write.len as u64 / block, write.offset / block)
            })
            .collect();
        let last: Vec<&Event> = recording.log.events[cut.saturating_sub(6)..cut].iter().collect();
        return format!("cut after event {cut} of {events}, the last ones {last:?}; lost: {lost:?}\n{reason}\n");
    }
    "no cut of it fails any more\n".to_owned()
}
