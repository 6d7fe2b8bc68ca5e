//! Scenarios for stall tolerance. Each returns whether its rule is violated.

use cluster::area::descriptor::Fences;
use cluster::engine::io::{Config, Input, IoFailed, Output};
use cluster::engine::stall::StallProbe;
use cluster::id::{NodeId, Span};
use cluster::times::DeadAfter;

use super::{Script, WriteKind, WriteOutcome, config, member, recoverer_of};

/// A name, and the scenario.
pub type Scenario = (&'static str, fn() -> bool);

pub const ALL: [Scenario; 18] = [
    ("a victim that misses its eviction", victim_misses_its_eviction),
    ("a reply during the vote", reply_during_the_vote),
    ("a newcomer beside an isolated member", newcomer_beside_isolated_member),
    ("two members isolated together", two_isolated_together),
    ("a delayed reply", delayed_reply),
    ("an endless disk stall", endless_disk_stall),
    ("a shortened dead_after", shortened_dead_after),
    ("a mount during the only member's stall", mount_during_stall),
    ("a split mirror", split_mirror),
    ("an unfenced node that returns", unfenced_node_does_not_resume),
    ("a partition shorter than dead_after", short_partition),
    ("a failed heartbeat that lands late", late_heartbeat),
    ("a successor that could fence", successor_that_could_fence),
    ("a node that is cut off", cut_off_node),
    ("a successor that never reclaims", successor_never_reclaims),
    ("a removed watchdog", removed_watchdog),
    ("a stalled node with a write in flight", stalled_with_write_in_flight),
    ("a stall of all nodes", resigns_in_common_stall),
];

/// Adds a node that runs services.
pub fn add(script: &mut Script, config: Config) -> usize {
    let node = script.add(config);
    script.nodes[node].engine.enable_steady_reads();
    script.handle(node, Input::RunsServices(true));
    node
}

/// A cluster of `count` such nodes, which have read each other's heartbeats.
pub fn cluster(count: u8, config: impl Fn(u8) -> Config) -> Script {
    let mut script = Script::new();
    for number in 0..count {
        let node = add(&mut script, config(number));
        script.run_until("a node joins", |script| script.has_lease(node));
    }
    script.run(2000);
    script
}

fn reserving(number: u8) -> Config {
    config(number, Fences::RESERVATION)
}

pub fn stall_disk(script: &mut Script, node: usize) {
    script.set_write_policy(node, |_, _| WriteOutcome::Hangs);
    script.nodes[node].reads_hang = true;
}

pub fn is_victim(script: &Script, observer: usize, node: NodeId) -> bool {
    script.nodes[observer].engine.epoch().victims.iter().any(|victim| victim.node == node)
}

/// Confirms every requested fencing until the recovery of `victim`, an incarnation of `node`, begins. Returns whether
/// the services of `node` may still run then.
fn overlaps(script: &mut Script, node: usize, victim: NodeId) -> bool {
    let end = script.now.after(Span::ms(200_000));
    while recoverer_of(script, victim).is_none() {
        assert!(script.now < end, "no takeover");
        for fencer in 0..script.nodes.len() {
            let is_fence = |output: &mut Output| matches!(output, Output::Fence { .. });
            for output in script.nodes[fencer].outputs.extract_if(.., is_fence).collect::<Vec<_>>() {
                let Output::Fence { victim, method, .. } = output else { continue };
                script.handle(fencer, Input::Fenced { victim, method, is_confirmed: true });
            }
        }
        script.run(10);
    }
    script.nodes[node].engine.service_deadline().after(DeadAfter::MIN.stop_time()) > script.now
}

/// Cuts `node` off from disk and network, and continues as [`overlaps`].
fn overlaps_when_isolated(script: &mut Script, node: usize) -> bool {
    let victim = member(script, node);
    stall_disk(script, node);
    script.nodes[node].is_isolated = true;
    overlaps(script, node, victim)
}

fn victim_misses_its_eviction() -> bool {
    let mut script = cluster(2, reserving);
    // In a partition, the node with the higher machine identity is evicted.
    let node = 1;
    let victim = member(&script, node);
    script.nodes[node].is_isolated = true;
    during_the_vote(&mut script, 1 - node, |script| stall_disk(script, node));
    overlaps(&mut script, node, victim)
}

/// Calls `act` when `proposer` has begun to vote on its next epoch.
fn during_the_vote(script: &mut Script, proposer: usize, act: impl FnOnce(&mut Script)) {
    script.set_write_policy(proposer, |kind, _| {
        if kind == WriteKind::Register { WriteOutcome::Hangs } else { WriteOutcome::Succeeds }
    });
    script.run_until("the vote begins", |script| !script.nodes[proposer].hanging.is_empty());
    act(script);
    script.set_write_policy(proposer, |_, _| WriteOutcome::Succeeds);
    script.complete_writes(proposer, Ok(()));
}

fn reply_during_the_vote() -> bool {
    let mut script = cluster(2, reserving);
    let victim = member(&script, 1);
    stall_disk(&mut script, 1);
    script.nodes[1].is_isolated = true;
    during_the_vote(&mut script, 0, |script| {
        script.nodes[1].is_isolated = false;
        script.run(400);
    });
    overlaps(&mut script, 1, victim)
}

fn newcomer_beside_isolated_member() -> bool {
    let mut script = cluster(1, reserving);
    let victim = member(&script, 0);
    stall_disk(&mut script, 0);
    script.nodes[0].is_isolated = true;
    add(&mut script, reserving(1));
    overlaps(&mut script, 0, victim)
}

fn two_isolated_together() -> bool {
    let mut script = cluster(3, reserving);
    let victim = member(&script, 1);
    script.nodes[0].is_isolated = true;
    stall_disk(&mut script, 1);
    stall_disk(&mut script, 2);
    overlaps(&mut script, 1, victim)
}

fn delayed_reply() -> bool {
    let mut script = cluster(2, reserving);
    let (victim, sent) = (member(&script, 1), script.now);
    stall_disk(&mut script, 1);
    script.nodes[1].is_isolated = true;
    script.run(5000);
    let from = script.nodes[0].engine.nonce();
    script.handle(1, Input::Probed { from, probe: StallProbe::Reply { sent } });
    overlaps(&mut script, 1, victim)
}

fn endless_disk_stall() -> bool {
    let mut script = cluster(2, reserving);
    let victim = member(&script, 1);
    stall_disk(&mut script, 1);
    overlaps(&mut script, 1, victim)
}

fn shortened_dead_after() -> bool {
    let mut script = cluster(2, reserving);
    script.nodes[1].reads_hang = true;
    script.handle(1, Input::SetDeadAfter(DeadAfter::from_ms(2500).unwrap()));
    overlaps_when_isolated(&mut script, 1)
}

fn mount_during_stall() -> bool {
    let mut script = cluster(1, reserving);
    let stalled = member(&script, 0);
    stall_disk(&mut script, 0);
    script.run(6000);
    let newcomer = add(&mut script, reserving(1));
    script.run(40_000);
    is_victim(&script, newcomer, stalled)
}

/// With `fence=lease`, each node continues on its own half of a mirror while the network works.
fn split_mirror() -> bool {
    let mut script = cluster(2, |number| Config { trusts_silence: true, ..config(number, Fences::default()) });
    let nodes = [member(&script, 0), member(&script, 1)];
    script.nodes[1].copy = Some(script.disk.clone());
    script.run(100_000);
    assert!(
        is_victim(&script, 0, nodes[1]) || is_victim(&script, 1, nodes[0]) || recoverer_of(&script, nodes[1]).is_some()
    );
    nodes.into_iter().any(|node| recoverer_of(&script, node).is_some())
}

/// Two nodes without fencing, of which the second was paused until its eviction and has rejoined as a successor.
pub fn with_successor() -> (Script, NodeId) {
    with_successor_of(Fences::default())
}

fn with_successor_of(fences: Fences) -> (Script, NodeId) {
    // The machine of node 1 comes first, so it is the first to fence.
    let mut script = cluster(2, |number| config(1 - number, fences));
    let predecessor = member(&script, 1);
    script.nodes[1].is_stopped = true;
    script.run_until("it is evicted", |script| is_victim(script, 0, predecessor));
    script.nodes[1].is_stopped = false;
    script.run_until("it reads its eviction", |script| script.nodes[1].engine.may_resume());
    script.nodes[1].outputs.clear();
    script.handle(1, Input::Resume);
    script.run_until("its successor joins", |script| script.has_lease(1) || has_given_up(script));
    (script, predecessor)
}

pub fn has_given_up(script: &Script) -> bool {
    script.nodes[1].outputs.iter().any(|output| matches!(output, Output::Evicted { .. }))
}

fn unfenced_node_does_not_resume() -> bool {
    let (mut script, predecessor) = with_successor();
    script.run(3000);
    let is_early = recoverer_of(&script, predecessor).is_some();
    script.handle(1, Input::Reclaimed(true));
    script.run(3000);
    is_early || has_given_up(&script) || recoverer_of(&script, predecessor) != Some(1)
}

fn short_partition() -> bool {
    let mut script = cluster(2, reserving);
    script.handle(0, Input::SetDeadAfter(DeadAfter::from_ms(30_000).unwrap()));
    script.run(10_000);
    let epoch = script.nodes[0].engine.epoch().number;
    script.nodes[1].is_isolated = true;
    script.run(25_000);
    script.nodes.iter().any(|node| node.engine.epoch().number != epoch)
}

/// A failed heartbeat arrives late and overwrites a newer one with a longer `dead_after`, so the peer applies the older
/// value.
fn late_heartbeat() -> bool {
    let mut script = cluster(2, reserving);
    script.set_write_policy(
        1,
        |kind, _| if kind == WriteKind::Heartbeat { WriteOutcome::Hangs } else { WriteOutcome::Succeeds },
    );
    script.run_until("a heartbeat is in flight", |script| !script.nodes[1].hanging.is_empty());
    let (_, offset, bytes) = script.nodes[1].hanging[0].clone();
    script.set_write_policy(1, |_, _| WriteOutcome::Succeeds);
    script.complete_writes(1, Err(IoFailed));
    script.handle(1, Input::SetDeadAfter(DeadAfter::from_ms(30_000).unwrap()));
    script.put(1, offset, &bytes);
    overlaps_when_isolated(&mut script, 1)
}

fn successor_that_could_fence() -> bool {
    let (mut script, predecessor) = with_successor_of(Fences::SAME_HOST);
    // The confirmation is not read back, so the predecessor stays unfenced.
    script.nodes[1].reads_hang = true;
    script.nodes[0].is_stopped = true;
    script.run(1000);
    script.handle(1, Input::Reclaimed(true));
    script.run(3000);
    script.nodes[1]
        .outputs
        .iter()
        .any(|output| matches!(output, Output::Fence { victim, .. } if *victim == predecessor))
}

fn cut_off_node() -> bool {
    let mut script = cluster(2, |number| config(number, Fences::default()));
    script.nodes[1].is_isolated = true;
    script.run_until("a node reads its eviction", |script| {
        script.nodes.iter().any(|node| node.engine.member().is_none())
    });
    script.nodes.iter().any(|node| node.engine.may_resume())
}

fn successor_never_reclaims() -> bool {
    let (mut script, _) = with_successor();
    script.run(60_000);
    !has_given_up(&script)
}

/// Peers read the register's descriptor if the heartbeat is torn.
fn removed_watchdog() -> bool {
    let mut script = cluster(2, reserving);
    let slot = member(&script, 1).slot;
    [Span::ms(91_000), Span(0)].into_iter().any(|watchdog| {
        script.handle(1, Input::FencingChanged { has_agent: false, trusts_silence: false, watchdog });
        script.run(1000);
        script.register(slot).descriptor.watchdog != watchdog
    })
}

/// Runs until node 0 starts a fence agent or recovers `victim`, and returns whether it was the agent.
pub fn is_powered_off(script: &mut Script, victim: NodeId) -> bool {
    let runs_agent = |script: &Script| script.nodes[0].outputs.iter().any(|it| matches!(it, Output::Fence { .. }));
    let end = script.now.after(Span::ms(100_000));
    while !runs_agent(script) && recoverer_of(script, victim).is_none() {
        assert!(script.now < end, "no takeover");
        script.run(10);
    }
    runs_agent(script)
}

fn stalled_with_write_in_flight() -> bool {
    let mut script = cluster(2, |number| config(number, Fences::AGENT));
    let victim = member(&script, 1);
    // Writes that had stopped during an earlier stall do not count.
    stall_disk(&mut script, 1);
    script.run(5000);
    script.nodes[1].engine.note_writes_stopped();
    script.set_write_policy(1, |_, _| WriteOutcome::Succeeds);
    script.complete_reads(1);
    script.complete_writes(1, Ok(()));
    script.run_until("it resumes", |script| script.has_lease(1));
    stall_disk(&mut script, 1);
    !is_powered_off(&mut script, victim)
}

fn resigns_in_common_stall() -> bool {
    let mut script = cluster(2, reserving);
    stall_disk(&mut script, 0);
    stall_disk(&mut script, 1);
    (0..600).any(|_| {
        script.run(100);
        script.nodes.iter().any(|node| !node.engine.successors(script.now).is_empty())
    })
}
