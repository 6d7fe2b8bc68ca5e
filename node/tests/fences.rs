//! Tests fencing by agent and on the same host, with real programs and processes.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // a test

use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use cluster::area::descriptor::{HostProcess, NodeDescriptor};
use cluster::id::{Generation, NodeId, Nonce, SlotNo};
use node::fence::agent::{AgentFence, AgentSet};
use node::fence::same_host::{SameHostFence, host_of};
use node::fence::{FenceError, Target};

fn target(nonce: u64, name: &str, host: HostProcess) -> Target {
    Target {
        node: NodeId { slot: SlotNo(1), generation: Generation(1), nonce: Nonce(nonce) },
        descriptor: NodeDescriptor { name: name.to_owned(), host, ..NodeDescriptor::default() },
    }
}

/// Installs `script` as a fence agent. `DIR` in it stands for its directory, where it keeps the state of its machines.
fn agent(script: &str) -> (tempfile::TempDir, AgentFence) {
    let dir = tempfile::tempdir().unwrap();
    let program = dir.path().join("fence_test");
    // A shell writes the file. If this process did, a child that another test starts at that moment would inherit it
    // open for writing, and running it would fail with ETXTBSY.
    let written = Command::new("/bin/sh")
        .args(["-c", r#"printf %s "$1" > "$0" && chmod 755 "$0""#])
        .args([program.as_os_str(), script.replace("DIR", dir.path().to_str().unwrap()).as_ref()])
        .status();
    assert!(written.unwrap().success());
    let agent = AgentFence {
        program: program.into(),
        options: vec![("ip".to_owned(), "10.0.0.9".to_owned())],
        plugs: vec![("web".to_owned(), "outlet-3".to_owned())],
        timeout: Duration::from_secs(60),
    };
    (dir, agent)
}

fn power_off(agent: &AgentFence, node: &str) -> Result<(), FenceError> {
    agent.switch_off(node)?;
    agent.verify_off(node)
}

const WORKING_AGENT: &str = r#"#!/bin/sh
while IFS='=' read -r name value; do
  case $name in action) action=$value ;; plug) plug=$value ;; ip) ip=$value ;; esac
done
[ "$ip" = 10.0.0.9 ] || exit 1
case $action in
  monitor) exit 0 ;;
  off) touch "DIR/$plug.off" ;;
  on) touch "DIR/$plug.on" ;;
  status) [ -e "DIR/$plug.off" ] && exit 2; exit 0 ;;
  *) exit 1 ;;
esac
"#;

#[test]
fn agent_powers_a_machine_off_and_its_status_is_verified() {
    let (dir, agent) = agent(WORKING_AGENT);
    agent.probe().unwrap();
    power_off(&agent, "web").unwrap();
    let exists = |name: &str| dir.path().join(name).exists();
    assert!(exists("outlet-3.off") && !exists("outlet-3.on"));
    agent.switch_on("web").unwrap();
    assert!(exists("outlet-3.on"));
    power_off(&agent, "other").unwrap();
    assert!(dir.path().join("other.off").exists(), "a node that is not listed goes by its name");
    assert!(matches!(power_off(&agent, "a\naction=on"), Err(FenceError::Unusable { .. })));
}

#[test]
fn agent_without_a_verified_power_off_confirms_nothing() {
    let (_dir, always_succeeding) = agent("#!/bin/sh\ncat >/dev/null\nexit 0\n");
    assert!(matches!(power_off(&always_succeeding, "web"), Err(FenceError::NotConfirmed { .. })));
    let (_dir, failing) = agent("#!/bin/sh\nexit 1\n");
    assert!(failing.probe().is_err() && power_off(&failing, "web").is_err());
    let (_dir, mut hanging) = agent("#!/bin/sh\nexec sleep 1000\n");
    hanging.timeout = Duration::from_millis(50);
    assert!(matches!(power_off(&hanging, "web"), Err(FenceError::NotConfirmed { .. })));
    let (_dir, mut missing) = agent("");
    missing.program = "/nonexistent/fence_agent".into();
    assert!(matches!(missing.probe(), Err(FenceError::Io { .. })));
}

/// An agent with these parameters and actions, which records each power-off in `DIR/off`.
fn described_agent(parameters: &str, actions: &str, nodes: &[(&str, &str)]) -> (tempfile::TempDir, AgentSet) {
    let parameters: String = parameters.split(' ').map(|name| format!("<parameter name='{name}'/>")).collect();
    let script = format!(
        r#"#!/bin/sh
while IFS='=' read -r name value; do export "$name=$value"; done
case $action in
  metadata) echo "<resource-agent>{parameters}{actions}</resource-agent>" ;;
  off) echo "$ip $plug" >> DIR/off ;;
  status) exit 2 ;;
