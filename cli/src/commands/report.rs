//! `lunfs report`: collects what a bug report needs from this host.

use std::ffi::OsStr;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::process::{Command as Process, ExitCode, Stdio};
use std::sync::mpsc;
use std::time::Duration;

use anyhow::ensure;
use clap::Args;
use daemon::system::options::without_secrets;
use mounts::client::{Daemon, ResolvedSpec};
use mounts::fstab;
use serde_json::Value;

use super::Run;
use crate::concurrently::concurrently;
use crate::host_volumes;
use crate::output::escape;

/// How long one source may take. A report is needed most when something hangs.
const SOURCE_MAX: Duration = Duration::from_secs(20);
const SOURCE_BYTES_MAX: u64 = 16 << 20;
const LOG_LINES: &str = "5000";
const KERNEL_LINES: usize = 300;
/// The commands that describe a volume, and whether they need its daemon.
const QUERIES: [(&[&str], bool); 7] = [
    (&["status", "--redact"], false),
    (&["doctor"], false),
    (&["fence", "show"], false),
    (&["df"], true),
    (&["locks"], true),
    (&["locks", "--top"], true),
    (&["events"], false),
];

/// Collect the facts for a bug report
///
/// Prints the versions, the mounts and their options, and the status, checks, fencing, locks, counters and events of
/// each volume, followed by the logs of lunfs and of the kernel. Run it as root on each node. It changes nothing, and
/// finishes even if a daemon or a disk hangs.
///
/// The report has no file contents, keys, tokens or options of fence agents, and neither the commands of services nor
/// their variables or output. It can have names of files, processes, users and nodes, and addresses, so read it before
/// you publish it.
#[derive(Debug, Args)]
pub(crate) struct Report {
    /// Mount point or device [default: each volume that is mounted on this host or listed in fstab]
    spec: Option<PathBuf>,
}

/// A title, and the function that collects the text below it.
type Section = (String, Box<dyn Fn() -> String + Send>);

fn section(title: &str, collect: impl Fn() -> String + Send + 'static) -> Section {
    (title.to_owned(), Box::new(collect))
}

impl Run for Report {
    fn run(self) -> anyhow::Result<ExitCode> {
        ensure!(rustix::process::geteuid().is_root(), "only root can run this command; use sudo");
        let specs: Vec<PathBuf> = match self.spec {
            Some(spec) => ResolvedSpec::find(&spec).map(|_| vec![spec])?,
            None => host_volumes::all().into_iter().collect(),
        };
        let mut sections = vec![
            section("lunfs version", || output_of("/proc/self/exe", ["version"])),
            section("host", host),
            section("mounts and fstab", mounts_and_fstab),
        ];
        sections.extend(specs.iter().flat_map(|spec| volume(spec)));
        sections.extend([section("log of lunfs", own_log), section("log of the kernel", kernel_log)]);
        crate::secrets::restrict_stdout()?;
        let mut stdout = io::stdout().lock();
        for (title, text) in concurrently(sections, |(title, collect)| (title, collect())) {
            writeln!(
                stdout,
                "===== {title}\n{}\n",
                text.trim_end().replace(|it: char| it.is_control() && it != '\n', " ")
            )?;
        }
        Ok(ExitCode::SUCCESS)
    }
}

fn volume(spec: &Path) -> Vec<Section> {
    let name = escape(spec.as_os_str().as_encoded_bytes());
    let is_served = Daemon::of(spec).is_ok();
    let query = |(words, _): &(&'static [&'static str], bool)| {
        let (words, spec) = (*words, spec.to_owned());
        let collect = move || output_of("/proc/self/exe", words.iter().map(OsStr::new).chain([spec.as_os_str()]));
        section(&format!("lunfs {} {name}", words.join(" ")), collect)
    };
    let mut sections: Vec<_> =
        QUERIES.iter().filter(|(_, needs_daemon)| is_served || !needs_daemon).map(query).collect();
    let spec = spec.to_owned();
    let details = move || daemon_details(&spec).unwrap_or_else(|error| format!("{error:#}"));
    sections.extend(is_served.then(|| section(&format!("options, nodes and counters of {name}"), details)));
    sections
}

fn daemon_details(spec: &Path) -> anyhow::Result<String> {
    let daemon = Daemon::of(spec)?.with_time_limit(SOURCE_MAX);
    let activity = serde_json::to_string(&daemon.activity()?)?;
    let nodes = serde_json::to_string(&daemon.nodes()?)?;
    let shown = |(name, option): (String, String)| if name == "fence" { without_secrets(&option) } else { option };
    let settings = daemon.volume()?.settings.into_iter().map(shown);
    Ok(format!("{}\n{nodes}\n{activity}", settings.collect::<Vec<_>>().join(",")))
}

