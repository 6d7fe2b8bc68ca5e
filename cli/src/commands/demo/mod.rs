//! `lunfs demo`: runs three nodes that share a volume on this machine, in a temporary directory.
//!
//! Invariants
//! * The demo runs the same programs as a user would. It never calls the filesystem code directly.
//! * This process records each write that fsync has acknowledged, so the record survives the killed daemon.
//! * The demo removes its mounts and files however it ends, unless `--keep` is given.

mod content;
mod failover;
mod interrupt;
mod namespace;
mod steps;
mod tree;
mod workspace;
mod writers;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use clap::Args;

use self::steps::Steps;
use self::workspace::{NODES, Workspace, name_of};
use self::writers::Load;
use super::Run;
use crate::output::{Format, human_bytes};

/// Size of the volume, in bytes. The image is sparse, so only written data takes space.
const VOLUME_BYTES: u64 = 1 << 30;
/// The number of writer threads on each node while one node is killed.
const WRITERS: usize = 2;
/// The node that is killed.
const VICTIM: usize = 1;
/// The number of writes that must be acknowledged after the killed node has been recovered.
const WRITES_AFTER_KILL_MIN: u64 = 50;
/// The minimum time of writing before the kill.
const LOAD_TIME_MIN: Duration = Duration::from_secs(2);
/// The maximum time of writing before the kill, which a slow disk can reach.
const LOAD_TIME_MAX: Duration = Duration::from_secs(15);
/// The number of acknowledged writes to wait for before the kill.
const ACKNOWLEDGED_MIN: u64 = 200;

/// Run a three-node cluster on this machine, kill a node under load, verify the data, and fail a service over
///
/// Requires /dev/fuse, and either root or user namespaces. Uses a few hundred MiB under TMPDIR and takes less than a
/// minute.
#[derive(Debug, Args)]
pub(crate) struct Demo {
    /// Leave the volume mounted and keep the temporary directory
    #[arg(long)]
    keep: bool,
    #[command(flatten)]
    format: Format,
    /// Working directory, passed to the process that runs in a private namespace
    #[arg(long, hide = true, value_name = "DIR")]
    inside: Option<PathBuf>,
}

impl Run for Demo {
    fn run(self) -> anyhow::Result<ExitCode> {
        namespace::check_fuse()?;
        let workspace = match self.inside {
            Some(dir) => Workspace::in_namespace(dir),
            None => {
                let workspace = Workspace::make()?;
                if !namespace::may_mount() {
                    let error = namespace::enter(&workspace);
                    workspace.clean_up().ok();
                    return Err(error);
                }
                workspace
            }
        };
        interrupt::clean_up_on_signals(workspace.clone())?;
        let mut steps = Steps::new(self.format);
        let result = run_steps(&workspace, &mut steps, self.keep);
        interrupt::stop_if_interrupted();
        let cleaned = if self.keep { keep(&workspace, &mut steps) } else { clean_up(&workspace, &mut steps) };
        steps.finish(result.and(cleaned))
    }
}

/// Runs the steps of the demo, except the cleanup.
fn run_steps(workspace: &Workspace, steps: &mut Steps, keep: bool) -> anyhow::Result<()> {
    steps.run("create a volume", || {
        workspace.format(VOLUME_BYTES)?;
        Ok(format!("{} in {}", human_bytes(VOLUME_BYTES), workspace.image().display()))
    })?;
    for node in 0..NODES {
        steps.run(&format!("mount it on {}", name_of(node)), || {
            Ok(format!("mounted on {}, daemon PID {}", workspace.mount_of(node).display(), workspace.mount(node)?))
        })?;
    }
    let writer = 0;
    let reader = NODES - 1;
    let mut copied = tree::Copied::new(workspace.mount_of(writer));
    steps.run(&format!("copy a directory tree on {}", name_of(writer)), || {
        tree::generate(&workspace.source())?;
        copied.copy(&workspace.source(), "generated".as_ref())?;
        Ok(format!("{} files, {}", copied.files(), human_bytes(copied.bytes())))
    })?;
    let compare = |steps: &mut Steps, node: usize| {
        steps.run(&format!("verify the copy on {}", name_of(node)), || {
            copied.compare(&workspace.mount_of(node)).map(|()| "identical".to_owned())
        })
    };
    compare(steps, reader)?;
    kill_under_load(workspace, steps)?;

    steps.run(&format!("mount it on {} again", name_of(VICTIM)), || {
        workspace.detach(VICTIM)?;
        Ok(format!("rejoined the cluster, daemon PID {}", workspace.mount(VICTIM)?))
    })?;
    compare(steps, VICTIM)?;
    failover::run(workspace, steps)?;
    steps.run("unmount it on all nodes", || {
        (0..NODES).try_for_each(|node| workspace.unmount(node))?;
        Ok("all data is on disk".to_owned())
    })?;
    steps.run("check it with fsck.lunfs -n", || check(workspace))?;
    if keep {
        for node in 0..NODES {
            steps.run(&format!("mount it on {} for --keep", name_of(node)), || {
                Ok(format!("mounted on {}, daemon PID {}", workspace.mount_of(node).display(), workspace.mount(node)?))
            })?;
        }
    }
    Ok(())
}

