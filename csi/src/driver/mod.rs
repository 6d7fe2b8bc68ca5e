//! The CSI plugin of one pool. Its only state is the pool's directories and the mount table.

mod bind;
mod capability;
mod capacity;
mod controller;
mod identity;
mod messages;
mod node;
mod pool;
mod registration;
mod server;
mod trash;
mod volume_id;
mod workers;

use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::{Context, ensure};
use tokio::signal::unix::{SignalKind, signal};

use self::controller::Controller;
use self::identity::Identity;
use self::node::Node;
use self::pool::Pool;
use self::server::{Service, Socket};

const HEALTH_INTERVAL: Duration = Duration::from_secs(2);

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
    let (mut terminate, mut interrupt) = (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
    let identity = Identity::new(&config.driver_name)?;
    let point = bind::resolve(&std::path::absolute(&config.pool)?).with_context(|| name(&config.pool))?;
    let (pool, started_s) = (Arc::new(Pool::new(point)), SystemTime::UNIX_EPOCH.elapsed()?.as_secs());
    let endpoint = std::path::absolute(&config.socket)?;
    let socket = Socket::bind(&endpoint)?;
    let (service, registry) = match config.node {
        None => (Service::Controller(Controller::start(Arc::clone(&pool), identity.topology(), config.timeout)?), None),
        Some(node) => {
            let pods = node.kubelet_dir.join("pods");
            let pods = pods.canonicalize().with_context(|| name(&pods))?;
            // Also without a mounted pool: the kubelet needs the plugin to remove pods.
            let registry =
                Socket::bind(&node.kubelet_dir.join(format!("plugins_registry/{}.sock", config.driver_name)))?;
            let node = Node::new(Arc::clone(&pool), node.name, identity.topology(), pods, config.timeout);
            (Service::Node(node), Some(registry))
        }
    };
    tracing::info!(driver = config.driver_name, socket = %endpoint.display(), "serving");
    let register = async {
        match &registry {
            Some(registry) => registration::serve(registry, &config.driver_name, &endpoint).await,
            None => std::future::pending().await,
        }
    };
    tokio::select! {
        Err(error) = server::serve(&socket, identity, service) => Err(error),
        Err(error) = register => Err(error),
        Err(error) = follow_health(pool, started_s) => Err(error),
        _ = terminate.recv() => Ok(()),
        _ = interrupt.recv() => Ok(()),
    }
}

fn name(path: &Path) -> String {
    path.display().to_string()
}

/// Fails after a loss of state: the node may refuse all changes for as long as this process runs.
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
