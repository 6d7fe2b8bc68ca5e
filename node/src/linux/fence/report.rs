//! Reports which nodes can be fenced, and the remedy for nodes that cannot.

use std::path::Path;

use cluster::area::descriptor::{Fences, NodeDescriptor};
use cluster::engine::status::{MembershipRole, PeerStatus};
use cluster::id::Span;
use control::Fencing;
use control::fence::{Coverage, FenceReport};

use super::setup::Choice;
use super::{AGENT, RESERVATION, WATCHDOG, host_file, methods};
use crate::linux::fence::FencingMember;
use crate::linux::layers::sysfs_entry;
use crate::runtime::platform::Fencer;

const REBOOT: &str = "reboot";

/// Whether other machines may be attached to the device. Image files, loop devices and RAM disks are local.
fn may_be_shared(device: &Path) -> bool {
    let Some(entry) = sysfs_entry(device) else { return false };
    let sysfs = entry.canonicalize().unwrap_or_default();
    let name = sysfs.file_name().unwrap_or_default().to_string_lossy();
    !["loop", "ram", "zram"].iter().any(|local| name.starts_with(local))
}

/// Says what the method `reboot` covers, if a member or a victim has no other method.
fn reboot_warning(members: &[PeerStatus], covered: &[Coverage]) -> Option<String> {
    let depends_on_it = |member: &&PeerStatus| match covered.iter().find(|it| it.id == member.node.to_string()) {
        Some(coverage) => coverage.methods == [REBOOT],
        None => {
            member.descriptor.fences.has(Fences::REBOOT) && member.part == MembershipRole::Evicted { is_blocked: true }
        }
    };
    let names: Vec<&str> = members.iter().filter(depends_on_it).map(|member| member.descriptor.name.as_str()).collect();
    (!names.is_empty()).then(|| {
        format!(
            "For {}, {}. The watchdog forces one if the guest hangs. It does not cover a guest that is paused, powered \
             off or without its disk; that needs the hypervisor's restart, a fence agent or lunfs evict.",
            names.join(", "),
            methods::WAITS_FOR_REBOOT
        )
    })
}