/// Kills one node while all nodes write. The survivors must keep writing, and must see every write that fsync has
/// acknowledged on the killed node.
fn kill_under_load(workspace: &Workspace, steps: &mut Steps) -> anyhow::Result<()> {
    const FOLDER: &str = "load";
    let mounts: Vec<_> = workspace.mounts().collect();
    let load = steps.value("write and fsync files on all nodes", || {
        let load = Load::start(&mounts, FOLDER, WRITERS)?;
        let started = Instant::now();
        while started.elapsed() < LOAD_TIME_MIN || load.acknowledged() < ACKNOWLEDGED_MIN {
            if started.elapsed() > LOAD_TIME_MAX || load.has_failed() {
                break;
            }
            interrupt::stop_if_interrupted();
            std::thread::sleep(Duration::from_millis(20));
        }
        let text = format!("{} writers, {} writes acknowledged so far", NODES * WRITERS, load.acknowledged());
        Ok((load, text))
    })?;
    let victim = name_of(VICTIM);
    let survivor = 0;
    let acknowledged = steps.value(&format!("kill {victim} (SIGKILL)"), || {
        load.expect_failures(VICTIM);
        let pid = workspace.kill(VICTIM)?;
        // The read blocks on the killed node's glock until a survivor has replayed that node's journal.
        let killed = Instant::now();
        let victim_log = mounts[survivor].join(FOLDER).join(format!("writer{}/log", VICTIM * WRITERS));
        std::fs::read(&victim_log).with_context(|| format!("cannot read {}", victim_log.display()))?;
        let took = killed.elapsed().as_secs_f64();
        let before = load.acknowledged();
        while load.acknowledged() < before + WRITES_AFTER_KILL_MIN && !load.has_failed() {
            if killed.elapsed() > LOAD_TIME_MAX {
                bail!(
                    "the surviving nodes stalled: fewer than {WRITES_AFTER_KILL_MIN} writes in {} s",
                    LOAD_TIME_MAX.as_secs()
                );
            }
            interrupt::stop_if_interrupted();
            std::thread::sleep(Duration::from_millis(5));
        }
        let acknowledged = load.finish()?;
        let text = format!(
            "killed PID {pid} under load; {} could read its files after {took:.2} s, and the surviving nodes kept \
             writing",
            name_of(survivor)
        );
        Ok((acknowledged, text))
    })?;
    if acknowledged.writes() == 0 {
        bail!("no write was acknowledged within {} s", LOAD_TIME_MAX.as_secs());
    }
    steps.run(&format!("verify on {} the writes that fsync acknowledged", name_of(survivor)), || {
        let found = acknowledged.check(&mounts[survivor])?;
        Ok(format!("all {} writes are intact ({})", found.writes, human_bytes(found.bytes)))
    })
}

fn check(workspace: &Workspace) -> anyhow::Result<String> {
    workspace.lunfs("fsck.lunfs", &["-n".as_ref(), workspace.image().as_ref()])?;
    Ok("clean".to_owned())
}

fn clean_up(workspace: &Workspace, steps: &mut Steps) -> anyhow::Result<()> {
    steps.run("clean up", || workspace.clean_up().map(|()| format!("removed {}", workspace.dir().display())))
}

/// Prints where the files and mounts are, and how to remove them.
fn keep(workspace: &Workspace, steps: &mut Steps) -> anyhow::Result<()> {
    steps.run("keep", || {
        let dir = workspace.dir().display();
        let enter = workspace.how_to_enter();
        let mounts: Vec<String> = workspace.mounts().map(|mount| mount.display().to_string()).collect();
        Ok(format!("files are in {dir}{enter}; to clean up: umount {}; rm -r {dir}", mounts.join(" ")))
    })
}
