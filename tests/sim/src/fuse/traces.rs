//! Runs the system calls of `traces.txt` on the model.

use std::sync::Arc;

use fs_core::types::attr::{Caller, SetAttr};
use fuse::Errno;

use super::kernel::{File, Kernel, Mapping, Thread};
use super::layout::{self, UNCHANGED};
use super::trace_table::{Step, column, traces};
use super::{Cluster, Focus, Generation, Setup, daemon, draw};
use crate::executor::{MS, SECOND};
use crate::process::Process;
use crate::simulation::{Plan, Scenario, Simulation};

struct Player {
    thread: Thread,
    names: (Vec<u8>, Vec<u8>),
    file: Option<Arc<File>>,
    mapping: Option<Mapping>,
}

impl Player {
    async fn call(&mut self, call: &str) -> Result<(), Errno> {
        let (thread, (file, directory)) = (&self.thread, &self.names);
        let words: Vec<&str> = call.split(' ').collect();
        let number = |index: usize| words[index].parse::<u64>().unwrap();
        let entry = |index: usize| [&directory[..], words[index].as_bytes()];
        let (open, mapping) = (|| self.file.as_ref().unwrap(), || self.mapping.as_ref().unwrap());
        let change = async |change| thread.change(&thread.walk(&[file]).await?, change).await;
        match words[0] {
            "stat" => drop(thread.stat(&thread.walk(&[file]).await?).await?),
            "chmod" => change(SetAttr { permissions: Some(0o644), ..UNCHANGED }).await?,
            "truncate" => change(SetAttr { size_bytes: Some(number(1)), ..UNCHANGED }).await?,
            "open" => {
                self.file =
                    Some(thread.open(&[file], if words[1] == "r" { libc::O_RDONLY } else { libc::O_RDWR }).await?)
            }
            "fstat" => drop(thread.stat(&open().inode).await?),
            "read" => drop(thread.read(open(), number(1)..number(1) + 512).await?),
            "write" => _ = thread.write(open(), number(1), &layout::pattern(1, number(2))).await?,
            "fsync" => thread.sync(open(), false).await?,
            "close" => thread.close(self.file.take().unwrap()).await,
            "map" => self.mapping = Some(thread.map(open()).await?),
            "load" => drop(thread.load(mapping(), number(1)..number(1) + 8).await?),
            "store" => thread.store(mapping(), number(1), &[1; 8]).await?,
            "unmap" => thread.unmap(self.mapping.take().unwrap()).await,
            "lookup" => drop(thread.walk(&entry(1)).await),
            "list" => drop(thread.list(&[directory]).await?),
            "create" => thread.close(thread.create(&entry(1), libc::O_RDWR).await?).await,
            "rename" => thread.rename(&entry(1), &entry(2)).await?,
            "unlink" => thread.unlink(&entry(1)).await?,
            _ => panic!("unknown call: {call}"),
        }
        Ok(())
    }
}

async fn play(process: Arc<Process>, cluster: Arc<Cluster>, expected: Vec<Vec<Step>>) {
    let (sim, kernel) = (&process.sim, Kernel::new(&process, &cluster.setup));
    let _daemon = daemon::Daemon::start(Arc::clone(&process), Arc::clone(&kernel), None, || ()).await.unwrap();
    let (thread, mut differences) = (kernel.new_thread(Caller::default()), Vec::new());
    for (site, trace) in expected.into_iter().enumerate() {
        sim.sleep(3 * SECOND).await;
        thread.stat(kernel.root()).await.unwrap();
        let names = (layout::file_name(2 * site), layout::directory_name(2 * site));
        let mut player = Player { thread: thread.clone(), names, file: None, mapping: None };
        for (call, expected) in trace {
            kernel.counts.lock().clear();
            player.call(call).await.unwrap();
            sim.sleep(MS).await;
            kernel.until_idle().await;
            let found = column(|opcode| kernel.counts.lock().get(opcode).copied().unwrap_or(0));
            if found != expected {
                differences.push(format!("trace {site}, {call}: [{found}] instead of [{expected}]"));
            }
        }
    }
    if differences.is_empty() { sim.finish() } else { sim.fail(differences.join("\n")) }
}

/// Compares the requests of the model with the table.
///
/// # Errors
/// The differences.
pub fn check_traces(generation: Generation) -> Result<(), String> {
    let (plan, setup, rng) = draw(1);
    let plan = Plan { scenario: Scenario::Calm, machines: 1, disk_latency_max: 100, ..plan };
    let cluster = Cluster::new(Setup {
        generations: vec![generation],
        focus: Focus::Mixed,
        late_percent: 0,
        readahead_pages: 32,
        backports: super::Backports::NONE,
        ..setup
    });
    let sim = Simulation::on(layout::volume(false, false), plan, rng);
    let process = Process::start(&sim, 0);
    Arc::clone(&process.clock).spawn(play(process, cluster, traces(generation as usize)));
    let ran = sim.executor.run(|| sim.is_over());
    sim.dismantle();
    ran.and(sim.violation().map_or(Ok(()), Err))
}