esac
"#
    );
    let (dir, common) = agent(&script);
    let option = |text: &str| text.split_once('=').map(|(name, value)| (name.to_owned(), value.to_owned()));
    let nodes = nodes.iter().map(|(node, text)| ((*node).to_owned(), text.split(' ').filter_map(option).collect()));
    (dir, AgentSet { common: AgentFence { plugs: Vec::new(), ..common }, nodes: nodes.collect(), is_strict: true })
}

const POWER: &str = "<action name='on' automatic='0'/><action name='off'/><action name='status'/>";
const CONTROLLER: &str = "ip username plug port_as_ip";

#[test]
fn each_node_is_fenced_with_its_own_options_and_an_unlisted_one_is_not() {
    let (dir, set) = described_agent(CONTROLLER, POWER, &[("a", "ip=bmc-a"), ("b", "ip=bmc-b")]);
    let agents = set.check().unwrap();
    agents.probe(Duration::MAX).unwrap();
    power_off(&agents.for_node("b").unwrap(), "b").unwrap();
    assert!(agents.for_node("c").is_err());
    assert_eq!(std::fs::read_to_string(dir.path().join("off")).unwrap(), "bmc-b b\n");
}

#[test]
fn an_agent_that_could_fence_the_wrong_machine_is_refused() {
    let fabric = POWER.replace("'0'", "'1'");
    for (parameters, actions, nodes, reason) in [
        (CONTROLLER, POWER, &[][..], "ignores plug"),
        (CONTROLLER, POWER, &[("a", "plug=1"), ("b", "plug=2")], "ignores plug"),
        (CONTROLLER, POWER, &[("a", "username=a"), ("b", "username=b")], "select the same machine"),
        ("ip plug", POWER, &[("a", "plug=1"), ("b", "port=1")], "select the same machine"),
        ("ip plug", POWER, &[("a", "plugg=1")], "no option plugg"),
        ("ip plug action", POWER, &[("a", "action=on")], "action cannot be set"),
        ("ip plug", &fabric, &[], "fabric agents"),
        ("ip plug", "<action name='off'/>", &[], "lacks the action 'status'"),
        ("ip plug", "<", &[], "no valid metadata"),
    ] {
        let error = described_agent(parameters, actions, nodes).1.check().unwrap_err().to_string();
        assert!(error.contains(reason), "{error}");
    }
    let (_dir, mut set) = described_agent("ip plug", POWER, &[]);
    set.check().unwrap();
    set.common.options.push(("port".to_owned(), "623".to_owned()));
    assert!(set.check().unwrap_err().to_string().contains("same machine for every node"));
    set.common.program = "fence_not_installed".into();
    assert!(set.check().unwrap_err().to_string().contains("/usr/sbin"));
}

#[test]
fn an_agent_that_reports_a_running_machine_as_off_is_refused() {
    for (name, options, is_refused) in [
        ("fence_aws_vpc_net", "plug=1", true),
        ("fence_crosslink", "plug=1", true),
        ("fence_evacuate", "plug=1", true),
        ("fence_azure_arm", "network-fencing=on", true),
        ("fence_azure_arm", "network_fencing=false", false),
        ("fence_azure_arm", "plug=1", false),
        ("fence_aws", "plug=1", false),
    ] {
        let (dir, mut set) = described_agent("ip plug network_fencing", POWER, &[("a", options)]);
        let (file, link) = (dir.path().join(name), dir.path().join("link"));
        std::fs::rename(&set.common.program, &file).unwrap();
        std::os::unix::fs::symlink(&file, &link).unwrap();
        for program in [file, link] {
            set.common.program = program.into();
            let error = set.check().err().map(|error| error.to_string());
            assert_eq!(error.is_some(), is_refused, "{name} {options}: {error:?}");
            assert!(error.is_none_or(|error| error.contains(name) && error.contains("can still write")));
        }
    }
}

#[test]
fn the_error_of_an_agent_has_its_bounded_output_without_secrets() {
    let (_dir, mut noisy) = agent("#!/bin/sh\ncat >&2\nyes | head -c 2000000\necho login refused >&2\nexit 1\n");
    noisy.options.push(("password".to_owned(), "hunter2".to_owned()));
    let error = noisy.probe().unwrap_err().to_string();
    assert!(error.ends_with("password=*** login refused") && !error.contains("hunter2"), "{error}");
    let (_dir, mut endless) = agent("#!/bin/sh\nyes >&2\n");
    endless.timeout = Duration::from_millis(200);
    let error = endless.probe().unwrap_err().to_string();
    assert!(error.contains("timed out") && error.len() < 1000, "{error}");
}

