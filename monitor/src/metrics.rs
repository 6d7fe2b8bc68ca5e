//! The Prometheus metrics. docs/manual/monitoring.md lists them.

use std::collections::BTreeMap;
use std::fmt;

use control::activity::{Activity, DiskIo, LATENCY_BOUNDS_US};
use control::faults::{Faults, Report};
use control::quotas::QuotaUsage;
use control::roster::Roster;
use control::symptoms::{Memory, Symptoms};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, NoLabelSet, prometheus_text};
use prometheus_client::metrics::MetricType::{self, Counter, Gauge, Histogram};
use prometheus_client::registry::Registry;

use crate::snapshot::{Health, Node, Space, Status};

pub(crate) const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// Their counters start at zero, so that `increase()` sees the first event.
const SERVICE_EVENT_KINDS: [&str; 6] = ["started", "moved", "stopped", "failed", "gave_up", "changed"];

/// Renders the metrics in the Prometheus text format.
pub(crate) fn render(mount_point: &str, metrics: Metrics) -> String {
    let labels = [("mountpoint".into(), mount_point.to_owned().into())];
    let mut registry = Registry::with_prefix_and_labels("lunfs", labels.into_iter());
    registry.register_collector(Box::new(metrics));
    let mut text = String::new();
    // Writing to a string cannot fail.
    prometheus_text::encode(&mut text, &registry).ok();
    text
}

/// The replies of a daemon. Each is `None` if the daemon has not given it.
#[derive(Debug)]
pub(crate) struct Measurements {
    pub(crate) status: Status,
    pub(crate) space: Option<Space>,
    pub(crate) activity: Option<Activity>,
    pub(crate) symptoms: Option<Symptoms>,
    pub(crate) quotas: Option<Vec<QuotaUsage>>,
}

#[derive(Debug)]
pub(crate) struct Metrics {
    pub(crate) measurements: Measurements,
    pub(crate) faults: Option<Faults>,
    pub(crate) roster: Option<Roster>,
}

struct Writer<'a>(DescriptorEncoder<'a>);

