//! Measures the flushes and glock transfers per operation of two nodes that contend for one file or directory, without
//! faults.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use fs_core::fs::{Fs, MountOptions, NewOwner};
use fs_core::ops::data::ReadKind;
use fs_core::types::attr::{Capabilities, InodeFlags, Ownership};
use fs_core::types::credentials::CallerCredentials;
use fs_core::types::{Caller, InodeNo, OpenFlags, RenameMode, WriteFlags};
use fs_core::volume::atime::Atime;
use futures_util::future::join;
use parking_lot::Mutex;

use super::cache::Cache;
use super::daemon;
use super::executor::{Micros, SECOND};
use super::process::Process;
use super::simulation::Simulation;
use super::volume::{DIRECTORIES, FILES, top};

const RUNS_FOR: Micros = 2 * SECOND;
const TURNS: usize = 130;
const BLOCK_BYTES: u64 = 4096;
/// The size of each node's part of the file.
const BLOCKS: u64 = 64;
/// Direct requests of two nodes within such a range take turns.
const STRIPE_BYTES: u64 = 1 << 20;

/// The workload of the two nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Workload {
    /// In turns, one overwrites a block and the other reads it.
    Handoff,
    /// Each overwrites its own half of one file.
    DisjointWrites,
    /// Both append 64 bytes at a time to one file.
    Appends,
    /// The same in turns, and without shipping.
    AppendsInTurns,
    /// Both create small files in one directory.
    Creates,
    /// Each moves its own file back and forth between two directories.
    Renames,
    /// The same, but each has its own two directories.
    OwnRenames,
    /// In turns, each opens a stuffed file as if it had locked it, and raises a counter in it.
    Counter,
    /// The first appends, and the second calls stat.
    Watch,
    /// In turns, each raises a counter in a file, which it polls for its turn.
    Polling,
    /// The first overwrites scattered blocks with `O_DIRECT`, and the second reads the file from start to end.
    Backup,
    /// Each overwrites its own half of one file with `O_DIRECT`, and at times checks that the peer sees a new mtime.
    DirectWrites,
    /// In turns, each links or unlinks its own file in one hashed directory, without shipping.
    LinksInTurns,
}

/// The result of a workload.
#[derive(Debug, Clone, Copy, Default)]
pub struct Outcome {
    /// By node.
    pub operations: [u64; 2],
    /// Flushes and durable writes of both filesystems, without heartbeats.
    pub flushes: u64,
    /// The demote requests of both nodes.
    pub transfers: u64,
    /// The longest operation, in microseconds.
    pub longest: Micros,
    /// The serial device requests that 19 in 20 operations do not exceed.
    pub serial_requests: u64,
}

/// The only program of a node. It has all permissions.
#[derive(Debug)]
struct OneThread;

impl CallerCredentials for OneThread {
    fn is_in_group(&self, _: u32) -> bool {
        true
    }

    fn may_remove(&self, _: InodeNo, _: [Ownership; 2]) -> bool {
        true
    }

    fn thread(&self) -> Option<u32> {
        Some(1)
    }
}

pub(super) struct Node {
    pub(super) process: Arc<Process>,
    pub(super) cache: Arc<Cache>,
    pub(super) fs: Arc<Fs>,
    pub(super) file: InodeNo,
    pub(super) directories: [InodeNo; 2],
}

impl Node {
    pub(super) async fn mount(sim: &Arc<Simulation>, machine: usize) -> Self {
        Self::mount_with(sim, machine, MountOptions::default()).await
    }