fn host() -> String {
    let read = |path: &str| std::fs::read_to_string(path).unwrap_or_default();
    let [system, memory] = [read("/etc/os-release"), read("/proc/meminfo")];
    let facts = system.lines().filter(|line| line.starts_with("PRETTY_NAME=")).chain(memory.lines().take(3));
    let rest = format!("uptime {}load {}", read("/proc/uptime"), read("/proc/loadavg"));
    format!("{}{}\n{rest}", output_of("uname", ["-a"]), facts.collect::<Vec<_>>().join("\n"))
}

fn mounts_and_fstab() -> String {
    let mounted = mounts::mountinfo::read().unwrap_or_default().into_iter().filter(|mount| mount.is_ours());
    let mounted = mounted.map(|it| format!("mounted: {} {} {}\n", it.source.display(), it.point.display(), it.options));
    let listed = fstab::lines().unwrap_or_default().into_iter();
    let listed = listed.map(|it| format!("fstab: {} {} {}\n", it.source, it.target, without_secrets(&it.options)));
    mounted.chain(listed).chain(fstab::check_line_ends().err()).collect()
}

/// Cuts a log message at the fields that may quote a service, its check or the event program.
fn without_output(message: &str) -> &str {
    let is_about_check = message.contains("health check failed");
    let fields = [" detail=", " output="].into_iter().chain(is_about_check.then_some(" error="));
    fields.filter_map(|field| message.find(field)).min().and_then(|at| message.get(..at)).unwrap_or(message)
}

fn own_log() -> String {
    let fields = "--output-fields=MESSAGE,TARGET,_PID";
    let entries =
        output_of("journalctl", ["-t", "lunfs", "-n", LOG_LINES, "--no-pager", "--all", "-o", "json", fields]);
    entries.lines().filter_map(log_line).collect()
}

/// One entry of the journal, unless it is a line that a service has printed.
fn log_line(json: &str) -> Option<String> {
    let Ok(entry) = serde_json::from_str::<Value>(json) else {
        // A message of journalctl, or an entry that is cut off.
        return (!json.starts_with('{')).then(|| format!("{json}\n"));
    };
    let field = |name: &str| entry.get(name).and_then(Value::as_str);
    field("TARGET").filter(|target| !target.starts_with("service::supervisor::output"))?;
    let time = jiff::Timestamp::from_microsecond(field("__REALTIME_TIMESTAMP")?.parse().ok()?).ok()?;
    Some(format!("{time:.3} [{}] {}\n", field("_PID").unwrap_or("-"), without_output(field("MESSAGE")?)))
}

/// Warnings and errors. Without journald, they include those of lunfs.
fn kernel_log() -> String {
    let text = output_of("dmesg", ["--level=emerg,alert,crit,err,warn", "--time-format=iso"]);
    let older = text.lines().count().saturating_sub(KERNEL_LINES);
    text.lines().skip(older).map(|line| format!("{}\n", without_output(line))).collect()
}

/// The output and the errors of a program, or why there are none.
fn output_of(program: &str, arguments: impl IntoIterator<Item = impl AsRef<OsStr>>) -> String {
    let run = || {
        let (reader, writer) = io::pipe()?;
        let mut child = Process::new(program)
            .args(arguments)
            .stdin(Stdio::null())
            .stdout(writer.try_clone()?)
            .stderr(writer)
            .spawn()?;
        let (sender, receiver) = mpsc::channel();
        std::thread::Builder::new().spawn(move || {
            let mut bytes = Vec::new();
            reader.take(SOURCE_BYTES_MAX).read_to_end(&mut bytes).ok();
            sender.send(bytes)
        })?;
        let output = receiver.recv_timeout(SOURCE_MAX);
        // It is not waited for, because a process that waits for a disk may not die.
        child.kill().ok();
        output.map_err(|_| io::Error::other(format!("no result within {} s", SOURCE_MAX.as_secs())))
    };
    run().map_or_else(|error| format!("not collected: {error}\n"), |bytes| String::from_utf8_lossy(&bytes).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_log_loses_everything_that_a_service_has_printed() {
        let entry = |target: &str, message: &str| {
            let entry = serde_json::json!({"__REALTIME_TIMESTAMP": "0", "TARGET": target, "MESSAGE": message});
            log_line(&entry.to_string())
        };
        assert_eq!(entry("service::supervisor::output", "secret service=\"db\""), None);
        for (message, kept) in [
            ("service failed service=\"db\" detail=last output: secret", "service failed service=\"db\""),
            ("health check failed repeatedly error=\"secret\"", "health check failed repeatedly"),
            ("cannot read error=EIO", "cannot read error=EIO"),
        ] {
            assert_eq!(entry("service::runner", message), Some(format!("1970-01-01T00:00:00.000Z [-] {kept}\n")));
        }
        assert_eq!(log_line("{\"MESSAGE\":\"secret"), None);
    }
}
