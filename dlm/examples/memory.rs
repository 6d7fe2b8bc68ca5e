//! Measures the memory per lock and resource: `cargo run --release -p dlm --example memory [LOCKS]`.
//!
//! It compares the resident set size of the process before and after.

use std::error::Error;

use dlm::{Class, Epoch, EpochRecord, Input, LockId, Lockspace, Mode, NodeId, Output, RequestFlags, ResourceName};

fn resident_bytes() -> Result<u64, Box<dyn Error>> {
    let status = std::fs::read_to_string("/proc/self/status")?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).ok_or("no VmRSS")?;
    Ok(line.trim().trim_end_matches(" kB").parse::<u64>()? * 1024)
}

fn main() -> Result<(), Box<dyn Error>> {
    let locks: u64 = std::env::args().nth(1).map_or(Ok(1_000_000), |text| text.parse())?;
    let ids = [0, 1].map(|slot| NodeId { slot, generation: 1 });
    let mut nodes = ids.map(Lockspace::new);
    for node in &mut nodes {
        let record = EpochRecord { epoch: Epoch(1), members: ids.to_vec(), ..EpochRecord::default() };
        node.handle(Input::Epoch(record))?;
    }
    run(&mut nodes)?;
    let name = |number| ResourceName { class: Class(2), number, generation: 1 };
    let flags = RequestFlags::default();
    let before = resident_bytes()?;
    for number in 0..locks {
        let lock = LockId(number + 1);
        nodes[0].handle(Input::Request { lock, name: name(number), mode: Mode::ProtectedRead, flags })?;
        if number % 1024 == 0 {
            run(&mut nodes)?;
        }
    }
    run(&mut nodes)?;
    let one = resident_bytes()?;
    println!("one node, {locks} locks on as many resources, half of them at home elsewhere:");
    println!("  {} bytes each, with their records at the home", (one - before) / locks);
    for number in 0..locks {
        let lock = LockId(number + 1);
        nodes[1].handle(Input::Request { lock, name: name(number), mode: Mode::ProtectedRead, flags })?;
        if number % 1024 == 0 {
            run(&mut nodes)?;
        }
    }
    run(&mut nodes)?;
    let two = resident_bytes()?;
    println!("a lock of another node on each, both ends: {} bytes more each", (two - one) / locks);
    println!("{:?} {:?}", nodes[0].counts(), nodes[1].counts());
    Ok(())
}

fn run(nodes: &mut [Lockspace; 2]) -> Result<(), Box<dyn Error>> {
    loop {
        let mut quiet = true;
        for at in 0..2 {
            while let Some(output) = nodes[at].poll_output() {
                quiet = false;
                if let Output::Send { frame, .. } = output {
                    let from = nodes[at].me();
                    nodes[1 - at].handle(Input::Frame { from, bytes: frame })?;
                }
            }
        }
        if quiet {
            return Ok(());
        }
    }
}