    pub(super) async fn mount_with(sim: &Arc<Simulation>, machine: usize, options: MountOptions) -> Self {
        let process = Process::start(sim, machine);
        let cache = Arc::new(Cache::new(Arc::clone(&process)));
        let sharing = daemon::join(&process, Arc::<Cache>::clone(&cache)).await.unwrap();
        let mounted = sharing.mount(options, std::future::pending(), async |_| false).await;
        let fs = mounted.unwrap().unwrap();
        cache.connect(&fs);
        fs.check_credentials(Box::new(OneThread));
        process.clock.spawn_boxed(Arc::clone(&fs).background());
        process.clock.spawn(async move {
            let _kept = sharing;
            std::future::pending::<()>().await;
        });
        let top = top(&fs).await.unwrap();
        let file = fs.lookup(top, FILES[0]).await.unwrap().ino;
        let find = |number: usize| fs.lookup(top, DIRECTORIES[number]);
        let directories = [find(0).await.unwrap().ino, find(1).await.unwrap().ino];
        Self { process, cache, fs, file, directories }
    }

    pub(super) async fn write(&self, ino: InodeNo, offset: Option<u64>, data: Vec<u8>) {
        let how = WriteFlags { append: offset.is_none(), ..WriteFlags::default() };
        self.fs.write(ino, offset.unwrap_or(0), data, how, Caller::default()).await.unwrap();
    }

    pub(super) async fn create(&self, name: &[u8]) -> InodeNo {
        self.fs.mknod(self.directories[0], name, 0o100_644, (0, 0), Caller::default()).await.unwrap().ino
    }

    /// `pause` is the time between two requests of one system call. Returns false if it was the peer's turn.
    async fn step(&self, workload: Workload, peer: &Self, step: u64, (sim, pause): (&Simulation, Micros)) -> bool {
        let (machine, block) = (self.process.machine as u64, vec![step as u8; BLOCK_BYTES as usize]);
        match workload {
            Workload::Handoff => {
                self.write(self.file, Some(0), block.clone()).await;
                assert!(*peer.fs.read(self.file, 0, BLOCK_BYTES as u32).await.unwrap() == *block);
            }
            Workload::Polling => {
                let turn = self.fs.read(self.file, 0, 1).await.unwrap()[0];
                if u64::from(turn) % 2 != machine {
                    return false;
                }
                sim.sleep(pause).await;
                self.write(self.file, Some(0), vec![turn.wrapping_add(1)]).await;
            }
            Workload::DisjointWrites => {
                self.write(self.file, Some((machine * BLOCKS + step % BLOCKS) * BLOCK_BYTES), block).await;
            }
            Workload::Backup if machine == 1 => {
                self.fs
                    .read_with(
                        self.file,
                        step % (2 * BLOCKS) * BLOCK_BYTES,
                        BLOCK_BYTES as u32,
                        ReadKind::Cached,
                        Atime::Update,
                    )
                    .await
                    .unwrap();
            }
            Workload::Backup => {
                let (offset, how) =
                    (step * 37 % BLOCKS * BLOCK_BYTES, WriteFlags { direct: true, ..WriteFlags::default() });
                self.fs.write(self.file, offset, block, how, Caller::default()).await.unwrap();
            }
            Workload::DirectWrites => {
                let (offset, how) = (
                    machine * STRIPE_BYTES + step % BLOCKS * BLOCK_BYTES,
                    WriteFlags { direct: true, ..WriteFlags::default() },
                );
                let before =
                    if step % 200 == 199 { Some(peer.fs.getattr(self.file).await.unwrap().mtime) } else { None };
                self.fs.write(self.file, offset, block, how, Caller::default()).await.unwrap();
                if let Some(before) = before {
                    assert_ne!(peer.fs.getattr(self.file).await.unwrap().mtime, before);
                }
            }
            Workload::LinksInTurns => {
                let (dir, name) = (self.directories[0], [b'0' + machine as u8]);
                if self.fs.unlink(dir, &name).await.is_err() {
                    let own = self.fs.lookup(self.fs.root(), FILES[machine as usize]).await.unwrap().ino;
                    self.fs.link(own, dir, &name, Caller::default()).await.unwrap();
                }
            }
            Workload::Watch if machine == 1 => _ = self.fs.getattr(self.file).await.unwrap(),
            Workload::Appends | Workload::AppendsInTurns | Workload::Watch => {
                self.write(self.file, None, vec![step as u8; 64]).await
            }
            Workload::Creates => {
                let name = format!("{machine}-{step}").into_bytes();
                // The kernel looks a name up before it creates it.
                assert!(self.fs.lookup(self.directories[0], &name).await.is_err());
                sim.sleep(pause).await;
                let new = self.create(&name).await;
                self.write(new, Some(0), vec![1; 100]).await;
            }
            Workload::Counter => {
                let flags = OpenFlags { write: true, ..OpenFlags::default() };
                self.fs.open(self.file, flags, Caller::default()).await.unwrap();
                self.fs.announce_change(self.file);
                self.fs.getattr(self.file).await.unwrap();
                let count = self.fs.read(self.file, 0, 1).await.unwrap()[0];
                assert_eq!(count, (2 * step + machine) as u8);
                self.write(self.file, Some(0), vec![count.wrapping_add(1)]).await;
            }
            Workload::Renames | Workload::OwnRenames => {
                let name = machine.to_string().into_bytes();
                let [from, to] = [step, step + 1].map(|number| self.directories[number as usize % 2]);
                if step == 0 {
                    self.create(&name).await;
                }
                assert!(self.fs.lookup(from, &name).await.is_ok() && self.fs.lookup(to, &name).await.is_err());
                sim.sleep(pause).await;
                self.fs.rename(from, &name, to, &name, RenameMode::Replace, Caller::default()).await.unwrap();
            }
        }
        true
    }
}

