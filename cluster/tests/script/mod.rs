//! A harness for scripted scenarios: a few engines on one disk, where the test decides the outcome of each write.
//! Nothing is random. Requests complete and datagrams arrive at once, unless the test specifies otherwise.

pub mod bootstrap;
pub mod join_requests;
pub mod missed_eviction;
pub mod power;
pub mod slots;
pub mod stalls;
pub mod steady;
pub mod suspended;

use std::ops::Range;

use cluster::area::descriptor::{Fences, HostProcess, NodeDescriptor};
use cluster::area::heartbeat::Heartbeat;
use cluster::area::join_request::JoinRequest;
use cluster::area::register::RegisterRecord;
use cluster::area::{Layout, Seal};
use cluster::engine::Engine;
use cluster::engine::io::{Config, Input, IoFailed, Output, Token};
use cluster::id::{NodeId, Nonce, SlotNo, Span, Tick};
use cluster::times::Lease;

pub const LAYOUT: Layout = Layout::SMALL;

pub fn seal() -> Seal {
    Seal { cluster: [7; 16], key: [9; 32] }
}

/// The outcome of a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WriteOutcome {
    Succeeds,
    /// The write stays in flight until the test completes it.
    Hangs,
    /// The write completes with an error, and does not reach the disk.
    Fails,
}

/// The kind of record that a write contains.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WriteKind {
    JoinRequest,
    Heartbeat,
    Register,
    Ring,
}

type WritePolicy = Box<dyn FnMut(WriteKind, &[u8]) -> WriteOutcome>;

/// The requests of a node to the disk.
#[derive(Debug, Default)]
pub struct Traffic {
    pub reads: usize,
    pub read_bytes: u64,
    pub writes: u64,
    pub written_bytes: u64,
}

pub struct Node {
    pub engine: Engine,
    /// The engine's outputs, except for disk requests and datagrams.
    pub outputs: Vec<Output>,
    /// The writes in flight: token, offset and data.
    pub hanging: Vec<(Token, u64, Vec<u8>)>,
    /// Its reads stay in flight until the test completes them.
    pub reads_hang: bool,
    hanging_reads: Vec<(Token, Vec<Range<u64>>)>,
    pub traffic: Traffic,
    /// Steady reads since its last other read.
    pub steady_reads_in_a_row: u64,
    /// It can neither send nor receive datagrams.
    pub is_isolated: bool,
    /// It is paused: its timers do not fire, its outputs wait, and datagrams to it are lost.
    pub is_stopped: bool,
    /// How far its clock lags, because it stopped while the machine was suspended.
    pub clock_lag: Span,
    /// The copy of the disk that it uses instead of the original.
    pub copy: Option<Vec<u8>>,
    /// When it leaves, the transfer of its lock state never finishes.
    pub lock_transfer_hangs: bool,
    /// Changes each sector that it reads, given the offset.
    pub read_filter: Option<fn(u64, &mut [u8])>,
    write_policy: WritePolicy,
}

pub struct Script {
    pub layout: Layout,
    pub disk: Vec<u8>,
    pub now: Tick,
    pub nodes: Vec<Node>,
    /// The number of datagrams sent, without probes.
    pub datagrams: u64,
}

pub fn config(number: u8, fences: Fences) -> Config {
    let host = HostProcess { machine: [number + 1; 16], boot: [number + 1; 16], namespaces: 1, start_time: 1, pid: 1 };
    Config {
        seal: seal(),
        layout: LAYOUT,
        lease: Lease::DEFAULT,
        descriptor: NodeDescriptor {
            name: format!("n{number}"),
            addresses: Vec::new(),
            host,
            fences,
            ..NodeDescriptor::default()
        },
        seed: u64::from(number) + 1,
        has_agent: fences.has(Fences::AGENT),
        trusts_silence: false,
        unix_at_zero: Tick(0),
    }
}

/// Adds two nodes to the script that `begin` creates, with seeds that make them choose the same sector for their join
/// requests. Both writes are still in flight.
pub fn with_colliding_join_requests(begin: impl Fn() -> Script) -> Script {
    for seed in 51.. {
        let mut script = begin();
        let nodes = [50, seed].map(|seed| {
            let number = script.nodes.len() as u8;
            let node = script.add(Config { seed, ..config(number, Fences::default()) });
            script.set_write_policy(node, |kind, _| {
                if kind == WriteKind::Register { WriteOutcome::Succeeds } else { WriteOutcome::Hangs }
            });
            node
        });
        script.run(10);
        let [one, two] = nodes.map(|node| script.nodes[node].hanging.first().map(|(_, offset, _)| *offset));
        if one.is_some() && one == two {
            return script;
        }
    }
    unreachable!()
}

/// A cluster of `count` nodes that have joined one after the other.
pub fn cluster(count: u8, fences: Fences) -> Script {
    let mut script = Script::new();
    for number in 0..count {
        let node = script.add(config(number, fences));
        script.run_until("a node joins", |script| script.has_lease(node));
    }
    script
}

