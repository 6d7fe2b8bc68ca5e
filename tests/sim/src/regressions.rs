//! Scripted failures of machines without fencing, which random runs rarely reach. Each returns its violation, and
//! has a mutant that shows that it reaches its scenario.

use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;

use fs_core::fs::Fs;
use fs_core::types::attr::{Caller, WriteFlags};
use futures_util::future::select_all;
use node::runtime::ClusterNode;
use test_kit::Rng;
use tokio::sync::oneshot;
use tracing_subscriber::Layer;
use tracing_subscriber::layer::{Context, SubscriberExt};

use crate::cache::Cache;
use crate::contention::{Node, require};
use crate::daemon;
use crate::executor::{MS, SECOND};
use crate::faults::{Fault, inject};
use crate::process::Process;
use crate::simulation::{Fencing, Plan, Scenario, Simulation};

fn two_machines() -> Arc<Simulation> {
    let (mut rng, scenario, fencing) = (Rng::new(1), Scenario::Mixed, Fencing::None);
    Simulation::of(Plan { scenario, fencing, machines: 2, dead_after_ms: 1000, ..Plan::new(&mut rng) }, rng)
}

async fn join(process: &Arc<Process>) -> Result<ClusterNode, String> {
    daemon::join(process, Arc::new(Cache::new(Arc::clone(process)))).await
}

/// Starts an idle daemon. `None`: it was refused, and has exited.
async fn mount(sim: &Arc<Simulation>, machine: usize) -> Option<Arc<Fs>> {
    sim.until(MS, || sim.process(machine).is_none()).await;
    let (process, (sender, mounted)) = (Process::start(sim, machine), oneshot::channel());
    let owner = Arc::clone(&process);
    let task = async move {
        let node = join(&process).await?;
        sender.send(daemon::mount(&process, &node).await?).ok();
        std::future::pending().await
    };
    daemon::spawn(owner, Box::pin(task));
    mounted.await.ok()
}

/// Both daemons fail, and their machines then try to mount one after the other.
#[must_use]
pub fn mounts_in_turn() -> Option<String> {
    let sim = two_machines();
    Arc::clone(&sim).play(async move {
        for machine in [0, 1] {
            mount(&sim, machine).await.unwrap();
        }
        // Soon after a boot, a mount would wait for its peers.
        sim.sleep(10 * SECOND).await;
        sim.processes().iter().for_each(Process::kill);
        assert!(mount(&sim, 0).await.is_none(), "a node has mounted beside an unfenced one");
        for machine in [1, 0, 1] {
            if mount(&sim, machine).await.is_some() {
                return Ok(());
            }
        }
        Err("each machine is refused because of the other".to_owned())
    })
}

/// Fails a run in which a mount logs a replay.
struct NoReplay(Arc<Simulation>);

impl<S: tracing::Subscriber> Layer<S> for NoReplay {
    fn on_event(&self, event: &tracing::Event<'_>, _: Context<'_, S>) {
        if format!("{event:?}").contains("journal replayed") {
            self.0.fail("the journal of a running node was replayed".to_owned());
        }
    }
}

/// A mount is delayed after `polls` polls. Meanwhile its peer is evicted, resumes as a new incarnation and commits.
#[must_use]
pub fn resume_during_a_mount(mut polls: u64) -> Option<String> {
    let sim = two_machines();
    let _logs = tracing::subscriber::set_default(tracing_subscriber::registry().with(NoReplay(Arc::clone(&sim))));
    Arc::clone(&sim).play(async move {
        let (peer, process) = (mount(&sim, 0).await.unwrap(), Process::start(&sim, 1));
        let node = join(&process).await?;
        let mut mounting = pin!(daemon::mount(&process, &node));
        let ends_early = std::future::poll_fn(|context| {
            let Some(left) = polls.checked_sub(1) else { return Poll::Ready(None) };
            polls = left;
            mounting.as_mut().poll(context).map(Some)
        });
        if let Some(mounted) = ends_early.await {
            return mounted.map(drop);
        }
        inject(&sim, Fault::Pause, 0, 4 * SECOND);
        sim.sleep(8 * SECOND).await;
        // It may need a glock that the delayed mount holds.
        sim.spawn(async move {
            peer.mknod(peer.root(), b"new", 0o100_644, (0, 0), Caller::default()).await.unwrap();
            peer.sync().await.unwrap();
        });
        sim.sleep(100 * MS).await;
        mounting.await.map(drop)
    })
}

/// A node that has read some files is evicted and not fenced. Its peer must not change any of them.
#[must_use]
pub fn write_beside_an_unfenced_reader() -> Option<String> {
    let sim = two_machines();
    Arc::clone(&sim).play(async move {
        let (writer, reader) = (mount(&sim, 0).await.unwrap(), mount(&sim, 1).await.unwrap());
        let mut writes = Vec::new();
        for name in b'a'..=b'z' {
            let file = writer.mknod(writer.root(), &[name], 0o100_644, (0, 0), Caller::default()).await.unwrap().ino;
            reader.lookup(reader.root(), &[name]).await.unwrap();
            reader.read(file, 0, 1).await.unwrap();
            writes.push(Box::pin(writer.write(file, 0, vec![1], WriteFlags::default(), Caller::default())));
        }
        inject(&sim, Fault::Pause, 1, 20 * SECOND);
        tokio::select! {
            biased;
            _ = select_all(writes) => Err("a file was changed while an unfenced node had it cached".to_owned()),
            () = sim.sleep(10 * SECOND) => Ok(()),
        }
    })
}

/// Three nodes write one file in deferred mode, and one of them is cut off after the last write. When it has stepped
/// aside, the mtime must cover that write.
#[must_use]
pub fn mtime_after_a_partition(machine: usize) -> Option<String> {
    let (mut rng, scenario, fencing) = (Rng::new(1), Scenario::Mixed, Fencing::None);
    let plan = Plan { scenario, fencing, machines: 3, has_small_blocks: false, ..Plan::new(&mut rng) };
    let sim = Simulation::of(Plan { commit_interval: 30 * SECOND, disk_latency_max: 100, ..plan }, rng);
    Arc::clone(&sim).play(async move {
        let nodes = [Node::mount(&sim, 0).await, Node::mount(&sim, 1).await, Node::mount(&sim, 2).await];
        let (writer, peer, file) = (&nodes[machine], &nodes[(machine + 1) % 3], nodes[0].file);
        // A mounting node is given time to connect.
        sim.sleep(10 * SECOND).await;
        writer.write(file, Some(0), vec![0; 2 << 20]).await;
        writer.fs.fsync(file).await.unwrap();
        let write = async |node: &Node, offset| {
            let how = WriteFlags { direct: true, ..WriteFlags::default() };
            node.fs.write(file, offset, vec![1; 4096], how, Caller::default()).await.unwrap();
        };
        for _ in 0..3 {
            write(peer, 1 << 20).await;
            write(writer, 0).await;
        }
        sim.sleep(100 * MS).await;
        let began = writer.process.clock.env().now();
        write(writer, 0).await;
        require(!writer.fs.holds_glock(file), "the write is not deferred")?;
        inject(&sim, Fault::Isolate, machine, 100 * SECOND);
        Ok(require(peer.fs.getattr(file).await.unwrap().mtime >= began, "the mtime precedes a completed write")?)
    })
}
