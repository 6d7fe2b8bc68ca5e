//! Byte ranges: no two live owners rely on conflicting ranges, and an owner that gets `EDEADLK` is in a wait-for cycle.

use dlm::{ByteRange, NodeId, ResourceName};

/// The length of each file.
pub const BYTES: u64 = LENGTH as u64;
const LENGTH: usize = 8;
/// The mode in which an owner holds each byte, where true is exclusive.
pub type Bytes = [Option<bool>; LENGTH];
/// A node and an owner on it.
type OwnerId = (NodeId, u64);

/// A range that an owner waits for.
#[derive(Debug, Clone, Copy)]
pub struct WaitingRange {
    pub name: ResourceName,
    pub owner: u64,
    pub range: ByteRange,
    pub exclusive: bool,
}

/// An owner's own view of its ranges and requests.
#[derive(Debug, Clone)]
pub struct Process {
    pub owner_id: OwnerId,
    /// False for an open file description, which is part of no wait-for cycle.
    pub is_process: bool,
    pub held: Vec<(ResourceName, Bytes)>,
    pub waits: Vec<WaitingRange>,
}

pub fn set(bytes: &mut Bytes, range: ByteRange, held: Option<bool>) {
    for (byte, mode) in (0..).zip(bytes) {
        if range.first() <= byte && byte <= range.last() {
            *mode = held;
        }
    }
}

fn excludes(one: &Bytes, other: &Bytes) -> bool {
    one.iter().zip(other).any(|pair| matches!(pair, (Some(one), Some(other)) if *one || *other))
}

pub fn check_exclusion(processes: &[Process], name: ResourceName) -> Result<(), String> {
    let of = |process: &Process| process.held.iter().find(|(held, _)| *held == name).map(|(_, bytes)| *bytes);
    let held: Vec<(OwnerId, Bytes)> =
        processes.iter().filter_map(|process| Some((process.owner_id, of(process)?))).collect();
    for (at, (one, mine)) in held.iter().enumerate() {
        for (other, theirs) in &held[at + 1..] {
            if excludes(mine, theirs) {
                return Err(format!("ranges: of {name} owner {one:?} holds {mine:?}, and {other:?} {theirs:?}"));
            }
        }
    }
    Ok(())
}

/// A request that was refused as a deadlock, with the state of all owners at that time.
#[derive(Debug)]
pub struct DeadlockRefusal {
    pub owner_id: OwnerId,
    pub wanted: WaitingRange,
    pub processes: Vec<Process>,
}

/// Whether the request `wanted` of `owner_id` closes a wait-for cycle.
fn closes_cycle(processes: &[Process], owner_id: OwnerId, wanted: &WaitingRange) -> bool {
    let holders = |waiting: &WaitingRange, of: OwnerId| -> Vec<&Process> {
        let mut bytes = Bytes::default();
        set(&mut bytes, waiting.range, Some(waiting.exclusive));
        let holds = |process: &&Process| {
            process.held.iter().any(|(name, held)| *name == waiting.name && excludes(held, &bytes))
        };
        processes.iter().filter(|process| process.owner_id != of && process.is_process).filter(holds).collect()
    };
    let mut open = holders(wanted, owner_id);
    let mut seen: Vec<OwnerId> = Vec::new();
    while let Some(process) = open.pop() {
        if process.owner_id == owner_id {
            return true;
        }
        if !seen.contains(&process.owner_id) {
            seen.push(process.owner_id);
            open.extend(process.waits.iter().flat_map(|waiting| holders(waiting, process.owner_id)));
        }
    }
    false
}

/// Checks that a refused owner is in a wait-for cycle, or was until another owner in it was refused because of a
/// separate cycle.
pub fn check_cycle(
    processes: &[Process],
    owner_id: OwnerId,
    wanted: &WaitingRange,
    recent: &[&DeadlockRefusal],
) -> Result<(), String> {
    let broken = |refused: &&DeadlockRefusal| {
        let others: Vec<Process> =
            refused.processes.iter().filter(|process| process.owner_id != owner_id).cloned().collect();
        closes_cycle(&refused.processes, owner_id, wanted) && closes_cycle(&others, refused.owner_id, &refused.wanted)
    };
    if closes_cycle(processes, owner_id, wanted) || recent.iter().any(broken) {
        return Ok(());
    }
    Err(format!("ranges: {owner_id:?} is refused {wanted:?} because of a circle, but is in none"))
}

#[test]
fn cycles_are_distinguished_from_chains() {
    let name = ResourceName { class: dlm::Class(3), number: 1, generation: 1 };
    let owner_id = |slot| (NodeId { slot, generation: 1 }, 1);
    let wants = |byte| WaitingRange { name, owner: 1, range: ByteRange::new(byte, byte).unwrap(), exclusive: true };
    let process = |slot: u16, waits: Vec<WaitingRange>| {
        let mut bytes = Bytes::default();
        bytes[usize::from(slot)] = Some(true);
        Process { owner_id: owner_id(slot), is_process: true, held: vec![(name, bytes)], waits }
    };
    let cycle = [process(0, vec![wants(1)]), process(1, vec![wants(0)])];
    assert!(check_cycle(&cycle, owner_id(0), &wants(1), &[]).is_ok());
    assert!(check_exclusion(&cycle, name).is_ok());
    let queue = [process(0, vec![wants(1)]), process(1, vec![])];
    assert!(check_cycle(&queue, owner_id(0), &wants(1), &[]).is_err());
    // Refusing one member of a cycle is enough, so a second refusal is a violation.
    let refused = DeadlockRefusal { owner_id: owner_id(1), wanted: wants(0), processes: cycle.to_vec() };
    assert!(check_cycle(&queue, owner_id(0), &wants(1), &[&refused]).is_err());
    assert!(check_exclusion(&[process(0, vec![]), process(0, vec![])], name).is_err());
}
