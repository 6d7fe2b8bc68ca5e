//! Checks persistent reservations with two simulated nodes that reach one disk, each over its own paths.

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use cluster::times::Lease;
use node::fence::FenceError;
use node::fence::reservation::{Preempted, ReservationFence, Reservations};

use crate::Report;

const ONE: u64 = 0x1111_0000_0000_0001;
const TWO: u64 = 0x2222_0000_0000_0002;
const TWO_REJOINED: u64 = 0x2222_0000_0000_0003;
const THREE: u64 = 0x3333_0000_0000_0004;
/// The number of writes that the victim keeps in flight.
const WRITERS: u64 = 4;
/// The wait for late writes; longer than any write to the disk takes.
const LATE_WRITE_WAIT: Duration = Duration::from_secs(3);

#[repr(align(4096))]
struct Block([u8; 4096]);

/// One path to the disk, opened with `O_DIRECT` because each path has its own page cache.
struct DirectPath(File);

impl DirectPath {
    fn open(path: &str) -> Self {
        Self(File::options().read(true).write(true).custom_flags(libc::O_DIRECT).open(path).expect(path))
    }

    fn write(&self, block_index: u64, number: u64) -> io::Result<()> {
        let mut block = Block([0; 4096]);
        block.0[..8].copy_from_slice(&number.to_le_bytes());
        self.0.write_all_at(&block.0, block_index * 4096)
    }

    fn read(&self, block_index: u64) -> u64 {
        let mut block = Block([0; 4096]);
        self.0.read_exact_at(&mut block.0, block_index * 4096).expect("reading what stands on the disk");
        u64::from_le_bytes(block.0[..8].try_into().expect("eight bytes"))
    }
}

/// Joins the writers. Returns the last acknowledged number of each, and the errors that stopped them.
fn join_writers(writers: Vec<Writer>) -> (Vec<u64>, Vec<io::Error>) {
    let ends = writers.into_iter().map(|writer| writer.join().expect("a writer"));
    let (acknowledged, errors): (Vec<_>, Vec<_>) = ends.unzip();
    (acknowledged, errors.into_iter().flatten().collect())
}

type Writer = JoinHandle<(u64, Option<io::Error>)>;

/// Starts a thread that writes increasing numbers to one block until a write fails or `keep_writing` is cleared. The
/// thread returns the last acknowledged number and the error.
fn writer(path: &str, block_index: u64, keep_writing: &Arc<AtomicBool>) -> Writer {
    let (data, keep_writing) = (DirectPath::open(path), keep_writing.clone());
    std::thread::spawn(move || {
        let mut number = 0;
        while keep_writing.load(Ordering::Relaxed) {
            match data.write(block_index, number + 1) {
                Ok(()) => number += 1,
                Err(error) => return (number, Some(error)),
            }
        }
        (number, None)
    })
}

/// Fences `victim` as a node with the default lease does.
fn fence(survivor: &mut ReservationFence<impl Reservations>, victim: u64) -> Result<(), FenceError> {
    if survivor.preempt(victim)? == Preempted::Aborted {
        return Ok(());
    }
    std::thread::sleep(Duration::from_micros(Lease::DEFAULT.times().default_drain().0));
    survivor.confirm(victim)
}

fn describe<T: std::fmt::Debug, E: std::error::Error>(result: &Result<T, E>) -> String {
    match result {
        Ok(value) => format!("{value:?}").replace("()", "done"),
        Err(error) => match error.source() {
            Some(source) => format!("{error}: {source}"),
            None => error.to_string(),
        },
    }
}

pub(crate) fn check_unsupported<R: Reservations>(report: &mut Report, path: R) {
    let outcome = ReservationFence::new(vec![Box::new(path)], ONE).renew(ONE);
    report.check(
        "the probe says that there are none here",
        matches!(outcome, Err(FenceError::Unusable { .. })),
        describe(&outcome),
    );
}