/// Starts a process, and waits until it has reported that it runs.
fn victim() -> (Child, HostProcess) {
    let mut child = Command::new("/bin/sh")
        .args(["-c", "echo here; read forever"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    BufReader::new(child.stdout.as_mut().unwrap()).read_line(&mut String::new()).unwrap();
    let mut host = host_of(child.id()).unwrap();
    set_machine_id(&mut host);
    (child, host)
}

/// Sets a machine ID, because not every container has one.
fn set_machine_id(host: &mut HostProcess) {
    host.machine = [1; 16];
}

fn same_host() -> SameHostFence {
    let mut own = host_of(std::process::id()).unwrap();
    set_machine_id(&mut own);
    let executable = std::fs::canonicalize("/bin/sh").unwrap();
    SameHostFence { own, executable, timeout: Duration::from_secs(60) }
}

#[test]
fn a_process_of_this_host_is_killed_and_waited_for() {
    let (mut child, host) = victim();
    let method = same_host();
    method.probe().unwrap();
    assert!(!method.has_exited(&host).unwrap());
    method.fence(&target(1, "child", host)).unwrap();
    assert!(method.has_exited(&host).unwrap());
    assert!(!child.wait().unwrap().success());
    method.fence(&target(1, "child", host)).unwrap();
}

#[test]
fn a_stopped_process_is_killed_as_well() {
    let (mut child, host) = victim();
    let pid = rustix::process::Pid::from_raw(i32::try_from(child.id()).unwrap()).unwrap();
    rustix::process::kill_process(pid, rustix::process::Signal::STOP).unwrap();
    same_host().fence(&target(1, "child", host)).unwrap();
    child.wait().unwrap();
}

#[test]
fn process_with_a_replaced_executable_is_killed() {
    let folder = tempfile::tempdir().unwrap();
    let program = std::fs::canonicalize(folder.path()).unwrap().join("program");
    std::fs::copy("/bin/sleep", &program).unwrap();
    let mut child = Command::new(&program).arg("1000").spawn().unwrap();
    let link = format!("/proc/{}/exe", child.id());
    while std::fs::read_link(&link).ok().as_deref() != Some(&program) {
        std::thread::yield_now();
    }
    std::fs::remove_file(&program).unwrap();
    let mut host = host_of(child.id()).unwrap();
    set_machine_id(&mut host);
    let method = SameHostFence { executable: program, ..same_host() };
    method.fence(&target(1, "child", host)).unwrap();
    assert!(!child.wait().unwrap().success());
}

/// Runs itself again in other namespaces, and prints there how it would identify them.
#[test]
fn a_process_with_other_pid_or_time_namespace_is_distinguished() {
    const ELSEWHERE: &str = "LUNFS_ELSEWHERE";
    if std::env::var_os(ELSEWHERE).is_some() {
        println!("\nnamespaces {}", host_of(std::process::id()).unwrap().namespaces);
        return;
    }
    let own = same_host().own.namespaces;
    assert_ne!(own, 0);
    for (namespace, expected) in [("--pid", Some(0)), ("--time", None)] {
        let output = Command::new("unshare")
            .args([namespace, "--fork"])
            .arg(std::env::current_exe().unwrap())
            .args(["a_process_with_other", "--nocapture"])
            .env(ELSEWHERE, "yes")
            .output()
            .unwrap();
        let text = String::from_utf8(output.stdout).unwrap();
        let there: u64 = text.lines().find_map(|line| line.strip_prefix("namespaces ")?.parse().ok()).expect(&text);
        assert!(there != own && expected.is_none_or(|expected| there == expected), "{namespace}: {there}");
    }
}

#[test]
fn unrelated_processes_are_not_killed() {
    let (mut child, host) = victim();
    let method = same_host();
    let refused = |method: &SameHostFence, host: HostProcess| {
        assert!(matches!(method.fence(&target(1, "child", host)), Err(FenceError::Unusable { .. })));
    };
    refused(&method, HostProcess { boot: [9; 16], ..host });
    refused(&method, HostProcess { namespaces: 1, ..host });
    refused(&method, method.own);
    refused(&SameHostFence { executable: "/bin/other".into(), ..method.clone() }, host);
    // The PID has been reused: the target has exited, and the new process must not be killed.
    method.fence(&target(1, "child", HostProcess { start_time: host.start_time + 1, ..host })).unwrap();
    assert!(child.try_wait().unwrap().is_none());
    child.kill().unwrap();
    child.wait().unwrap();
}
