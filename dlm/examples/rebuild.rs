//! Measures how long the survivors take to grant all locks again after the master of a million locks has failed: `cargo
//! run --release -p dlm --example rebuild [LOCKS]`.
//!
//! Three nodes run in one process. The first masters all resources and fails; each of the other two holds a lock on
//! every second resource. The result is the CPU time of both survivors together, on one thread, for the reports, their
//! frames and the rebuilt queues. Real nodes work concurrently, but also wait for the network.

use std::collections::BTreeSet;
use std::error::Error;
use std::time::Duration;

use dlm::{
    Class, Epoch, EpochRecord, Input, LockId, Lockspace, Mode, NodeId, Output, RequestFlags, ResourceName, Subjects,
};

/// The CPU time of this thread.
fn processor_time() -> Result<Duration, Box<dyn Error>> {
    let text = std::fs::read_to_string("/proc/thread-self/schedstat")?;
    Ok(Duration::from_nanos(text.split(' ').next().ok_or("no schedstat")?.parse()?))
}

fn main() -> Result<(), Box<dyn Error>> {
    let locks: u64 = std::env::args().nth(1).map_or(Ok(1_000_000), |text| text.parse())?;
    let ids: Vec<NodeId> = (0..3).map(|slot| NodeId { slot, generation: 1 }).collect();
    let mut nodes: Vec<Lockspace> = ids.iter().map(|id| Lockspace::new(*id)).collect();
    for node in &mut nodes {
        let record = EpochRecord { epoch: Epoch(1), members: ids.clone(), ..EpochRecord::default() };
        node.handle(Input::Epoch(record))?;
    }
    run(&mut nodes, 0)?;
    let flags = RequestFlags::default();
    // The first node creates all resources, so it is their master.
    for number in 0..locks {
        let name = ResourceName { class: Class(2), number, generation: 1 };
        nodes[0].handle(Input::Create { lock: LockId(number + 1), name, mode: Mode::ProtectedRead })?;
        if number % 1024 == 0 {
            run(&mut nodes, 0)?;
        }
    }
    run(&mut nodes, 0)?;
    for number in 0..locks {
        let name = ResourceName { class: Class(2), number, generation: 1 };
        let node = if number % 2 == 0 { 1 } else { 2 };
        nodes[node].handle(Input::Request { lock: LockId(number + 1), name, mode: Mode::ProtectedRead, flags })?;
        if number % 1024 == 0 {
            run(&mut nodes, 0)?;
        }
    }
    run(&mut nodes, 0)?;
    println!("before: {:?}", nodes[1].counts());

    let start = processor_time()?;
    for node in nodes.iter_mut().skip(1) {
        let record = EpochRecord {
            epoch: Epoch(2),
            members: ids[1..].to_vec(),
            victims: vec![ids[0]],
            ..EpochRecord::default()
        };
        node.handle(Input::Epoch(record))?;
    }
    run(&mut nodes, 1)?;
    let rebuilt = processor_time()? - start;
    for node in nodes.iter_mut().skip(1) {
        node.handle(Input::Fenced { victim: ids[0] })?;
        node.handle(Input::Scanned { victim: ids[0], subjects: Subjects::Some(BTreeSet::new()) })?;
    }
    run(&mut nodes, 1)?;
    let granted = processor_time()? - start;
    println!("{locks} locks reported and rebuilt in {rebuilt:.2?}, granted again after {granted:.2?}");
    println!("after: {:?} {:?}, settled: {}", nodes[1].counts(), nodes[2].counts(), nodes[1].is_settled());
    Ok(())
}

/// Delivers frames between the nodes from index `first` on, until none has any output.
fn run(nodes: &mut [Lockspace], first: usize) -> Result<(), Box<dyn Error>> {
    loop {
        let mut quiet = true;
        for at in first..nodes.len() {
            while let Some(output) = nodes[at].poll_output() {
                quiet = false;
                if let Output::Send { to, frame } = output {
                    let from = nodes[at].me();
                    nodes[usize::from(to.slot)].handle(Input::Frame { from, bytes: frame })?;
                }
            }
        }
        if quiet {
            return Ok(());
        }
    }
}
