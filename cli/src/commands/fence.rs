//! `lunfs fence`: show, set and test the fencing policy of a volume.

use std::io::{self, IsTerminal, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, anyhow, bail, ensure};
use block::claim::{Claim, Sharing};
use clap::{Args, Subcommand};
use cluster::area::Area;
use cluster::area::policy::Policy;
use control::Fencing;
use control::fence::FenceReport;
use inspect::cluster_area;
use mounts::client::{Daemon, ResolvedSpec};
use node::linux::fence::host_file::{self, HostFile};
use node::linux::fence::methods;

use super::Run;
use crate::history;
use crate::output::{Format, Printer, escape};

/// Show, set or test how failed nodes are kept from writing to the disk
///
/// Survivors take over from a failed node only after they have fenced it. The policy, which is stored on the volume,
/// names the methods. Each host configures its fence agent and its watchdog in /etc/lunfs/fence/UUID.toml, which only
/// root may access.
#[derive(Debug, Args)]
pub(crate) struct Fence {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Show the policy, and which methods cover each node
    Show {
        /// Mount point or device
        spec: PathBuf,
        #[command(flatten)]
        format: Format,
    },
    /// Replace the policy
    ///
    /// The methods add up and are tried in the order reservation, agent, watchdog, silence. Mounted nodes apply the
    /// policy within 5 seconds, except that a change of reservations takes effect at their next mount.
    #[command(after_long_help = AGENT_FILE_HELP)]
    Set {
        /// Mount point or device
        spec: PathBuf,
        /// reservation, no-reservation, scsi-pr, nvme, agent[=FILE], watchdog[=DEVICE] or silence
        #[arg(required = true, value_name = "METHOD", long_help = METHODS_HELP)]
        methods: Vec<String>,
        #[command(flatten)]
        format: Format,
    },
    /// Really fence a node, and report the method and the time
    ///
    /// The node simulates a hang, and the other nodes evict and fence it as after a real failure. WARNING: its machine
    /// may be powered off or reset. Its open files fail, and its changes that were not synced are lost.
    Test {
        /// Mount point or device of a volume that is mounted on this host
        spec: PathBuf,
        /// Name or ID of another node, as shown by 'lunfs status'
        node: String,
        /// Do not ask for confirmation
        #[arg(short, long)]
        yes: bool,
        #[command(flatten)]
        format: Format,
    },
}

const METHODS_HELP: &str = "\
reservation        persistent reservations, where they block no other user
                   of the disk; included unless one of the next three is
no-reservation     never reserve the disk
scsi-pr, nvme      reserve the disk even if that blocks its other users
agent[=FILE]       a fence agent powers the machine off; FILE is copied to
                   this host's fencing file
watchdog[=DEVICE]  a watchdog resets a machine that hangs for 90 seconds;
                   DEVICE is written to this host's fencing file; UNSAFE in
                   a virtual machine, and with softdog
silence            assume that a node is dead after a minute without
                   heartbeats; UNSAFE: a node that was only paused can
                   corrupt the volume";

