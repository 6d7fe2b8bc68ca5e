//! Parses the mount options `fence=` and `watchdog=`.

use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use crate::fence::agent::AgentFence;

/// Default limit for one action of a fence agent. Cloud agents wait up to 150 s for a machine to stop.
pub(super) const AGENT_TIMEOUT: Duration = Duration::from_secs(300);
/// The agent option that maps node names to plugs, in Pacemaker's syntax: `web:3;db:4`.
const PLUGS: &str = "pcmk_host_map";
/// The agent options that lunfs sets for each call.
const RESERVED_OPTIONS: [&str; 2] = ["action", "plug"];

/// The options for fencing failed nodes, including this one. The default is that of a mount without options.
#[derive(Debug, Clone, Default)]
pub struct FencingOptions {
    /// `fence=`
    pub method: Method,
    /// `watchdog=`
    pub watchdog: Option<Timer>,
    /// The block device from which the volume was opened. Without it there are no reservations.
    pub device: Option<PathBuf>,
}

/// A fencing method against nodes on other hosts, in addition to those of the volume's policy.
#[derive(Debug, Clone, Default)]
pub enum Method {
    /// Persistent reservations, if the disk supports them and holds only this volume.
    #[default]
    Auto,
    /// The method `silence`: a node counts as fenced after a long time without heartbeats. It is unsafe, because a node
    /// that was only paused can write later.
    Lease,
    /// SCSI-3 persistent reservations, even if the volume is only a part of the disk. Other users of the disk are
    /// locked out.
    ScsiPr,
    /// The same for NVMe.
    Nvme,
    /// A fence agent powers off the node's machine.
    Agent(AgentFence),
}

impl FromStr for Method {
    /// A description of the expected syntax.
    type Err = &'static str;

    /// Parses `auto`, `lease`, `scsi-pr`, `nvme` or `agent:PROGRAM,name=value…`, optionally in the double quotes that
    /// protect commas in mount options.
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let text = text.strip_prefix('"').and_then(|text| text.strip_suffix('"')).unwrap_or(text);
        Ok(match text {
            "auto" => Self::Auto,
            "lease" => Self::Lease,
            "scsi-pr" => Self::ScsiPr,
            "nvme" => Self::Nvme,
            _ => {
                let agent =
                    text.strip_prefix("agent:").ok_or("expected auto, lease, scsi-pr, nvme or agent:PROGRAM")?;
                Self::Agent(parse_agent(agent)?)
            }
        })
    }
}

fn parse_agent(text: &str) -> Result<AgentFence, &'static str> {
    let (program, options) = text.split_once(',').unwrap_or((text, ""));
    if program.is_empty() {
        return Err("expected a program name, for example agent:fence_virsh");
    }
    // Messages and logs name the program, so it must not swallow a password.
    if program.contains('=') && !std::path::Path::new(program).is_file() {
        return Err("expected a comma between the agent's program and its options");
    }
    let mut agent =
        AgentFence { program: program.into(), options: Vec::new(), plugs: Vec::new(), timeout: AGENT_TIMEOUT };
    for option in options.split(',').filter(|option| !option.is_empty()) {
        let (name, value) = option.split_once('=').ok_or("expected name=value for each agent option")?;
        if name == PLUGS {
            for pair in value.split(';').filter(|pair| !pair.is_empty()) {
                let (node, plug) = pair.split_once(':').ok_or("expected NODE:PLUG;NODE:PLUG... for pcmk_host_map")?;
                agent.plugs.push((node.to_owned(), plug.to_owned()));
            }
        } else if RESERVED_OPTIONS.contains(&name) {
            return Err("action and plug cannot be set: lunfs passes them to the agent for each node");
        } else {
            agent.options.push((name.to_owned(), value.to_owned()));
        }
    }
    Ok(agent)
}

/// A hardware watchdog. It resets this machine if the lease is not renewed, and peers may rely on that.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Timer {
    /// Its device.
    pub path: PathBuf,
    /// The operator accepts that softdog or the watchdog of a guest may stop with the machine; no warning is given.
    pub is_trusted: bool,
}

impl FromStr for Timer {
    /// A description of the expected syntax.
    type Err = &'static str;

    /// Parses `/dev/watchdog0` or `trusted:/dev/watchdog0`.
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let trusted = text.strip_prefix("trusted:");
        let path = PathBuf::from(trusted.unwrap_or(text));
        let is_trusted = trusted.is_some();
        if path.is_absolute() {
            Ok(Self { path, is_trusted })
        } else {
            Err("expected a device, for example /dev/watchdog0")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn valid_methods_parse_and_invalid_ones_fail() {
        let parse = Method::from_str;
        assert!(matches!(parse("auto"), Ok(Method::Auto)));
        assert!(matches!(parse("lease"), Ok(Method::Lease)));
        assert!(matches!(parse("scsi-pr"), Ok(Method::ScsiPr)));
        assert!(matches!(parse("nvme"), Ok(Method::Nvme)));
        let quoted = r#""agent:fence_ipmilan,ip=10.0.0.9,lanplus=1,pcmk_host_map=web:3;db:4""#;
        let Ok(Method::Agent(agent)) = parse(quoted) else { panic!("an agent") };
        let pair = |name: &str, value: &str| (name.to_owned(), value.to_owned());
        assert_eq!(agent.program, "fence_ipmilan");
        assert_eq!(agent.options, [pair("ip", "10.0.0.9"), pair("lanplus", "1")]);
        assert_eq!(agent.plugs, [pair("web", "3"), pair("db", "4")]);
        assert!(matches!(parse("agent:fence_virt"), Ok(Method::Agent(agent)) if agent.options.is_empty()));
        for wrong in ["", "none", "agent", "agent:", "agent:a,b", "agent:a,action=on", "agent:a,pcmk_host_map=web"] {
            assert!(parse(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn a_watchdog_is_a_device_that_may_be_trusted() {
        let timer = |path: &str, is_trusted| Ok(Timer { path: path.into(), is_trusted });
        assert_eq!(Timer::from_str("/dev/watchdog"), timer("/dev/watchdog", false));
        assert_eq!(Timer::from_str("trusted:/dev/watchdog1"), timer("/dev/watchdog1", true));
        assert!(Timer::from_str("on").is_err());
    }
}