pub fn member(script: &Script, node: usize) -> NodeId {
    script.nodes[node].engine.member().unwrap()
}

pub fn recovers(script: &Script, node: usize, victim: NodeId) -> bool {
    script.nodes[node].outputs.contains(&Output::Recover { victim })
}

pub fn recoverer_of(script: &Script, victim: NodeId) -> Option<usize> {
    (0..script.nodes.len()).find(|node| recovers(script, *node, victim))
}

impl Script {
    pub fn new() -> Self {
        Self::with_layout(LAYOUT)
    }

    pub fn with_layout(layout: Layout) -> Self {
        Self { layout, disk: vec![0; layout.len as usize], now: Tick(1_000_000), nodes: Vec::new(), datagrams: 0 }
    }

    pub fn add(&mut self, config: Config) -> usize {
        self.nodes.push(Node {
            engine: Engine::new(config, self.now),
            outputs: Vec::new(),
            hanging: Vec::new(),
            reads_hang: false,
            hanging_reads: Vec::new(),
            traffic: Traffic::default(),
            steady_reads_in_a_row: 0,
            is_isolated: false,
            is_stopped: false,
            clock_lag: Span(0),
            lock_transfer_hangs: false,
            copy: None,
            read_filter: None,
            write_policy: Box::new(|_, _| WriteOutcome::Succeeds),
        });
        self.nodes.len() - 1
    }

    /// From now on `policy` decides the outcome of this node's writes.
    pub fn set_write_policy(&mut self, node: usize, policy: impl FnMut(WriteKind, &[u8]) -> WriteOutcome + 'static) {
        self.nodes[node].write_policy = Box::new(policy);
    }

    /// The time on a node's clock.
    fn clock(&self, node: usize) -> Tick {
        Tick(self.now.0 - self.nodes[node].clock_lag.0)
    }

    pub fn handle(&mut self, node: usize, input: Input) {
        let now = self.clock(node);
        self.nodes[node].engine.handle(input, now);
        self.run_until_idle();
    }

    /// The node that gets a datagram from `sender`.
    fn receiver(&self, sender: usize, to: Nonce) -> Option<usize> {
        let is_receiver = |node: &Node| node.engine.nonce() == to && !node.is_isolated && !node.is_stopped;
        self.nodes.iter().position(is_receiver).filter(|_| !self.nodes[sender].is_isolated)
    }

    /// Completes the node's hanging writes with `result`. They reach the disk if it is `Ok`.
    pub fn complete_writes(&mut self, node: usize, result: Result<(), IoFailed>) {
        for (token, offset, bytes) in std::mem::take(&mut self.nodes[node].hanging) {
            if result.is_ok() {
                self.put(node, offset, &bytes);
            }
            self.handle(node, Input::Written { token, result });
        }
    }

    /// Completes the node's hanging reads with the current content of the disk.
    pub fn complete_reads(&mut self, node: usize) {
        self.nodes[node].reads_hang = false;
        for (token, ranges) in std::mem::take(&mut self.nodes[node].hanging_reads) {
            let result = Ok(self.read(node, &ranges));
            self.handle(node, Input::Read { token, result });
        }
    }

    fn read(&self, node: usize, ranges: &[Range<u64>]) -> Vec<Vec<u8>> {
        let disk = self.nodes[node].copy.as_ref().unwrap_or(&self.disk);
        let read = |range: &Range<u64>| {
            let mut bytes = disk[range.start as usize..range.end as usize].to_vec();
            if let Some(filter) = self.nodes[node].read_filter {
                range.clone().step_by(4096).zip(bytes.chunks_mut(4096)).for_each(|(at, sector)| filter(at, sector));
            }
            bytes
        };
        ranges.iter().map(read).collect()
    }

    /// Returns the input that completes a read, unless the read hangs.
    fn submit_read(&mut self, node: usize, token: Token, ranges: Vec<Range<u64>>) -> Option<Input> {
        self.nodes[node].traffic.reads += ranges.len();
        self.nodes[node].traffic.read_bytes += ranges.iter().map(|range| range.end - range.start).sum::<u64>();
        if self.nodes[node].reads_hang {
            self.nodes[node].hanging_reads.push((token, ranges));
            return None;
        }
        Some(Input::Read { token, result: Ok(self.read(node, &ranges)) })
    }

    fn put(&mut self, node: usize, offset: u64, bytes: &[u8]) {
        let disk = self.nodes[node].copy.as_mut().unwrap_or(&mut self.disk);
        disk[offset as usize..offset as usize + bytes.len()].copy_from_slice(bytes);
    }