async fn measure(sim: &Arc<Simulation>, workload: Workload, operation_time: Micros) -> Outcome {
    let mut options = MountOptions::default();
    if matches!(workload, Workload::AppendsInTurns | Workload::LinksInTurns) {
        // Nodes that differ in this option do not ship operations to each other.
        options.new_owner = NewOwner::SetuidDirectory;
    }
    let mut nodes = [Node::mount(sim, 0).await, Node::mount_with(sim, 1, options).await];
    if workload == Workload::OwnRenames {
        let Node { fs, directories, .. } = &mut nodes[1];
        for (name, directory) in [b"own0", b"own1"].into_iter().zip(directories) {
            *directory = fs.mkdir(fs.root(), name, 0o755, Caller::default()).await.unwrap().ino;
        }
    } else if workload == Workload::Counter {
        let file = nodes[0].create(b"counter").await;
        nodes[0].write(file, Some(0), vec![0]).await;
        for node in &mut nodes {
            node.file = node.fs.lookup(node.directories[0], b"counter").await.unwrap().ino;
        }
    } else if !matches!(workload, Workload::Appends | Workload::AppendsInTurns) {
        let part = if workload == Workload::DirectWrites { STRIPE_BYTES } else { BLOCKS * BLOCK_BYTES };
        nodes[0].write(nodes[0].file, Some(0), vec![0; 2 * part as usize]).await;
        nodes[1].fs.fsync(nodes[1].file).await.unwrap();
    }
    if matches!(workload, Workload::Creates | Workload::LinksInTurns) {
        // An earlier phase of taking turns must not mislead the hold policy.
        for turn in 0..TURNS {
            nodes[turn % 2].create(format!("turn-{turn}").as_bytes()).await;
        }
    }
    let flushes = || nodes.iter().map(|node| node.process.flushes.load(Ordering::Relaxed)).sum::<u64>();
    // In the usual time, the short first turns of `Backup` make its flushes vary by a quarter with the order of events.
    let end = sim.now() + if workload == Workload::Backup { 4 * RUNS_FOR } else { RUNS_FOR };
    let transfers = || nodes.iter().map(|node| node.fs.stats().locks.demote_requests).sum::<u64>();
    let (flushes_before, transfers_before) = (flushes(), transfers());
    let (operations, longest) = ([AtomicU64::new(0), AtomicU64::new(0)], AtomicU64::new(0));
    let (chain, chains) = (|| sim.disk.serial_requests.load(Ordering::Relaxed), Mutex::new(Vec::new()));
    let run = async |machines: &[usize]| {
        for machine in machines.iter().cycle().take_while(|_| sim.now() < end) {
            let is_watcher = workload == Workload::Watch && *machine == 1;
            sim.sleep(if is_watcher { 1 } else { operation_time }).await;
            let (started, step) = (sim.now(), operations[*machine].load(Ordering::Relaxed));
            let chain_before = chain();
            let is_done = nodes[*machine].step(workload, &nodes[1 - machine], step, (sim, operation_time)).await;
            operations[*machine].fetch_add(is_done.into(), Ordering::Relaxed);
            chains.lock().push(chain() - chain_before);
            longest.fetch_max(sim.now() - started, Ordering::Relaxed);
        }
    };
    if matches!(workload, Workload::Handoff | Workload::AppendsInTurns | Workload::LinksInTurns | Workload::Counter) {
        run(&[0, 1]).await;
    } else {
        join(run(&[0]), run(&[1])).await;
    }
    let operations = operations.map(AtomicU64::into_inner);
    let mut chains = chains.into_inner();
    chains.sort_unstable();
    let serial_requests = chains[chains.len() * 19 / 20];
    Outcome {
        operations,
        flushes: flushes() - flushes_before,
        transfers: transfers() - transfers_before,
        longest: longest.into_inner(),
        serial_requests,
    }
}