const AGENT_FILE_HELP: &str = "\
A host uses an agent or a watchdog only if its own fencing file configures it,
so run the command on every node. Example of an agent FILE (mode 600):

  [agent]
  program = \"fence_ipmilan\"
  options = { username = \"fence\", password = \"secret\", lanplus = true }
  nodes.node1 = { ip = \"192.0.2.11\" }
  nodes.node2 = { ip = \"192.0.2.12\" }";

impl Run for Fence {
    fn run(self) -> anyhow::Result<ExitCode> {
        match self.action {
            Action::Show { spec, format } => print(&report(&ResolvedSpec::find(&spec)?)?, format),
            Action::Set { spec, methods, format } => print(&set(&spec, &methods)?, format),
            Action::Test { spec, node, yes, format } => test(&spec, node, yes, format),
        }
    }
}

/// Runs `work` on the cluster area of a volume that is not mounted on this host.
fn on_disk<T>(device: &Path, writes: bool, work: impl AsyncFnOnce(Area) -> anyhow::Result<T>) -> anyhow::Result<T> {
    let _claim = writes.then(|| Claim::take(device, Sharing::Shared)).transpose()?;
    let opened =
        if writes { block::open(device, block::OpenOptions::default())? } else { inspect::device::open(device)? };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime
        .block_on(async { work(cluster_area::find(&opened).await?).await })
        .with_context(|| device.display().to_string())
}

fn report(resolved: &ResolvedSpec) -> anyhow::Result<FenceReport> {
    let device = match resolved {
        ResolvedSpec::Mounted(daemon) => return Ok(daemon.fencing()?),
        ResolvedSpec::Device(device) => device,
    };
    on_disk(device, false, async |area| {
        let stored = area.policy().await?;
        let corrupt =
            |flaw| format!("The fencing policy is corrupt ({flaw}), so the default applies. Run lunfs fence set.");
        Ok(FenceReport {
            policy: methods::words(stored.policy),
            host_file: host_file::path_of(area.header().seal.cluster),
            problems: stored.corruption.map(corrupt).into_iter().collect(),
            warnings: stored.policy.silence.then(|| methods::SILENCE_WARNING.to_owned()).into_iter().collect(),
            ..FenceReport::default()
        })
    })
}

fn set(spec: &Path, arguments: &[String]) -> anyhow::Result<FenceReport> {
    let mut words = Vec::new();
    let mut agent_file = None;
    let mut watchdog = None;
    for argument in arguments {
        let (word, value) =
            argument.split_once('=').map_or((argument.as_str(), None), |(word, value)| (word, Some(value)));
        match (word, value) {
            ("agent", Some(file)) => agent_file = Some(Path::new(file)),
            ("watchdog", Some(device)) => watchdog = Some(device),
            (_, Some(_)) => bail!("only agent=FILE and watchdog=DEVICE take a value; see lunfs fence set --help"),
            (_, None) => {}
        }
        words.push(word);
    }
    let policy = methods::parse(&words).map_err(|message| anyhow!(message))?;
    ensure!(rustix::process::geteuid().is_root(), "only root can run this command; use sudo");
    let resolved = ResolvedSpec::find(spec)?;
    let before = report(&resolved)?;
    if policy.agent || policy.watchdog {
        configure_host(&before.host_file, policy, agent_file, watchdog)?;
    }
    let mut after = match &resolved {
        ResolvedSpec::Mounted(daemon) => {
            daemon.reply_to(control::Command::SetFencing { methods: methods::words(policy) })?
        }
        ResolvedSpec::Device(device) => {
            let hint = "cannot write the policy; if other nodes have reserved the disk, run the command on one of them";
            on_disk(device, true, async |area| area.set_policy(policy).await.context(hint))?;
            report(&resolved)?
        }
    };
    history::record(spec);
    ensure!(
        after.policy == methods::words(policy),
        "another node changed the policy at the same time; see lunfs fence show"
    );
    // The first word is the reservation mode.
    if before.policy.first() != after.policy.first() {
        after.warnings.push("Mounted nodes keep their reservation setting until they mount again.".to_owned());
    }
    let removed = before.policy.iter().skip(1).filter(|word| !after.policy.contains(word));
    let removed: Vec<String> = removed.map(|word| format!("The method {word} was removed from the policy.")).collect();
    after.warnings.extend(removed);
    Ok(after)
}

/// Checks this host's configuration of the methods in `policy`, and saves it if the arguments change it.
fn configure_host(
    path: &Path,
    policy: Policy,
    agent_file: Option<&Path>,
    watchdog: Option<&str>,
) -> anyhow::Result<()> {
    let mut file = HostFile::read(path)?;
    if let Some(from) = agent_file {
        // The message omits the argument, which could be a list of agent options with a secret.
        ensure!(from.exists(), "agent=FILE: no such file; see lunfs fence set --help");
        let source = HostFile::read(from)?;
        ensure!(source.config()?.agent.is_some(), "{}: no [agent] table; see lunfs fence set --help", from.display());
        file.set_agent(&source);
    }
    if let Some(device) = watchdog {
        device.parse::<node::linux::fence::Timer>().map_err(|expected| anyhow!("watchdog: {expected}"))?;
        file.set_watchdog(device);
    }
    let config = file.config()?;
    let missing =
        |method: &str, value: &str| anyhow!("{}: no {method} is configured; give {method}={value}", path.display());
    if policy.agent {
        config.agent.ok_or_else(|| missing("agent", "FILE"))?.check()?;
    }
    if policy.watchdog {
        config.watchdog.ok_or_else(|| missing("watchdog", "DEVICE"))?.inspect()?;
    }
    if agent_file.is_some() || watchdog.is_some() {
        file.save()?;
    }
    Ok(())
}

fn print(report: &FenceReport, format: Format) -> anyhow::Result<ExitCode> {
    let mut out = Printer::new(format);
    out.field("policy", report.policy.clone())?;
    out.field("host_file", escape(report.host_file.as_os_str().as_encoded_bytes()))?;
    if !report.methods.is_empty() || out.is_json() {
        out.table("methods", &[("method", 16), ("available", 9), ("reason", 8)])?;
        method_rows(&mut out, &report.methods)?;
        out.table("nodes", &[("name", 16), ("id", 6), ("local", 5), ("fenced_by", 8)])?;
        for node in &report.nodes {
            let none = if out.is_json() { Vec::new() } else { vec!["none".to_owned()] };
            let methods = if node.methods.is_empty() { &none } else { &node.methods };
            out.row(&[&escape(node.name.as_bytes()), &node.id, &node.is_local, methods])?;
        }
        out.end()?;
    }
    out.lines_if_any("problems", report.problems.iter().map(|line| escape(line.as_bytes())))?;
    out.lines_if_any("warnings", report.warnings.iter().map(|line| escape(line.as_bytes())))?;
    out.finish()
}

/// Prints a row for each method, with whether it works and why not, and ends the table.
pub(super) fn method_rows(out: &mut Printer<impl Write>, methods: &[Fencing]) -> io::Result<()> {
    for Fencing { method, problem } in methods {
        let reason = problem.as_deref().map(|text| text.strip_prefix(&format!("{method}: ")).unwrap_or(text));
        out.row(&[method, &problem.is_none(), &escape(reason.unwrap_or_default().as_bytes())])?;
    }
    out.end()
}

fn test(spec: &Path, node: String, yes: bool, format: Format) -> anyhow::Result<ExitCode> {
    let daemon = Daemon::of(spec)?;
    let name = escape(node.as_bytes());
    let risk = format!(
        "Node {name} will be fenced: its machine may be powered off or reset, and its unsynced changes are lost"
    );
    if !yes {
        ensure!(io::stdin().is_terminal() && io::stderr().is_terminal(), "{risk}. To proceed, add --yes");
        eprint!("{risk}. Proceed? (y, N) ");
        io::stderr().flush()?;
        let mut answer = String::new();
        io::stdin().read_line(&mut answer)?;
        if !["y", "yes"].contains(&answer.trim().to_ascii_lowercase().as_str()) {
            bail!("cancelled; no node was fenced");
        }
    }
    if io::stderr().is_terminal() {
        eprintln!(
            "Waiting until {name} is fenced, which can take minutes. Interrupting this command does not stop the test."
        );
    }
    // Before the test, which fences the node even if this command is interrupted.
    history::record(spec);
    let result: control::fence::FenceTest = daemon.reply_to(control::Command::TestFencing { node })?;
    let mut out = Printer::new(format);
    out.field("node", escape(result.node.as_bytes()))?;
    out.field("method", result.method)?;
    out.field("evicted_ms", result.evicted_ms)?;
    out.field("fenced_ms", result.fenced_ms)?;
    out.field("recovered_ms", result.recovered_ms)?;
    out.lines_if_any("failures", result.failures.iter().map(|line| escape(line.as_bytes())))?;
    out.finish()
}