pub(crate) fn check<R: Reservations>(report: &mut Report, open: impl Fn(&str) -> R, one: &str, two: &str) {
    let node = |paths: &str, key| ReservationFence::new(paths.split(',').map(&open).map(Box::new).collect(), key);
    let first = |paths: &str| paths.split(',').next().expect("a path").to_owned();
    let (mut fence_one, mut fence_two) = (node(one, ONE), node(two, TWO));
    let mut watcher = open(&first(one));
    let (data_one, data_two) = (DirectPath::open(&first(one)), DirectPath::open(&first(two)));
    let mut keys = || {
        let mut keys = watcher.keys().unwrap_or_default();
        keys.sort_unstable();
        keys.dedup();
        keys
    };

    let outcome = fence_one.renew(ONE);
    report.check("the first node registers and reserves", outcome.is_ok(), describe(&outcome));
    let refused = data_two.write(9, 9);
    report.check("who is not registered cannot write", refused.is_err(), describe(&refused));
    let outcome = fence_two.renew(TWO);
    report.check("the second node joins it", outcome.is_ok(), describe(&outcome));
    report.check("both keys are read back", keys() == [ONE, TWO], format!("{:x?}", keys()));
    let outcome = data_one.write(8, 1).and_then(|()| data_two.write(9, 1));
    report.check("both write", outcome.is_ok(), describe(&outcome));

    let keep_writing = Arc::new(AtomicBool::new(true));
    let writers: Vec<_> = (0..WRITERS).map(|block_index| writer(&first(two), block_index, &keep_writing)).collect();
    let survivors: Vec<_> =
        one.split(',').zip(WRITERS..).map(|(path, block_index)| writer(path, block_index, &keep_writing)).collect();
    while (0..WRITERS + 1).any(|block_index| data_one.read(block_index) == 0) {
        std::thread::sleep(Duration::from_millis(50));
    }
    let start = Instant::now();
    let outcome = fence(&mut fence_one, TWO);
    let took = start.elapsed();
    let at_confirmation: Vec<u64> = (0..WRITERS).map(|block_index| data_one.read(block_index)).collect();
    report.check(
        "the second node is fenced while it writes",
        outcome.is_ok(),
        format!("{} after {took:?}", describe(&outcome)),
    );
    std::thread::sleep(LATE_WRITE_WAIT);
    let later: Vec<u64> = (0..WRITERS).map(|block_index| data_one.read(block_index)).collect();
    report.check(
        "none of its writes lands after the proof",
        at_confirmation == later,
        format!("{at_confirmation:?}, later {later:?}"),
    );
    keep_writing.store(false, Ordering::Relaxed);
    let (written, errors) = join_writers(survivors);
    let is_passing = errors.is_empty() && written.iter().all(|number| *number > 1);
    report.check("the survivor's writes go on", is_passing, format!("{written:?}, {errors:?}"));
    let (acknowledged, errors) = join_writers(writers);
    let is_kept = acknowledged.iter().zip(&later).all(|(acknowledged, on_disk)| acknowledged <= on_disk);
    report.check("what was acknowledged to the victim stands", is_kept, format!("{acknowledged:?}"));
    let is_stopped = errors.len() == acknowledged.len();
    report.check(
        "all its writers were stopped",
        is_stopped,
        errors.last().map_or_else(String::new, ToString::to_string),
    );
    let refused = data_two.write(9, 2);
    report.check("it cannot write any more", refused.is_err() && data_one.read(9) == 1, describe(&refused));
    let outcome = data_one.write(8, 2);
    report.check("the survivor writes", outcome.is_ok(), describe(&outcome));
    let outcome = fence_two.is_in_force();
    report.check("the victim notices", matches!(outcome, Ok(false)), describe(&outcome));

    let outcome = fence(&mut fence_one, TWO);
    let is_in_force = fence_one.is_in_force();
    let is_harmless = matches!(is_in_force, Ok(true)) && keys() == [ONE] && data_one.write(8, 3).is_ok();
    report.check("fencing it once more does no harm", is_harmless, describe(&outcome));
    let outcome = fence(&mut fence_two, ONE);
    report.check("the victim cannot fence the survivor", outcome.is_err() && keys() == [ONE], describe(&outcome));

    let outcome = fence_two.renew(TWO_REJOINED);
    report.check(
        "the victim comes back under a new key",
        outcome.is_ok() && keys() == [ONE, TWO_REJOINED],
        describe(&outcome),
    );
    let outcome = data_two.write(9, 3);
    report.check("and writes", outcome.is_ok(), describe(&outcome));
    let late = fence(&mut fence_one, TWO);
    report.check("a late fence of its former life does not hit it", data_two.write(9, 4).is_ok(), describe(&late));

    // The first node created the reservation, which must survive the fencing of that node.
    let start = Instant::now();
    let outcome = fence(&mut fence_two, ONE);
    let took = start.elapsed();
    report.check(
        "it fences who made the reservation",
        outcome.is_ok(),
        format!("{} after {took:?}", describe(&outcome)),
    );
    let (refused, outcome) = (data_one.write(8, 4), data_two.write(9, 5));
    report.check("the reservation stays", refused.is_err() && outcome.is_ok(), describe(&fence_two.is_in_force()));

    let outcome = fence_one.renew(THREE);
    report.check("the first node comes back, too", outcome.is_ok(), describe(&outcome));
    for path in two.split(',') {
        let outcome = open(path).unregister(TWO_REJOINED);
        report.check("a registration is given up", outcome.is_ok(), describe(&outcome));
    }
    let outcomes = (fence_one.is_in_force(), fence_two.is_in_force());
    let is_noticed = matches!(outcomes, (Ok(true), Ok(false)));
    report.check(
        "a lost key is noticed by its owner alone",
        is_noticed,
        format!("{}, {}", describe(&outcomes.0), describe(&outcomes.1)),
    );
    for path in one.split(',') {
        let outcome = open(path).unregister(THREE);
        report.check("so is the last one", outcome.is_ok(), describe(&outcome));
    }
    let outcome = data_two.write(9, 6);
    report.check("then everybody may write again", outcome.is_ok() && keys().is_empty(), describe(&outcome));
}
