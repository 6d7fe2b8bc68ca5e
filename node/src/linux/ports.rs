//! The default ports of a node, and the commands that open them in a firewall.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

/// A mount without `port=` takes the first port of this range that is free for both TCP and UDP.
pub(crate) const DEFAULT: RangeInclusive<u16> = 7450..=7481;

/// The default ports in order, except those that fstab assigns to a volume that may be mounted later.
pub(crate) fn candidates() -> Vec<u16> {
    let assigned = assigned_in(&String::from_utf8_lossy(&std::fs::read("/etc/fstab").unwrap_or_default()));
    DEFAULT.filter(|port| !assigned.contains(port)).collect()
}

fn assigned_in(fstab: &str) -> BTreeSet<u16> {
    let entries = fstab.lines().filter(|line| !line.trim_start().starts_with('#')).filter_map(|line| {
        let mut fields = line.split_whitespace().skip(2);
        let kind = fields.next()?;
        let options = fields.next()?;
        matches!(kind, "lunfs" | "fuse.lunfs").then_some(options)
    });
    let options = entries.flat_map(|options| options.split(','));
    options.filter_map(|option| option.strip_prefix("port=")?.parse().ok()).collect()
}

/// The firewalld and ufw commands that open `ports`. A default port stands for the whole range, because the next mount
/// may take another one.
#[must_use]
pub fn firewall_commands(ports: impl IntoIterator<Item = u16>) -> [String; 2] {
    let range = |port| if DEFAULT.contains(&port) { (*DEFAULT.start(), *DEFAULT.end()) } else { (port, port) };
    let ranges: BTreeSet<(u16, u16)> = ports.into_iter().map(range).collect();
    let rules = |separator: char| -> Vec<String> {
        let text = |&(first, last): &(u16, u16)| match first == last {
            true => first.to_string(),
            false => format!("{first}{separator}{last}"),
        };
        ranges.iter().map(text).flat_map(|ports| [format!("{ports}/tcp"), format!("{ports}/udp")]).collect()
    };
    [
        format!("firewall-cmd --permanent --add-port={} && firewall-cmd --reload", rules('-').join(" --add-port=")),
        format!("ufw allow {}", rules(':').join(" && ufw allow ")),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_lunfs_entries_of_fstab_assign_ports() {
        let fstab = "LABEL=a /a lunfs _netdev,port=7450 0 0\n # LABEL=b /b lunfs port=7451\n\
                     host:/c /c nfs port=7452\nLABEL=d\t/d\tfuse.lunfs\tport=7453\n/e /e lunfs port=x,transport=1\n/f";
        assert_eq!(assigned_in(fstab), [7450, 7453].into());
    }

    #[test]
    fn commands_open_the_default_range_once_and_other_ports_singly() {
        let [firewalld, ufw] = firewall_commands([7451, 9000, 7450]);
        assert_eq!(
            firewalld,
            "firewall-cmd --permanent --add-port=7450-7481/tcp --add-port=7450-7481/udp --add-port=9000/tcp \
             --add-port=9000/udp && firewall-cmd --reload"
        );
        assert_eq!(
            ufw,
            "ufw allow 7450:7481/tcp && ufw allow 7450:7481/udp && ufw allow 9000/tcp && ufw allow 9000/udp"
        );
    }
}