/// Runs `workload` on a disk with a mean latency of `disk_latency`. A program needs `operation_time` for each operation
/// outside the filesystem. Both are in microseconds.
#[must_use]
pub fn contend(workload: Workload, disk_latency: Micros, operation_time: Micros) -> Outcome {
    let (sim, outcome) = (Simulation::calm(disk_latency), Arc::new(Mutex::new(Outcome::default())));
    let (inner, result) = (Arc::clone(&sim), Arc::clone(&outcome));
    sim.spawn(async move {
        *result.lock() = measure(&inner, workload, operation_time).await;
        inner.finish();
    });
    sim.executor.run(|| sim.is_over()).unwrap();
    assert_eq!(sim.violation(), None);
    sim.dismantle();
    *outcome.lock()
}

/// Runs a scenario of two nodes. Returns the violation.
fn run_scenario<F>(scenario: impl FnOnce(Node, Node) -> F + Send + 'static) -> Option<String>
where
    F: Future<Output = Result<(), &'static str>> + Send,
{
    let sim = Simulation::calm(100);
    let inner = Arc::clone(&sim);
    sim.spawn(async move {
        if let Err(violation) = scenario(Node::mount(&inner, 0).await, Node::mount(&inner, 1).await).await {
            inner.fail(violation.to_owned());
        }
        inner.finish();
    });
    let violation = sim.executor.run(|| sim.is_over()).err().or_else(|| sim.violation());
    sim.dismantle();
    violation
}

pub(super) fn require(condition: bool, violation: &'static str) -> Result<(), &'static str> {
    if condition { Ok(()) } else { Err(violation) }
}

/// A node appends to a file whose dinode is still in its log, and a peer reads it. Returns the violation.
#[must_use]
pub fn append_after_a_commit() -> Option<String> {
    run_scenario(async |writer, reader| {
        let file = writer.create(b"log").await;
        writer.write(file, None, vec![1; 5000]).await;
        writer.fs.fsync(file).await.unwrap();
        writer.write(file, None, vec![2; 10]).await;
        require(reader.fs.getattr(file).await.unwrap().size_bytes == 5010, "the peer misses an append")
    })
}

/// A node opens a file for writing that a peer is changing, before and after it gets a flag. Returns the violation.
#[must_use]
pub fn open_beside_a_writer() -> Option<String> {
    run_scenario(async |writer, opener| {
        let (file, caller) = (writer.file, Caller::default());
        let open = || opener.fs.open(file, OpenFlags { write: true, ..OpenFlags::default() }, caller);
        for flag in [InodeFlags::IMMUTABLE, InodeFlags::APPEND_ONLY] {
            writer.write(file, None, vec![1]).await;
            require(open().await.is_ok() && !opener.fs.holds_glock(file), "an open takes the glock from the writer")?;
            writer.fs.set_flags(file, flag, flag, caller, Capabilities::ALL).await.unwrap();
            require(open().await.is_err(), "an open ignores a flag")?;
            writer.fs.set_flags(file, InodeFlags::default(), flag, caller, Capabilities::ALL).await.unwrap();
        }
        Ok(())
    })
}

/// Two nodes write in deferred mode. Each event that must make a write durable then occurs. Returns the violation.
#[must_use]
pub fn flush_deferred_writes() -> Option<String> {
    run_scenario(async |writer, peer| {
        let file = writer.file;
        writer.write(file, Some(0), vec![0; 2 * STRIPE_BYTES as usize]).await;
        writer.fs.fsync(file).await.unwrap();
        let write = async |node: &Node, offset| {
            let how = WriteFlags { direct: true, ..WriteFlags::default() };
            node.fs.write(file, offset, vec![1; BLOCK_BYTES as usize], how, Caller::default()).await.unwrap();
        };
        let flushes = || writer.process.flushes.load(Ordering::Relaxed);
        let is_unsynced = || writer.fs.unsynced(file).transaction != 0;
        for event in ["fdatasync", "the peer's write", "the peer's stat"] {
            for _ in 0..3 {
                write(&peer, STRIPE_BYTES).await;
                write(&writer, 0).await;
            }
            let before = flushes();
            write(&writer, 0).await;
            require(flushes() == before && !writer.fs.holds_glock(file), "a write is not deferred, or flushes")?;
            require(is_unsynced(), "an unflushed write counts as durable")?;
            match event {
                "fdatasync" => {
                    let writes = || writer.process.writes.load(Ordering::Relaxed);
                    let before = writes();
                    writer.fs.fdatasync(file).await.unwrap();
                    require(writes() > before, "a hypervisor may skip the flush")?;
                }
                "the peer's write" => write(&peer, 0).await,
                _ => _ = peer.fs.getattr(file).await.unwrap(),
            }
            require(flushes() > before && !is_unsynced(), event)?;
        }
        Ok(())
    })
}

/// Two nodes lock and rewrite a small file in turn, with pauses of seconds, as web servers do with a session.
#[must_use]
pub fn session_with_pauses() -> Option<String> {
    run_scenario(async |first, second| {
        let (sim, dir) = (Arc::clone(&first.process.sim), first.directories[0]);
        let file = first.create(b"session").await;
        first.write(file, Some(0), vec![0]).await;
        let transfers = || first.fs.stats().locks.demote_requests + second.fs.stats().locks.demote_requests;
        for (turn, node) in (0..).zip([&second, &first].repeat(4)) {
            sim.sleep(3 * SECOND).await;
            let reads = || node.process.reads.load(Ordering::Relaxed);
            let before = (transfers(), reads());
            node.fs.lookup(dir, b"session").await.unwrap();
            node.fs.open(file, OpenFlags { write: true, ..OpenFlags::default() }, Caller::default()).await.unwrap();
            node.fs.announce_change(file);
            require(*node.fs.read(file, 0, 1).await.unwrap() == [turn], "a read shows stale data")?;
            node.write(file, Some(0), vec![turn + 1]).await;
            // The nodes first have to learn that the file is shared.
            require(turn < 4 || transfers() == before.0 + 1, "a request does not take one transfer")?;
            require(turn < 4 || reads() == before.1, "a request reads the disk")?;
        }
        Ok(())
    })
}
