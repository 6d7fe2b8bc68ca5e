//! Decides whether the out-of-service taint confirms that an incarnation of a node is dead.
//!
//! The taint says that the machine was off when it was added. It has no reliable timestamp, and it stays when the
//! machine returns. It therefore counts only for an incarnation that was seen without it and has not outlived it.

use serde_json::Value;

pub(super) const TAINT: &str = "node.kubernetes.io/out-of-service";

/// The relevant state of a Kubernetes Node object.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Machine {
    pub(super) is_tainted: bool,
    /// The kubelet reports its status, whether ready or not.
    pub(super) is_reporting: bool,
}

impl Machine {
    pub(super) fn parse(node: &Value) -> Self {
        let mut taints = node["spec"]["taints"].as_array().into_iter().flatten();
        let mut conditions = node["status"]["conditions"].as_array().into_iter().flatten();
        Self {
            is_tainted: taints.any(|taint| taint["key"] == TAINT && taint["effect"] != "PreferNoSchedule"),
            is_reporting: !conditions.any(|condition| condition["type"] == "Ready" && condition["status"] == "Unknown"),
        }
    }
}

/// The facts that lunfs and the agents know about an incarnation.
#[derive(Debug, Clone, Copy)]
pub(super) struct History {
    /// It is evicted, and no fencing method has succeeded.
    pub(super) is_unfenced: bool,
    pub(super) was_untainted: bool,
    /// It has written a heartbeat after the taint was seen.
    pub(super) has_outlived_taint: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    /// A later taint will count.
    Untainted,
    /// The taint will never count.
    Stale,
    /// The taint counts once both lunfs and Kubernetes have lost contact with the node.
    Pending,
    Dead,
}

pub(super) const fn evaluate(machine: Machine, history: History) -> Verdict {
    if !machine.is_tainted {
        Verdict::Untainted
    } else if history.has_outlived_taint || !history.was_untainted {
        Verdict::Stale
    } else if history.is_unfenced && !machine.is_reporting {
        Verdict::Dead
    } else {
        Verdict::Pending
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const FAILED: History = History { is_unfenced: true, was_untainted: true, has_outlived_taint: false };

    fn machine(taint: &str, effect: &str, ready: &str) -> Machine {
        Machine::parse(&json!({
            "spec": { "taints": [{ "key": taint, "effect": effect }] },
            "status": { "conditions": [{ "type": "DiskPressure", "status": "Unknown" }, { "type": "Ready", "status": ready }] },
        }))
    }

    #[test]
    fn only_fresh_taint_on_unreachable_evicted_node_confirms_death() {
        let off = machine(TAINT, "NoExecute", "Unknown");
        for (machine, history, verdict) in [
            (off, FAILED, Verdict::Dead),
            (machine(TAINT, "NoSchedule", "Unknown"), FAILED, Verdict::Dead),
            (machine(TAINT, "PreferNoSchedule", "Unknown"), FAILED, Verdict::Untainted),
            (machine("node.kubernetes.io/unreachable", "NoExecute", "Unknown"), FAILED, Verdict::Untainted),
            (Machine::parse(&json!({ "spec": 1, "status": [] })), FAILED, Verdict::Untainted),
            (machine(TAINT, "NoExecute", "True"), FAILED, Verdict::Pending),
            (machine(TAINT, "NoExecute", "False"), FAILED, Verdict::Pending),
            (off, History { is_unfenced: false, ..FAILED }, Verdict::Pending),
            (off, History { was_untainted: false, ..FAILED }, Verdict::Stale),
            (off, History { has_outlived_taint: true, ..FAILED }, Verdict::Stale),
        ] {
            assert_eq!(evaluate(machine, history), verdict, "{machine:?} {history:?}");
        }
    }
}
