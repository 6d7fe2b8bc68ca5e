//! Transfers through Linux AIO. The queue belongs to the process, so there is one test.

#![allow(clippy::unwrap_used, reason = "the tests' configuration does not reach functions beside the tests")]

use std::pin::pin;
use std::task::{Context, Waker};

use block::aio::{self, Veto};
use block::device::{BlockDevice, Durability, IoBuf};
use block::{OpenOptions, open};
use futures_util::future::join_all;

use crate::common::{Loop, Scratch, assert_content, block_on, run_random_io};

/// The write calls that the device's own threads have made, as the kernel counts them.
fn writes_by_threads() -> u64 {
    let writes = |task: std::path::PathBuf| {
        let read = |name| std::fs::read_to_string(task.join(name)).ok();
        read("comm").filter(|name| name.trim() == "lunfs-writes")?;
        read("io")?.lines().find_map(|line| line.strip_prefix("syscw: ")?.parse::<u64>().ok())
    };
    std::fs::read_dir("/proc/self/task").unwrap().filter_map(|task| writes(task.unwrap().path())).sum()
}

/// Whether the device's own threads complete any of 50 writes while this thread runs the queue.
fn writes_use_threads(device: &dyn BlockDevice) -> bool {
    let before = writes_by_threads();
    for _ in 0..50 {
        let mut write = pin!(device.write(0, IoBuf::zeroed(4096), Durability::Cached));
        while write.as_mut().poll(&mut Context::from_waker(Waker::noop())).map(Result::unwrap).is_pending() {
            aio::run();
        }
    }
    writes_by_threads() > before
}

#[test]
fn allowed_small_writes_need_no_thread_and_complete_without_polling() {
    let (scratch, mut model) = (Scratch::new(), vec![0; 2 << 20]);
    let Some(disk) = Loop::over(&scratch.image("image", 2 << 20), &[]) else { return };
    let device = open(disk.path(), OpenOptions::default()).unwrap();
    aio::register_thread();
    assert!(writes_use_threads(&*device));
    aio::allow_writes();
    assert!(!writes_use_threads(&*device));

    let mut write = device.write(0, IoBuf::copied_from(&[9; 4096]), Durability::Cached);
    drop(write.as_mut().poll(&mut Context::from_waker(Waker::noop())));
    let veto = Veto::impose();
    assert_eq!(std::fs::read(scratch.path("image")).unwrap()[0], 9, "a veto waits for queued writes");
    assert!(writes_use_threads(&*device));
    drop(veto);

    // These writes exceed the queue's depth, and this thread has stopped polling it.
    model.chunks_mut(4096).zip((1..=251).cycle()).for_each(|(block, byte)| block.fill(byte));
    let blocks = model.chunks(4096).zip(0..);
    let writes = blocks.map(|(block, index)| device.write(index * 4096, IoBuf::copied_from(block), Durability::Cached));
    assert!(block_on(join_all(writes)).iter().all(Result::is_ok));
    run_random_io(&*device, &mut model, 100, 256 << 10, 1);
    assert_content(&*device, &model);
}