impl FencingMember {
    /// The methods by which `fencer` can fence `victim` from another machine. One of the two is this node.
    fn methods_between(&self, fencer: &NodeDescriptor, victim: &NodeDescriptor) -> Vec<&'static str> {
        let host_fencer = &self.fencer;
        let findings = host_fencer.probed_findings();
        let reserves = findings.iter().any(|finding| finding.method == RESERVATION && finding.answer.is_ok());
        let both = |fence| fencer.fences.has(fence) && victim.fences.has(fence);
        // The configuration of a peer's agent is unknown, so that of this node stands in for it.
        let is_covered = host_fencer.agent().is_some_and(|agent| agent.covers(&victim.name));
        let is_distinct = fencer.name != victim.name || fencer.host == victim.host;
        let methods = [
            (RESERVATION, reserves && both(Fences::RESERVATION)),
            (AGENT, is_covered && is_distinct && both(Fences::AGENT)),
            (WATCHDOG, victim.watchdog > Span(0)),
            ("silence", host_fencer.trusts_silence()),
        ];
        methods.into_iter().filter(|(_, applies)| *applies).map(|(name, _)| name).collect()
    }

    /// The methods by which this node can fence a peer.
    pub(super) fn methods_against(&self, own: &NodeDescriptor, peer: &NodeDescriptor) -> Vec<&'static str> {
        let mut methods = self.methods_between(own, peer);
        if own.host.same_boot(&peer.host) {
            methods.retain(|method| ![RESERVATION, AGENT].contains(method));
            if own.host.namespaces != 0 && own.host.namespaces == peer.host.namespaces {
                methods.insert(0, "same host");
            }
        }
        methods
    }

    /// The methods by which other machines can fence this node. Without `remote` peers, this node stands in for future
    /// ones.
    fn methods_against_self(&self, own: &NodeDescriptor, remote: &[&NodeDescriptor]) -> Vec<&'static str> {
        let mut methods = Vec::new();
        for fencer in if remote.is_empty() { std::slice::from_ref(&own) } else { remote } {
            let new: Vec<_> =
                self.methods_between(fencer, own).into_iter().filter(|it| !methods.contains(it)).collect();
            methods.extend(new);
        }
        methods
    }

    /// The fencing state of this node. `volume` is the volume's name in suggested commands.
    pub(crate) fn fence_report(&self, volume: &str) -> FenceReport {
        let host_fencer = &self.fencer;
        let findings = host_fencer.probed_findings();
        let setup = host_fencer.setup.lock().clone();
        let (nodes, mut problems) = self.coverage(volume);
        let configured = findings.iter().filter(|finding| [AGENT, WATCHDOG].contains(&finding.method));
        let broken = configured.filter_map(|finding| finding.answer.as_ref().err());
        problems.extend(broken.map(|reason| format!("A fencing method does not work on this node: {reason}")));
        let policy = methods::words(setup.stored.policy);
        problems.extend(host_fencer.failed_attempts.all().into_iter().map(|(method, failure)| {
            format!(
                "The {method} {failure}. It counts as unavailable until it succeeds, or you fix it and run on this \
                 node: lunfs fence set {volume} {}",
                policy.join(" ")
            )
        }));
        problems.extend(setup.stored.corruption.map(|flaw| {
            format!(
                "The fencing policy is corrupt ({flaw}), so the default applies. Run: lunfs fence set {volume} METHOD..."
            )
        }));
        problems.extend(host_fencer.reserver.lost_flushes());
        if host_fencer.drill.is_hanging() {
            problems.push("This node simulates a hang for lunfs fence test. It resumes when the test ends.".to_owned());
        }
        let mut warnings = match &setup.watchdog_choice {
            Choice::Chosen(choice) => choice.warnings(self.bounds()),
            _ => Vec::new(),
        };
        let (members, own) = self.statuses();
        let peers = members.iter().filter(|member| member.node.nonce != own);
        warnings.extend(peers.filter_map(|peer| methods::watchdog_warning(&peer.descriptor)));
        warnings.extend(members.iter().filter_map(|member| methods::agent_warning(&member.descriptor)));
        warnings.extend(reboot_warning(&members, &nodes));
        if super::reboot::has_failed_test() {
            warnings.push("The watchdog did not reset this machine in a test, so it does not count.".to_owned());
        }
        warnings.extend(host_fencer.trusts_silence().then(|| methods::SILENCE_WARNING.to_owned()));
        if setup.agent.is_some_and(|agent| !agent.has_metadata()) {
            warnings.push(
                "The fence agent has no metadata. Verify that it powers off the machine that plug names.".to_owned(),
            );
        }
        FenceReport {
            policy,
            host_file: host_file::path_of(self.fencer.area.header().seal.cluster),
            methods: host_fencer
                .findings()
                .into_iter()
                .map(|it| Fencing { method: it.method.to_owned(), problem: it.answer.err() })
                .collect(),
            nodes,
            problems,
            warnings,
            dead_after_ms: Some(self.inspect(|node| node.membership().dead_after()).as_ms()),
        }
    }

    /// The methods against each member, and a problem if a failure would need an operator.
    fn coverage(&self, volume: &str) -> (Vec<Coverage>, Vec<String>) {
        let (mut members, nonce) = self.statuses();
        // The descriptor of a node that has just joined may be unknown.
        members.retain(|member| {
            matches!(member.part, MembershipRole::Member | MembershipRole::Leaving)
                && member.descriptor != NodeDescriptor::default()
        });
        let Some(own) = members.iter().find(|member| member.node.nonce == nonce).map(|member| &member.descriptor)
        else {
            return (Vec::new(), Vec::new());
        };
        let peers = members.iter().filter(|member| member.node.nonce != nonce).map(|member| &member.descriptor);
        let remote: Vec<&NodeDescriptor> = peers.filter(|peer| !own.host.same_boot(&peer.host)).collect();
        let cover = |member: &PeerStatus| {
            let is_local = member.node.nonce == nonce;
            let mut methods = if is_local {
                self.methods_against_self(own, &remote)
            } else {
                self.methods_against(own, &member.descriptor)
            };
            methods.extend(member.descriptor.fences.has(Fences::REBOOT).then_some(REBOOT));
            Coverage {
                name: member.descriptor.name.clone(),
                id: member.node.to_string(),
                is_local,
                methods: methods.into_iter().map(str::to_owned).collect(),
            }
        };
        let nodes: Vec<Coverage> = members.iter().map(cover).collect();
        let is_first = members.len() == 1
            && !own.is_single_node
            && self.fencer.options.device.as_deref().is_some_and(may_be_shared);
        let exposed: Vec<&str> =
            nodes.iter().filter(|node| node.methods.is_empty()).map(|node| node.name.as_str()).collect();
        if exposed.is_empty() || remote.is_empty() && !is_first {
            return (nodes, Vec::new());
        }
        let single = if is_first { " If no other machine will mount the volume, mount it with -o single." } else { "" };
        let problem = format!(
            "No fencing method covers {}. If such a node fails, other machines cannot take over until it returns or an \
             operator runs lunfs evict.{single} On every node, run: lunfs fence set {volume} agent=FILE (or, on \
             a physical machine, watchdog=/dev/watchdog; see lunfs fence set --help). A guest can \
             instead mount from fstab, with a watchdog device other than iTCO and systemd's RuntimeWatchdogSec.",
            exposed.join(", ")
        );
        (nodes, vec![problem])
    }
}