impl Writer<'_> {
    fn family<'s, const N: usize>(
        &mut self,
        (kind, name, help): (MetricType, &str, &str),
        labels: [&str; N],
        series: impl IntoIterator<Item = ([&'s str; N], f64)>,
    ) -> fmt::Result {
        let mut family = self.0.encode_descriptor(name, help, None, kind)?;
        for (values, value) in series {
            let labels: Vec<(&str, &str)> = labels.into_iter().zip(values).collect();
            let mut metric = family.encode_family(&labels)?;
            match kind {
                Counter => metric.encode_counter::<NoLabelSet, _, f64>(&value, None)?,
                _ => metric.encode_gauge(&value)?,
            }
        }
        Ok(())
    }

    fn single(&mut self, kind: MetricType, name: &str, help: &str, value: f64) -> fmt::Result {
        let mut metric = self.0.encode_descriptor(name, help, None, kind)?;
        match kind {
            Counter => metric.encode_counter::<NoLabelSet, _, f64>(&value, None),
            _ => metric.encode_gauge(&value),
        }
    }

    fn memory(&mut self, memory: Memory) -> fmt::Result {
        self.single(Gauge, "memory_bytes", "Resident memory of the daemon.", memory.resident_bytes as f64)?;
        self.single(Gauge, "cache_limit_bytes", "The value of the cache mount option.", memory.cache_bytes as f64)?;
        self.single(Gauge, "cached_inodes", "Inodes that the kernel holds.", memory.inodes as f64)?;
        let help = "The number beyond which unused inodes are evicted.";
        self.single(Gauge, "cached_inodes_limit", help, memory.inodes_max as f64)
    }

    fn symptoms(&mut self, symptoms: &Symptoms) -> fmt::Result {
        symptoms.memory.map_or(Ok(()), |memory| self.memory(memory))?;
        if let Some(calls) = symptoms.shipped_calls {
            self.single(Counter, "shipped_calls", "Calls sent to the holder of a glock.", calls.count as f64)?;
            self.single(Counter, "shipped_wait_seconds", "Their duration.", calls.duration.as_secs_f64())?;
        }
        let help = "When any node last completed a scrub; 0 if none has.";
        let time_s = symptoms.last_scrub.as_ref().map_or(0, |scrub| scrub.time_s);
        self.single(Gauge, "last_scrub_timestamp_seconds", help, time_s as f64)
    }

    fn quotas(&mut self, quotas: &[QuotaUsage]) -> fmt::Result {
        let ids: Vec<String> = quotas.iter().map(|quota| quota.id.to_string()).collect();
        let mut by_quota = |name, help, of: fn(&QuotaUsage) -> u64| {
            let series = quotas.iter().zip(&ids).map(|(quota, id)| ([quota.kind.as_str(), id], of(quota) as f64));
            self.family((Gauge, name, help), ["kind", "id"], series)
        };
        by_quota("quota_used_bytes", "The usage of each of the fullest quotas.", |quota| quota.used_bytes)?;
        by_quota("quota_limit_bytes", "The limit of each of the fullest quotas.", |quota| quota.limit_bytes)
    }

    fn status(&mut self, status: &Status) -> fmt::Result {
        let Status { nodes, fencing, services, .. } = status;
        self.family(
            (Gauge, "build_info", "The version of the monitor."),
            ["version"],
            [([env!("CARGO_PKG_VERSION")], 1.0)],
        )?;
        self.family(
            (Gauge, "health", "1 for the current health of the mount, as in lunfs status."),
            ["state"],
            Health::ALL.map(|health| ([health.word()], (health == status.health).into())),
        )?;
        self.single(Gauge, "problems", "Problems that lunfs status lists.", status.problems.len() as f64)?;
        if let Some(epoch) = status.epoch {
            self.single(Gauge, "epoch", "The version of the membership.", epoch as f64)?;
            let count = |state| ([state], nodes.iter().filter(|node| node.state == state).count() as f64);
            self.family((Gauge, "nodes", "Nodes by state."), ["state"], Node::STATES.map(count))?;
        }
        self.family(
            (Gauge, "node_state", "1 for the current state of each node."),
            ["node", "id", "state"],
            nodes.iter().map(|node| ([&*node.name, &node.id, node.state], 1.0)),
        )?;
        self.family(
            (Gauge, "node_reachable", "Whether membership datagrams of the node arrive."),
            ["node", "id"],
            nodes.iter().map(|node| ([&*node.name, &node.id], node.reachable.into())),
        )?;
        self.family(
            (Gauge, "node_heartbeat_age_seconds", "The age of the node's last disk heartbeat."),
            ["node", "id"],
            nodes.iter().map(|node| ([&*node.name, &node.id], node.heartbeat_age_ms as f64 / 1e3)),
        )?;
        self.family(
            (Gauge, "fencing_available", "Whether this node can use the fencing method."),
            ["method"],
            fencing.iter().map(|method| ([&*method.method], method.problem.is_none().into())),
        )?;
        self.family(
            (Gauge, "service_state", "1 for the current state and owner of each service."),
            ["service", "state", "node"],
            services.iter().map(|it| ([&*it.name, it.state, it.node.as_deref().unwrap_or_default()], 1.0)),
        )
    }

    fn roster(&mut self, status: &Status, roster: &Roster) -> fmt::Result {
        self.family(
            (Gauge, "node_offline", "1 for each node that has failed or unmounted, until it returns or is forgotten."),
            ["node", "cause"],
            roster.offline.iter().map(|node| ([&*node.name, node.cause()], 1.0)),
        )?;
        self.family(
            (Gauge, "node_info", "The version of each node in lunfs_node_state."),
            ["node", "id", "version"],
            status.nodes.iter().filter_map(|it| Some(([&*it.name, &it.id, roster.versions.get(&it.id)?], 1.0))),
        )?;
        self.family(
            (Gauge, "node_standby", "1 for each node in standby."),
            ["node"],
            roster.standby.iter().map(|node| ([node.as_str()], 1.0)),
        )?;
        let mut counts = BTreeMap::<[&str; 2], f64>::new();
        for service in &status.services {
            counts.extend(SERVICE_EVENT_KINDS.map(|kind| ([&*service.name, kind], 0.0)));
        }
        for (service, kinds) in &roster.service_events {
            counts.extend(kinds.iter().map(|(kind, count)| ([service.as_str(), kind], *count as f64)));
        }
        self.family((Counter, "service_events", "Events of services on this node."), ["service", "kind"], counts)
    }

    fn faults(&mut self, faults: &Faults) -> fmt::Result {
        if faults.is_corrupt || faults.unknown.is_none() {
            self.single(Gauge, "corrupt", "Whether corruption is on record.", faults.is_corrupt.into())?;
        }
        let mut by_node = |name, help, of: fn(&Report) -> Option<usize>| {
            // Two mounts can have one node name.
            let mut sums = BTreeMap::<&str, f64>::new();
            for (node, value) in faults.reports.iter().filter_map(|report| Some((&report.node, of(report)?))) {
                *sums.entry(node).or_default() += value as f64;
            }
            self.family((Gauge, name, help), ["node"], sums.into_iter().map(|(node, sum)| ([node], sum)))
        };
        by_node("unreadable_blocks", "Blocks that the node could not read.", |report| {
            Some(report.unreadable.as_ref()?.block_count)
        })?;
        by_node("lost_files", "Files of which the node has lost changes or locks.", |report| {
            Some(report.loss.as_ref()?.file_count)
        })?;
        by_node("refusing_changes", "Whether the node refuses changes after a loss.", |report| {
            Some(report.loss.as_ref()?.is_refusing.into())
        })
    }

    fn space(&mut self, space: &Space) -> fmt::Result {
        self.single(Gauge, "size_bytes", "Space for data and metadata.", space.size_bytes as f64)?;
        self.single(Gauge, "free_bytes", "Free space.", space.free_bytes as f64)?;
        self.single(Gauge, "inodes_used", "Inodes in use.", space.inodes_used as f64)
    }

    fn activity(&mut self, now: &Activity) -> fmt::Result {
        for (kind, name, help, value) in [
            (Gauge, "uptime_seconds", "Time since the daemon began to serve the mount.", now.uptime_seconds),
            (Counter, "file_read_bytes", "File data read through the daemon.", now.file_read_bytes as f64),
            (Counter, "file_written_bytes", "File data written.", now.file_written_bytes as f64),
            (Counter, "glock_requests", "Blocking glock requests to the lock manager.", now.lock_requests as f64),
            (Counter, "glock_wait_seconds", "Their duration, plus that of shipped calls.", now.lock_wait_seconds),
            (Counter, "glock_demote_requests", "Demote requests from peers.", now.demote_requests as f64),
            (Gauge, "glock_requests_pending", "Glock requests and calls in flight.", now.locks_pending as f64),
            (Gauge, "glock_longest_wait_seconds", "The age of the oldest of them.", now.longest_lock_wait_seconds),
            (Gauge, "requests_pending", "FUSE requests in flight, except SETLKW.", now.requests_pending as f64),
            (Gauge, "request_longest_wait_seconds", "The age of the oldest of them.", now.longest_request_seconds),
        ] {
            self.single(kind, name, help, value)?;
        }
        let mut by_operation = |name, help, of: fn(&DiskIo) -> f64| {
            let series = now.disk.iter().map(|(kind, io)| ([kind.as_str()], of(io)));
            self.family((Counter, name, help), ["operation"], series)
        };
        by_operation("disk_requests", "Device requests.", |io| io.requests as f64)?;
        by_operation("disk_bytes", "The size of device requests.", |io| io.bytes as f64)?;
        by_operation("disk_seconds", "The latency of device requests.", |io| io.seconds)?;

        let help = "The latency of FUSE requests in the daemon.";
        let mut family = self.0.encode_descriptor("request_duration_seconds", help, None, Histogram)?;
        for (operation, latency) in &now.requests {
            let bounds = LATENCY_BOUNDS_US.iter().map(|bound| f64::from(*bound) / 1e6).chain([f64::MAX]);
            let buckets: Vec<(f64, u64)> = bounds.zip(latency.buckets.iter().copied()).collect();
            let labels = [("operation", operation.to_lowercase())];
            let mut metric = family.encode_family(&labels)?;
            metric.encode_histogram::<NoLabelSet>(latency.seconds, latency.count(), &buckets, None)?;
        }
        Ok(())
    }
}

