//! The units that scrub a volume once a month. Every node may enable the timer, because a node skips the scrub if any
//! has completed one in time.

use std::path::Path;

const TIMER: &str = "\
[Unit]
Description=Monthly scrub of the lunfs volume on %f
Documentation=man:lunfs-scrub(8)

[Timer]
OnCalendar=daily
RandomizedDelaySec=6h
Persistent=true

[Install]
WantedBy=timers.target
";

/// The name and the text of each unit.
pub(crate) fn units(program: &Path) -> [(&'static str, String); 2] {
    // It has no condition, so a timer for a path that is no mount point fails visibly.
    let service = format!(
        "[Unit]\nDescription=Scrub the lunfs volume on %f if that is due\nDocumentation=man:lunfs-scrub(8)\n\
         After=%i.mount\n\n\
         [Service]\nType=oneshot\nExecStart={} scrub --older-than 30d %f\n",
        super::quoted(program)
    );
    [("lunfs-scrub@.service", service), ("lunfs-scrub@.timer", TIMER.to_owned())]
}
