//! A simulated daemon without FUSE: it joins the cluster, mounts, serves a workload, unmounts and leaves.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use block::device::BlockDevice;
use cluster::area::Area;
use cluster::times::{DeadAfter, Lease};
use fs_core::error::{FsError, one_line};
use fs_core::fs::{Fs, MountOptions};
use futures_util::future::BoxFuture;
use node::runtime::member::Settings;
use node::runtime::platform::Platform;
use node::runtime::{ClusterNode, Frontend, Terms, unmount};

use super::cache::Cache;
use super::disk::Path;
use super::executor::{MS, SECOND};
use super::fencer::Methods;
use super::network::{Interface, address_of};
use super::process::Process;
use super::simulation::Simulation;
use super::workload::Mount;

/// Runs one daemon from start to exit. An error is the reason for its exit.
pub(super) type Daemon = Arc<dyn Fn(Arc<Process>) -> BoxFuture<'static, Result<(), String>> + Send + Sync>;

/// Starts a daemon whenever the machine is up and has none.
pub(super) async fn supervise(sim: Arc<Simulation>, machine: usize, daemon: Daemon) {
    loop {
        sim.sleep_between(0, if sim.chance(70) { 300 * MS } else { 4 * SECOND }).await;
        sim.until(50 * MS, || sim.machines.lock()[machine].booted_at <= sim.now()).await;
        if sim.is_ending.load(Ordering::Relaxed) {
            return;
        }
        let process = Process::start(&sim, machine);
        spawn(Arc::clone(&process), daemon(process));
        sim.until(50 * MS, || sim.process(machine).is_none() && sim.machines.lock()[machine].mount.is_none()).await;
    }
}

pub(super) fn spawn(process: Arc<Process>, task: BoxFuture<'static, Result<(), String>>) {
    Arc::clone(&process.clock).spawn(async move {
        if let Err(error) = task.await {
            tracing::info!("the daemon exits: {error}");
            process.sim.expect_fault(format_args!("process {} failed: {error}", process.pid));
        }
        process.kill();
    });
}

/// Fails the run unless a fault explains `error`, and returns its text. Faults explain only device errors and the loss
/// of the membership.
pub(super) fn check_error(process: &Process, error: &FsError) -> String {
    let text = one_line(error);
    match error {
        FsError::Withdrawn | FsError::Device(_) => process.sim.expect_fault(&text),
        _ => process.sim.fail(format!("process {} got an error that no fault explains: {text}", process.pid)),
    }
    text
}

/// Runs a daemon below `Cache`, the simple model of the kernel's caches.
pub(super) async fn run(process: Arc<Process>) -> Result<(), String> {
    let cache = Arc::new(Cache::new(Arc::clone(&process)));
    *process.cache.lock() = Arc::downgrade(&cache);
    process.begin("joining");
    let node = join(&process, Arc::<Cache>::clone(&cache)).await?;
    let fs = mount(&process, &node).await?;
    process.begin("serving");
    Mount::serve(Arc::clone(&process), Arc::clone(&fs), cache, until_stopped(&process, &node)).await;
    leave(&process, node, fs).await
}

pub(super) async fn mount(process: &Arc<Process>, node: &ClusterNode) -> Result<Arc<Fs>, String> {
    let sim = &process.sim;
    process.begin("mounting");
    let options = MountOptions {
        commit_interval: Duration::from_micros(sim.plan.commit_interval),
        cache_bytes: sim.plan.cache_bytes,
        discard: sim.plan.discards,
        ..MountOptions::default()
    };
    let owner = Arc::clone(process);
    let remounts_after = async move |cause: FsError| {
        check_error(&owner, &cause);
        true
    };
    let mounted = node.mount(options, std::future::pending(), remounts_after).await;
    let fs = mounted.map_err(|error| check_error(process, &error))?.ok_or("the mount was interrupted")?;
    sim.count("mounts");
    process.check_invariants_of(&fs);
    process.clock.spawn_boxed(Arc::clone(&fs).background());
    process.clock.spawn(keep_in_use_mark(Arc::clone(process), Arc::downgrade(&fs)));
    Ok(fs)
}

/// Sets the mark as a real daemon does. At times it clears it, as for a node of the previous release.
async fn keep_in_use_mark(process: Arc<Process>, fs: Weak<Fs>) {
    while let Some(fs) = fs.upgrade() {
        // Faults make this fail, and the workload reports those.
        fs.hold_in_use_mark(Some(!process.sim.chance(3))).await.ok();
        drop(fs);
        process.sim.sleep(SECOND).await;
    }
}

/// Ready when the daemon has to end.
pub(super) async fn until_stopped(process: &Process, node: &ClusterNode) {
    let (sim, mut evicted) = (&process.sim, node.replaceable());
    tokio::select! {
        biased;
        _ = evicted.wait_for(|evicted| *evicted) => sim.count("evictions and withdrawals"),
        () = process.unmount.notified() => {}
    }
    process.begin("waiting for its requests");
}

pub(super) async fn leave(process: &Process, node: ClusterNode, fs: Arc<Fs>) -> Result<(), String> {
    process.begin("unmounting");
    (0..fs.stats().locks.shipped_changes).for_each(|_| process.sim.count("shipped changes"));
    let unmounted = unmount(&fs, Some(&node)).await.map_err(|error| check_error(process, &error));
    if unmounted.is_ok() {
        process.sim.history.note_clean_unmount(process.pid);
    }
    drop(fs);
    process.begin("leaving");
    node.leave(unmounted.is_ok()).await;
    unmounted
}

pub(super) async fn join(process: &Arc<Process>, host: Arc<dyn Frontend>) -> Result<ClusterNode, String> {
    let path =
        |counts_flushes| -> Arc<dyn BlockDevice> { Arc::new(Path { process: Arc::clone(process), counts_flushes }) };
    let settings = Settings {
        area: Area::open(path(false), &[]).await.map_err(|error| error.to_string())?,
        name: format!("m{}", process.machine),
        port: 0,
        addresses: vec![address_of(process.machine)],
        is_single_node: false,
        has_private_layer: false,
    };
    if let Some(durable) = host.durable()
        && !durable.is_on(&*path(false), &settings.area).await.map_err(|error| error.to_string())?
    {
        return Err("the disk lacks what the mount has made durable".to_owned());
    }
    let platform = Platform {
        clock: Arc::clone(&process.clock),
        network: Arc::new(Interface(Arc::clone(process))),
        fencer: Arc::new(Methods(Arc::clone(process))),
        seed: process.sim.between(0, u64::MAX - 1),
    };
    let node = ClusterNode::start(path(true), settings, platform, Terms { frontend: Some(host), ..Terms::default() });
    node.admitted(std::future::pending()).await.map_err(|error| format!("{error:?}"))?;
    let dead_after = DeadAfter::from_ms(process.sim.plan.dead_after_ms);
    node.cluster_handle().request_times(node::runtime::TimesChange {
        lease: Some(Lease::MIN),
        dead_after,
        drain: None,
    });
    Ok(node)
}