impl Collector for Metrics {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let mut writer = Writer(encoder);
        let Measurements { status, space, activity, symptoms, quotas } = &self.measurements;
        writer.status(status)?;
        symptoms.iter().try_for_each(|symptoms| writer.symptoms(symptoms))?;
        self.roster.iter().try_for_each(|roster| writer.roster(status, roster))?;
        self.faults.iter().try_for_each(|faults| writer.faults(faults))?;
        space.iter().try_for_each(|space| writer.space(space))?;
        quotas.iter().try_for_each(|quotas| writer.quotas(quotas))?;
        activity.iter().try_for_each(|activity| writer.activity(activity))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::snapshot::Source;
    use crate::test_source::TestSource;

    fn text(mount_point: &str) -> String {
        let source = TestSource::default();
        let symptoms = Symptoms {
            memory: Some(Memory::default()),
            shipped_calls: Some(Default::default()),
            ..Symptoms::default()
        };
        let measurements = Measurements {
            status: source.status(),
            space: source.space(),
            activity: source.activity(),
            symptoms: Some(symptoms),
            quotas: Some(vec![QuotaUsage::default()]),
        };
        render(mount_point, Metrics { measurements, faults: Some(Faults::default()), roster: Some(Roster::default()) })
    }

    #[test]
    fn label_values_cannot_end_their_label_or_line() {
        let text = text("/a\"b\\\nc");
        assert!(text.lines().all(|line| line.starts_with("lunfs_") || line.starts_with("# ")), "{text}");
        let line = r#"lunfs_node_reachable{mountpoint="/a\"b\\\nc",node="x\"} 1",id="0.1"} 1"#;
        assert!(text.contains(line), "{text}");
    }

    #[test]
    fn the_manual_lists_every_metric_and_rules_and_dashboard_use_no_other() {
        let text = text("/m");
        let names: Vec<&str> =
            text.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split(' ').next()).collect();
        let manual = include_str!("../../docs/manual/monitoring.md");
        names.iter().for_each(|name| assert!(manual.contains(&format!("`{name}`")), "{name}"));
        let users =
            [manual, include_str!("../../packaging/lunfs.rules.yml"), include_str!("../../packaging/dashboard.json")];
        let words = users.iter().flat_map(|text| text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_'));
        for word in words.filter(|word| word.starts_with("lunfs_")) {
            let family = word.trim_end_matches("_bucket").trim_end_matches("_count").trim_end_matches("_sum");
            assert!(names.contains(&family), "{word}");
        }
    }
}
