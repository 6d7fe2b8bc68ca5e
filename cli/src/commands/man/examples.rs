//! The examples in the manual pages.

/// The command whose page has the example, or nothing for that of `lunfs`; its purpose; and its command line.
const EXAMPLES: &[(&str, &str, &str)] = &[
    ("", "Format a shared disk, on one node", "mkfs.lunfs -L mydata /dev/sdb"),
    ("", "Mount it, on every node", "mount -t lunfs /dev/sdb /mydata"),
    ("", "Check the cluster", "lunfs status /mydata"),
    ("mkfs", "Format a shared disk", "mkfs.lunfs -L mydata /dev/sdb"),
    ("mkfs", "Create an image file of 10 GiB", "mkfs.lunfs volume.img 10G"),
    ("mount", "Mount a volume", "mount -t lunfs /dev/sdb /mydata"),
    (
        "mount",
        "Run services, and serve the status page",
        "mount -t lunfs -o services,metrics=[::]:9745 /dev/sdb /mydata",
    ),
    ("mount", "Mount it at boot, with this line in /etc/fstab", "LABEL=mydata /mydata lunfs _netdev 0 2"),
    ("restart", "Switch to a newly installed version while programs run", "lunfs restart /mydata"),
    ("fsck", "Check an unmounted volume, and change nothing", "fsck.lunfs -n /dev/sdb"),
    ("fsck", "Repair it", "fsck.lunfs -y /dev/sdb"),
    ("scrub", "Check the metadata and read all files, at up to 20 MiB/s", "lunfs scrub --data --rate 20M /mydata"),
    (
        "scrub",
        "Scrub /mydata once a month; enable this on every node",
        "systemctl enable --now lunfs-scrub@mydata.timer",
    ),
    ("status", "Follow the health of all mounted volumes", "lunfs status --watch"),
    ("status", "Test it in a script", "lunfs status --check /mydata"),
    ("status", "See which nodes use a disk that this host has not mounted", "lunfs status /dev/sdb"),
    ("doctor", "Check this host and its volumes", "lunfs doctor"),
    ("doctor", "Check a disk before the first mount", "lunfs doctor /dev/sdb"),
    ("locks", "Find the node and the process that hold a file lock", "lunfs locks --path /mydata/nightly.lock"),
    ("locks", "Find the files that nodes take turns with", "lunfs locks --top /mydata"),
    ("events", "See who has changed what", "lunfs events --changes /mydata"),
    ("events", "Read the last events of a volume that no node has mounted", "lunfs events /dev/sdb"),
    ("report", "Write this node's part of a bug report", "lunfs report > report.txt"),
    ("fence", "Set up a fence agent; run this on every node", "lunfs fence set /mydata agent=/root/agent.toml"),
    ("fence", "Test it by powering node2 off", "lunfs fence test /mydata node2"),
    (
        "evict",
        "Continue without node2, after checking that it is powered off",
        "lunfs evict /mydata node2 --confirm-dead",
    ),
    ("forget", "Retire a node that has unmounted the volume", "lunfs forget /mydata node3"),
    (
        "service",
        "Keep Apache and an address on one node",
        "lunfs service add /mydata web --unit apache2 --address 10.0.0.100/24",
    ),
    ("service", "Restart it", "lunfs service restart /mydata web"),
    ("service", "Let systemctl stop and start it on its owner", "lunfs service unmanage /mydata web"),
    ("service", "Move it", "lunfs service move /mydata web node2"),
    ("service", "Save all definitions in a private file", "(umask 077; lunfs service export /mydata > services.toml)"),
    ("standby", "Move the services off node2 for maintenance", "lunfs standby /mydata node2"),
    ("quota", "Limit a directory tree", "lunfs quota /mydata set --dir /mydata/www --limit 10G"),
    ("quota", "Limit a user, on a mount with -o quota=on", "lunfs quota /mydata set --user www-data --limit 1G"),
    ("quota", "Save all limits", "lunfs quota /mydata export > quotas.sh"),
    ("grow", "Use the new space of a disk that every node has rescanned", "lunfs grow /mydata"),
    ("freeze", "Block changes before a snapshot of the disk", "lunfs freeze /mydata"),
    ("freeze", "Allow them again", "lunfs thaw /mydata"),
];

/// The purpose and the command line of each example of `command`.
pub(super) fn of(command: &str) -> impl Iterator<Item = (&'static str, &'static str)> {
    EXAMPLES.iter().filter(move |(name, ..)| *name == command).map(|(_, purpose, line)| (*purpose, *line))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::{COMMANDS, lunfs};

    #[test]
    fn each_example_has_a_page_and_is_a_valid_command_line() {
        for (name, _, line) in EXAMPLES {
            assert!(name.is_empty() || COMMANDS.iter().any(|command| command.name == *name), "{name}");
            let line = line.replace("mkfs.lunfs", "lunfs mkfs").replace("fsck.lunfs", "lunfs fsck");
            let line = line.replace("mount -t lunfs", "lunfs mount").replace("(umask 077; ", "");
            if line.starts_with("lunfs ") {
                let parsed = lunfs().try_get_matches_from(line.split(' ').take_while(|word| *word != ">"));
                assert!(parsed.is_ok(), "{line}: {parsed:?}");
            }
        }
    }
}
