//! Checks whether the multipath devices under the volume queue requests while all their paths are down.

use std::path::Path;

use node::linux::layers;

use super::Finding;
use crate::text::escape;

const CHECK: &str = "multipath";

/// `disk` is a directory of sysfs. `None` unless it is a multipath device.
pub(super) fn check(disk: &Path) -> Option<Finding> {
    let read = |name| std::fs::read_to_string(disk.join(name)).ok();
    read("dm/uuid").filter(|uuid| uuid.starts_with("mpath-"))?;
    let name = escape(read("dm/name")?.trim().as_bytes());
    Some(check_table(&name, &layers::table(disk).unwrap_or_default()))
}

/// `table` is `START LENGTH multipath COUNT FEATURE…`. multipathd sets the feature if `no_path_retry` is not `fail`.
fn check_table(name: &str, table: &str) -> Finding {
    let mut fields = table.split_whitespace().skip(2);
    let count = fields.next().filter(|target| *target == "multipath").and_then(|_| fields.next()?.parse().ok());
    match count.map(|count| fields.take(count).any(|feature| feature == "queue_if_no_path")) {
        None => Finding::skipped(CHECK, format!("dmsetup cannot read the table of {name}.")),
        Some(true) => Finding::ok(CHECK, format!("{name} queues requests while all its paths are down.")),
        Some(false) => Finding::warning(
            CHECK,
            format!(
                "{name} fails requests at once when all its paths are down. lunfs retries them, but an outage during a \
                 membership change evicts the node."
            ),
            "Set no_path_retry 12 for the device in multipath.conf, and run: multipathd reconfigure",
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::super::Verdict;
    use super::*;

    #[test]
    fn only_the_features_of_a_multipath_table_count() {
        for (table, verdict) in [
            ("0 2097152 multipath 1 queue_if_no_path 1 alua 1 1 service-time 0 1 2 8:16 1 1\n", Verdict::Ok),
            ("0 2097152 multipath 3 pg_init_retries 50 queue_if_no_path 0 1 1 round-robin 0 1 1 8:16 1", Verdict::Ok),
            ("0 2097152 multipath 0 1 alua 1 1 service-time 0 1 2 8:16 1 1\n", Verdict::Warning),
            ("0 2097152 multipath 0 queue_if_no_path", Verdict::Warning),
            ("0 2097152 linear 8:16 0", Verdict::Skipped),
            ("0 2097152 multipath -1", Verdict::Skipped),
            ("", Verdict::Skipped),
        ] {
            assert_eq!(check_table("mpatha", table).verdict, verdict, "{table}");
        }
    }
}