    /// Handles the engines' outputs until none is left, without advancing time.
    fn run_until_idle(&mut self) {
        for _ in 0..10_000 {
            let mut is_quiet = true;
            for number in 0..self.nodes.len() {
                while !self.nodes[number].is_stopped
                    && let Some(output) = self.nodes[number].engine.poll_output()
                {
                    is_quiet = false;
                    self.handle_output(number, output);
                }
                if !self.nodes[number].is_stopped
                    && let Some(read) = self.nodes[number].engine.poll_steady_read()
                {
                    is_quiet = false;
                    self.nodes[number].steady_reads_in_a_row += 1;
                    if let Some(response) = self.submit_read(number, read.token, read.ranges) {
                        let now = self.clock(number);
                        self.nodes[number].engine.handle(response, now);
                    }
                }
                while let Some((to, probe)) = self.nodes[number].engine.poll_probe() {
                    let Some(target) = self.receiver(number, to) else { continue };
                    let (from, now) = (self.nodes[number].engine.nonce(), self.clock(target));
                    self.nodes[target].engine.handle(Input::Probed { from, probe }, now);
                    is_quiet = false;
                }
            }
            if is_quiet {
                return;
            }
        }
        panic!("the engines do not come to rest");
    }

    fn handle_output(&mut self, number: usize, output: Output) {
        let now = self.clock(number);
        let response = match output {
            Output::Register { .. } => Some(Input::Registered),
            Output::Write { token, place: offset, bytes } => {
                self.nodes[number].traffic.writes += 1;
                self.nodes[number].traffic.written_bytes += bytes.len() as u64;
                let kind = match bytes.len() {
                    8192 => WriteKind::Register,
                    _ if offset < self.layout.slots => WriteKind::JoinRequest,
                    _ if offset >= self.layout.rings => WriteKind::Ring,
                    _ => WriteKind::Heartbeat,
                };
                match (self.nodes[number].write_policy)(kind, &bytes) {
                    WriteOutcome::Succeeds => {
                        self.put(number, offset, &bytes);
                        Some(Input::Written { token, result: Ok(()) })
                    }
                    WriteOutcome::Fails => Some(Input::Written { token, result: Err(IoFailed) }),
                    WriteOutcome::Hangs => {
                        self.nodes[number].hanging.push((token, offset, bytes));
                        None
                    }
                }
            }
            Output::Read { token, pieces } => {
                self.nodes[number].steady_reads_in_a_row = 0;
                let ranges = pieces.iter().map(|piece| piece.range(&self.layout));
                self.submit_read(number, token, ranges.map(|(start, len)| start..start + len).collect())
            }
            Output::Send { to, message } => {
                self.datagrams += 1;
                let from = self.nodes[number].engine.nonce();
                if let Some(target) = self.receiver(number, to) {
                    let now = self.clock(target);
                    self.nodes[target].engine.handle(Input::Received { from, message }, now);
                }
                None
            }
            Output::EpochChanged { epoch } if !self.nodes[number].lock_transfer_hangs => {
                let input = Input::LocksTransferred { epoch: epoch.number };
                self.nodes[number].outputs.push(Output::EpochChanged { epoch });
                Some(input)
            }
            other => {
                self.nodes[number].outputs.push(other);
                None
            }
        };
        if let Some(response) = response {
            self.nodes[number].engine.handle(response, now);
        }
    }

    /// Advances time until `done` returns true. Panics after a simulated minute.
    pub fn run_until(&mut self, goal: &str, mut done: impl FnMut(&Self) -> bool) {
        let end = self.now.after(Span::ms(60_000));
        self.run_until_idle();
        while !done(self) {
            assert!(self.now < end, "never: {goal}");
            self.tick();
        }
    }

    pub fn run(&mut self, ms: u64) {
        let end = self.now.after(Span::ms(ms));
        self.run_until_idle();
        while self.now < end {
            self.tick();
        }
    }

    fn tick(&mut self) {
        self.now = self.now.after(Span::ms(10));
        for number in 0..self.nodes.len() {
            let now = self.clock(number);
            let node = &mut self.nodes[number];
            if !node.is_stopped && node.engine.next_deadline().is_some_and(|at| at <= now) {
                node.engine.handle(Input::DeadlinePassed, now);
            }
        }
        self.run_until_idle();
    }

    pub fn has_lease(&self, node: usize) -> bool {
        self.nodes[node].engine.has_lease()
    }

    /// The heartbeat in a slot.
    pub fn heartbeat(&self, slot: SlotNo) -> Option<Heartbeat> {
        let at = self.layout.slot(slot);
        Heartbeat::decode(&seal(), at, &self.disk[at as usize..at as usize + 4096]).ok()
    }

    pub fn register(&self, slot: SlotNo) -> RegisterRecord {
        let at = self.layout.slot(slot);
        RegisterRecord::of_slot(&seal(), at, &self.disk[at as usize..at as usize + (20 << 10)]).unwrap()
    }

    pub fn join_requests(&self) -> Vec<JoinRequest> {
        let decode = |index| {
            let at = self.layout.join_request(index);
            JoinRequest::decode(&seal(), at, &self.disk[at as usize..at as usize + 4096]).ok()
        };
        (0..self.layout.claim_count).filter_map(decode).collect()
    }
}
