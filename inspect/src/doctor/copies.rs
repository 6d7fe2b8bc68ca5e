//! Looks for other devices with the volume's UUID, which a mount by UUID or label could choose.

use std::path::Path;

use cluster::area::Area;
use node::linux::copies::{self, Relation};

use super::{Finding, text};

const CHECK: &str = "duplicates";

pub(super) async fn check(area: &Area, path: &Path) -> Vec<Finding> {
    let separate =
        |copy: &str| format!("Detach {copy}, or run: lunfs uuid {copy} random --snapshot; lunfs label {copy} NAME");
    let own = text(path);
    let mut findings = Vec::new();
    if let Some(host) = copies::host_of_original(area).await {
        let detail = format!("{own} is an outdated copy: the host {host} has mounted a disk with later changes.");
        findings.push(Finding::problem(CHECK, detail, separate(&own)));
    }
    if path.is_file() {
        return findings;
    }
    let twins = copies::with_uuid(area.header().seal.cluster, path).unwrap_or_else(|error| {
        let detail = format!("blkid cannot look for copies of {own}, so its first mount fails: {error}.");
        findings.push(Finding::problem(CHECK, detail, "Install the blkid of util-linux."));
        Vec::new()
    });
    for twin in twins {
        let relation = copies::compare(area, &twin).await;
        let twin = text(&twin);
        let outdated =
            |copy, original| format!("{copy} is an outdated copy of {original}, with the same UUID and label.");
        findings.push(match relation {
            Some(Relation::Older) => Finding::problem(CHECK, outdated(&twin, &own), separate(&twin)),
            Some(Relation::Newer) => Finding::problem(CHECK, outdated(&own, &twin), separate(&own)),
            Some(Relation::Diverged) => Finding::problem(
                CHECK,
                format!("{own} and {twin} have the same UUID, and each has changes that the other lacks."),
                format!("Decide which is the original. {}", separate("COPY")),
            ),
            _ => Finding::warning(
                CHECK,
                format!("{twin} has the same UUID as {own}. It is another path to the disk, or a copy."),
                "Combine paths with multipath. Detach a copy.",
            ),
        });
    }
    if findings.is_empty() {
        findings.push(Finding::ok(CHECK, "No other device of this host has the volume's UUID."));
    }
    findings
}
