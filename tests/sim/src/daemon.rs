//! A simulated daemon without FUSE: it joins the cluster, mounts, serves a workload, unmounts and leaves.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use block::device::BlockDevice;
use cluster::area::Area;
use cluster::times::{DeadAfter, Lease};
use fs_core::error::{FsError, one_line};
use fs_core::fs::{Fs, MountOptions};
use futures_util::future::BoxFuture;
use node::runtime::member::Settings;
use node::runtime::platform::Platform;
use node::runtime::{Host, Sharing, Terms, unmount};

use super::cache::Cache;
use super::disk::Path;
use super::executor::{MS, SECOND};
use super::fencer::Methods;
use super::network::{Interface, address_of};
use super::process::Process;
use super::workload::Mount;
use super::world::World;

/// Runs one daemon from start to exit. An error is the reason for its exit.
pub(super) type Daemon = Arc<dyn Fn(Arc<Process>) -> BoxFuture<'static, Result<(), String>> + Send + Sync>;

/// Starts a daemon whenever the machine is up and has none.
pub(super) async fn supervise(world: Arc<World>, machine: usize, daemon: Daemon) {
    loop {
        world.sleep_between(0, if world.chance(70) { 300 * MS } else { 4 * SECOND }).await;
        world.until(50 * MS, || world.machines.lock()[machine].booted_at <= world.now()).await;
        if world.is_ending.load(Ordering::Relaxed) {
            return;
        }
        let process = Process::start(&world, machine);
        spawn(Arc::clone(&process), daemon(process));
        world
            .until(50 * MS, || world.process(machine).is_none() && world.machines.lock()[machine].mount.is_none())
            .await;
    }
}

pub(super) fn spawn(process: Arc<Process>, life: BoxFuture<'static, Result<(), String>>) {
    Arc::clone(&process.clock).spawn(async move {
        if let Err(error) = life.await {
            tracing::info!("the daemon exits: {error}");
            process.world.expect_fault(format_args!("process {} failed: {error}", process.pid));
        }
        process.kill();
    });
}

/// Fails the run unless a fault explains `error`, and returns its text. Faults explain only device errors and the loss
/// of the membership.
pub(super) fn judge(process: &Process, error: &FsError) -> String {
    let text = one_line(error);
    match error {
        FsError::Withdrawn | FsError::Device(_) => process.world.expect_fault(&text),
        _ => process.world.fail(format!("process {} got an error that no fault explains: {text}", process.pid)),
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

pub(super) async fn mount(process: &Arc<Process>, node: &Sharing) -> Result<Arc<Fs>, String> {
    let world = &process.world;
    process.begin("mounting");
    let options = MountOptions {
        commit_interval: Duration::from_micros(world.plan.commit_interval),
        cache_bytes: world.plan.cache_bytes,
        discard: world.plan.discards,
        ..MountOptions::default()
    };
    let owner = Arc::clone(process);
    let remounts_after = async move |cause: FsError| {
        judge(&owner, &cause);
        true
    };
    let mounted = node.mount(options, std::future::pending(), remounts_after).await;
    let fs = mounted.map_err(|error| judge(process, &error))?.ok_or("the mount was interrupted")?;
    world.count("mounts");
    process.clock.spawn_boxed(Arc::clone(&fs).background());
    Ok(fs)
}

/// Ready when the daemon has to end.
pub(super) async fn until_stopped(process: &Process, node: &Sharing) {
    let (world, mut expelled) = (&process.world, node.expelled());
    tokio::select! {
        biased;
        _ = expelled.wait_for(|expelled| *expelled) => world.count("evictions and withdrawals"),
        () = process.unmount.notified() => {}
    }
    process.begin("waiting for its requests");
}

pub(super) async fn leave(process: &Process, node: Sharing, fs: Arc<Fs>) -> Result<(), String> {
    process.begin("unmounting");
    let unmounted = unmount(&fs, Some(&node)).await.map_err(|error| judge(process, &error));
    if unmounted.is_ok() {
        process.world.history.note_clean_unmount(process.pid);
    }
    drop(fs);
    process.begin("leaving");
    node.leave(unmounted.is_ok()).await;
    unmounted
}

pub(super) async fn join(process: &Arc<Process>, host: Arc<dyn Host>) -> Result<Sharing, String> {
    let path =
        |counts_flushes| -> Arc<dyn BlockDevice> { Arc::new(Path { process: Arc::clone(process), counts_flushes }) };
    let settings = Settings {
        area: Area::open(path(false), &[]).await.map_err(|error| error.to_string())?,
        name: format!("m{}", process.machine),
        port: 0,
        addresses: vec![address_of(process.machine)],
        is_sole: false,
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
        seed: process.world.between(0, u64::MAX - 1),
    };
    let node = Sharing::start(path(true), settings, platform, Terms { host: Some(host), ..Terms::default() });
    node.admitted(std::future::pending()).await.map_err(|error| format!("{error:?}"))?;
    node.set_times(Lease::MIN, DeadAfter::from_ms(process.world.plan.dead_after_ms).unwrap());
    Ok(node)
}
