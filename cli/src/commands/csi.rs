//! `lunfs csi`: the processes of the Kubernetes driver.

use std::ffi::OsString;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, Subcommand};
use csi::{agent, driver};

use super::Run;

/// Provide ReadWriteMany volumes to Kubernetes
///
/// One lunfs volume is a pool, and each PersistentVolume is a directory in it. The Helm chart runs these commands in its
/// pods; see kubernetes.md in the manual. They log to standard error, and stopping them affects no mount.
#[derive(Debug, Args)]
pub(crate) struct Csi {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Serve the CSI controller service, which creates, copies, expands and deletes volumes
    Controller(Plugin),
    /// Serve the CSI node service, which mounts volumes for pods, and register it with the kubelet
    Node {
        #[command(flatten)]
        plugin: Plugin,
        /// Name of this Kubernetes node
        #[arg(long, value_name = "NAME")]
        node: String,
        /// Root directory of the kubelet
        #[arg(long, value_name = "DIR", default_value = "/var/lib/kubelet")]
        kubelet_dir: PathBuf,
    },
    /// From a privileged pod, mount the pool on the host, upgrade its daemon, and handle failures
    Agent(Agent),
    /// Exit with status 0 if the agent has the pool mounted and upgraded or does not need it, and otherwise print why not
    Ready(StatusFile),
    /// Exit with status 0 if a plugin responds
    Alive {
        /// Its socket
        socket: PathBuf,
    },
    /// Have systemd run 'leave' before the host's network stops
    #[command(hide = true)]
    LeaveAtShutdown {
        /// A lasting path of this program
        program: PathBuf,
        /// Mount point of the pool
        pool: PathBuf,
    },
    /// Leave the cluster, even if containers still use the pool
    #[command(hide = true)]
    Leave {
        /// Mount point of the pool
        pool: PathBuf,
    },
    /// Execute a program of the host outside this pod
    #[command(hide = true)]
    Host {
        /// Its path on the host
        program: PathBuf,
        /// Its arguments
        arguments: Vec<OsString>,
    },
}

#[derive(Debug, Args)]
struct Plugin {
    /// Name of the CSIDriver object; each pool has its own
    #[arg(long, value_name = "NAME")]
    driver_name: String,
    /// Mount point of the pool
    #[arg(long, value_name = "DIR")]
    pool: PathBuf,
    /// Unix socket to listen on [default: that of CSI_ENDPOINT=unix://PATH]
    #[arg(long, value_name = "PATH", required = endpoint().is_none())]
    socket: Option<PathBuf>,
    /// Time after which a call on a blocked pool fails
    #[arg(long, value_name = "DURATION", default_value = "20s", value_parser = support::units::duration::parse_ms)]
    timeout: u64,
}

#[derive(Debug, Args)]
struct Agent {
    /// The shared disk
    #[arg(long, value_name = "PATH")]
    device: PathBuf,
    /// Directory of the host for this program's copy; the pool is mounted on DIR/mount
    #[arg(long, value_name = "DIR")]
    state_dir: PathBuf,
    /// Name of this Kubernetes node
    #[arg(long, value_name = "NAME")]
    node: String,
    /// ConfigMap in the pod's namespace that the agents of the pool share
    #[arg(long, value_name = "NAME")]
    config_map: String,
    /// Comma-separated mount options
    #[arg(short, long, value_name = "OPTIONS")]
    options: Vec<String>,
    /// Add the mount option metrics= for this IPv4 or IPv6 address
    #[arg(long, value_name = "ADDR")]
    metrics_address: Option<IpAddr>,
    /// Its port
    #[arg(long, value_name = "PORT", default_value_t = 9745, requires = "metrics_address")]
    metrics_port: u16,
    /// Format the disk if it is blank and the pool has never been mounted
    #[arg(long)]
    format: bool,
    /// Format only while holding the Lease lunfs-format in this namespace
    #[arg(long, value_name = "NAME")]
    format_lease_namespace: Option<String>,
    /// Unmount the pool while no pod needs it, if the node is cordoned or has a taint other than these; '*' is any
    #[arg(long, value_name = "KEYS", value_delimiter = ',', num_args = 0..)]
    leave_when_drained: Option<Vec<String>>,
    /// Set this fencing method, as 'lunfs fence set' does; can be repeated
    #[arg(long, value_name = "METHOD")]
    fence: Vec<String>,
    /// Add the fence agent that this file configures
    #[arg(long, value_name = "FILE")]
    fence_agent: Option<PathBuf>,
    /// Accept the taint node.kubernetes.io/out-of-service as confirmation that an evicted node is dead
    #[arg(long)]
    fence_on_taint: bool,
    /// Kill the pods that have lost changes, locks or a volume
    #[arg(long)]
    restart_on_loss: bool,
    #[command(flatten)]
    status: StatusFile,
}

#[derive(Debug, Args)]
struct StatusFile {
    /// File in which the agent reports its readiness
    #[arg(long, value_name = "FILE", default_value = "/run/agent/status")]
    status_file: PathBuf,
}

impl Run for Csi {
    fn run(self) -> anyhow::Result<ExitCode> {
        match self.action {
            Action::Controller(plugin) => logged(|| plugin.serve(None))?,
            Action::Node { plugin, node, kubelet_dir } => {
                logged(|| plugin.serve(Some(driver::NodeConfig { name: node, kubelet_dir })))?;
            }
            Action::Agent(options) => logged(|| options.serve())?,
            Action::Ready(status) => agent::check_ready(&status.status_file)?,
            Action::Alive { socket } => driver::check_alive(&socket)?,
            Action::LeaveAtShutdown { program, pool } => agent::shutdown::register(&program, &pool)?,
            Action::Leave { pool } => agent::shutdown::leave(&pool)?,
            Action::Host { program, arguments } => match agent::escape::exec_on_host(&program, &arguments)? {},
        }
        Ok(ExitCode::SUCCESS)
    }
}

fn logged(serve: impl FnOnce() -> anyhow::Result<()>) -> anyhow::Result<()> {
    support::log::start(true);
    let result = serve();
    support::log::finish();
    result
}

fn endpoint() -> Option<PathBuf> {
    std::env::var("CSI_ENDPOINT").ok()?.strip_prefix("unix://").map(PathBuf::from)
}

impl Plugin {
    fn serve(self, node: Option<driver::NodeConfig>) -> anyhow::Result<()> {
        let Self { driver_name, pool, socket, timeout } = self;
        let socket = socket.or_else(endpoint).unwrap_or_default();
        driver::run(driver::Config { driver_name, pool, socket, timeout: Duration::from_millis(timeout), node })
    }
}

impl Agent {
    fn serve(self) -> anyhow::Result<()> {
        let metrics = self.metrics_address.map(|it| format!("metrics={}", SocketAddr::new(it, self.metrics_port)));
        agent::run(agent::Config {
            device: std::path::absolute(self.device)?,
            state_dir: std::path::absolute(self.state_dir)?,
            node: self.node,
            mount_options: metrics.into_iter().chain(self.options).collect(),
            config_map: self.config_map,
            status_file: self.status.status_file,
            may_format: self.format,
            format_lease_namespace: self.format_lease_namespace,
            tolerated_taints: self.leave_when_drained,
            fence_methods: self.fence,
            fence_agent_file: self.fence_agent,
            fences_on_taint: self.fence_on_taint,
            restarts_containers: self.restart_on_loss,
        })
    }
}
