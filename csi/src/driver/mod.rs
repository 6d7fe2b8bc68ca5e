//! The CSI plugin of one pool. Its state is in the pool, the daemon and the host, so it can be killed at any time.

mod bind;
mod capability;
mod capacity;
mod controller;
mod copies;
mod copy;
mod group;
mod holders;
mod identity;
mod labels;
mod messages;
mod node;
mod parameters;
mod pool;
mod registration;
mod server;
mod snapshots;
mod trash;
mod tree;
mod volume_id;
mod workers;

use std::convert::Infallible;
use std::io::Read;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, ensure};
use tokio::signal::unix::{SignalKind, signal};

use self::controller::Controller;
use self::identity::Identity;
use self::node::NodeService;
use self::pool::Pool;
use self::server::{Service, Socket};
use crate::demand;

const HEALTH_INTERVAL: Duration = Duration::from_secs(2);
/// A controller without a daemon exits after this time, and so its sidecars yield to those of another replica.
const OUTAGE_MAX: Duration = Duration::from_secs(30);
const GREETING_MAX: Duration = Duration::from_secs(10);

/// The options of `lunfs csi controller` and `lunfs csi node`.
#[derive(Debug)]
pub struct Config {
    pub driver_name: String,
    /// The pool's mount point.
    pub pool: PathBuf,
    pub socket: PathBuf,
    /// How long a call waits for the pool.
    pub timeout: Duration,
    /// `None` selects the controller service.
    pub node: Option<NodeConfig>,
}

#[derive(Debug)]
pub struct NodeConfig {
    pub name: String,
    pub kubelet_dir: PathBuf,
}

/// Serves until SIGTERM or SIGINT.
///
/// # Errors
/// The configuration is unusable, or the process has to be restarted.
pub fn run(config: Config) -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let result = runtime.block_on(serve(config));
    // A thread may be waiting for a blocked pool.
    runtime.shutdown_background();
    result
}

async fn serve(config: Config) -> anyhow::Result<()> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let point = bind::resolve(&std::path::absolute(&config.pool)?).with_context(|| name(&config.pool))?;
    let pool = Arc::new(Pool::new(point));
    let started_s = SystemTime::UNIX_EPOCH.elapsed()?.as_secs();
    let identity = Identity::new(&config.driver_name, Arc::clone(&pool))?;
    let endpoint = std::path::absolute(&config.socket)?;
    let socket = Socket::bind(&endpoint)?;
    let (service, registry) = match config.node {
        None => (Service::Controller(Controller::start(Arc::clone(&pool), identity.topology(), config.timeout)?), None),
        Some(node) => {
            let pods = node.kubelet_dir.join("pods");
            let pods = pods.canonicalize().with_context(|| name(&pods))?;
            let registry = node.kubelet_dir.join(format!("plugins_registry/{}.sock", config.driver_name));
            let node =
                Arc::new(NodeService::new(Arc::clone(&pool), node.name, identity.topology(), pods, config.timeout));
            (Service::Node(Arc::clone(&node)), Some((node, Socket::bind(&registry)?)))
        }
    };
    tracing::info!(driver = config.driver_name, socket = %endpoint.display(), "serving");
    let duties = async {
        let Some((node, registry)) = registry else { return keep_pool(&pool).await };
        tokio::select! {
            ended = register(&node, registry, &config.driver_name, &endpoint) => ended,
            ended = maintain(&node) => ended,
        }
    };
    tokio::select! {
        Err(error) = server::serve(&socket, identity, service) => Err(error),
        Err(error) = duties => Err(error),
        Err(error) = follow_health(Arc::clone(&pool), started_s) => Err(error),
        _ = terminate.recv() => Ok(()),
        _ = interrupt.recv() => Ok(()),
    }
}

/// The liveness probe: a plugin sends its HTTP/2 settings on each new connection, whatever the state of the pool.
///
/// # Errors
/// The plugin does not respond.
pub fn check_alive(socket: &Path) -> anyhow::Result<()> {
    let mut stream = UnixStream::connect(socket).with_context(|| name(socket))?;
    stream.set_read_timeout(Some(GREETING_MAX))?;
    stream.read_exact(&mut [0]).context("the plugin does not respond")
}

/// Registers with the kubelet even without a pool, because the kubelet needs the plugin to remove pods. Once the pool
/// is found, a new socket makes the kubelet request the node's topology again.
async fn register(
    node: &NodeService,
    mut socket: Socket,
    driver_name: &str,
    endpoint: &Path,
) -> anyhow::Result<Infallible> {
    if !node.has_disk() {
        let mounted = async {
            while !node.has_disk() {
                tokio::time::sleep(HEALTH_INTERVAL).await;
            }
        };
        tokio::select! {
            Err(error) = registration::serve(&socket, driver_name, endpoint) => return Err(error),
            () = mounted => {}
        }
        socket = socket.rebind()?;
    }
    registration::serve(&socket, driver_name, endpoint).await
}

async fn maintain(node: &Arc<NodeService>) -> anyhow::Result<Infallible> {
    loop {
        let node = Arc::clone(node);
        tokio::task::spawn_blocking(move || node.maintain()).await?;
        tokio::time::sleep(HEALTH_INTERVAL).await;
    }
}

/// A controller needs the pool for as long as it runs, also on a cordoned node.
async fn keep_pool(pool: &Pool) -> anyhow::Result<Infallible> {
    let mut demand = None;
    let mut last_served = None;
    loop {
        demand = demand.or_else(|| demand::raise(&pool.point).ok().flatten());
        last_served = pool.daemon().map_or(last_served, |_| Some(Instant::now()));
        ensure!(
            last_served.is_none_or(|time| time.elapsed() < OUTAGE_MAX),
            "this node has lost the pool; exiting, so that another controller takes over"
        );
        tokio::time::sleep(HEALTH_INTERVAL).await;
    }
}

fn name(path: &Path) -> String {
    path.display().to_string()
}

/// Refreshes the pool's health periodically. Fails after a loss of changes or locks, because the node may refuse all
/// changes for as long as this process runs.
async fn follow_health(pool: Arc<Pool>, started_s: u64) -> anyhow::Result<Infallible> {
    loop {
        let pool = Arc::clone(&pool);
        let condition = tokio::task::spawn_blocking(move || pool.refresh_condition()).await?;
        ensure!(
            condition.refuses_since_s.is_none_or(|since_s| since_s < started_s),
            "this node has lost changes or locks, and refuses processes from before the loss; exiting for a restart"
        );
        tokio::time::sleep(HEALTH_INTERVAL).await;
    }
}
