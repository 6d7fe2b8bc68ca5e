//! Derives the identity of this machine.
//!
//! A machine's next boot confirms that its previous nodes are dead, so two machines must never share an identity.
//! Cloned images often share `/etc/machine-id`, so the DMI product UUID is mixed in. Some hypervisors copy that too, so
//! an identity ends in a *tag*: a hash of the permanent address of one network adapter.

use std::path::Path;

use cluster::area::descriptor::MACHINE_PREFIX_BYTES;

/// The bytes of an identity that precede its tag.
const UNTAGGED_BYTES: usize = 12;
/// The value of `addr_assign_type` in sysfs for an address that belongs to the hardware.
const ADDRESS_IS_PERMANENT: &str = "0";
/// The value of `type` in sysfs for Ethernet. The address of an InfiniBand port can change with each boot.
const ETHERNET: &str = "1";

/// The forms of a machine's identity. All are zero without a machine ID.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct MachineId {
    /// `/etc/machine-id` alone, as the first releases publish it.
    pub plain: [u8; 16],
    /// `plain` with its second half replaced by a hash of `plain` and the product UUID, if there is one. 0.5.0
    /// publishes it, and so does a machine without a network adapter.
    pub mixed: [u8; 16],
    /// `mixed` with the tag of each network adapter, the oldest adapter first.
    tagged: Vec<[u8; 16]>,
}

impl MachineId {
    /// Reads this machine's identity. Only root can read the product UUID.
    #[must_use]
    pub(crate) fn read() -> Self {
        let read = |path| super::same_host::hex16(&std::fs::read_to_string(path).unwrap_or_default());
        Self::new(read("/etc/machine-id"), read("/sys/class/dmi/id/product_uuid"))
            .with_adapters(&permanent_addresses(Path::new("/sys/class/net")))
    }

    /// `product_uuid` is zero if the machine has none.
    #[must_use]
    pub(crate) fn new(plain: [u8; 16], product_uuid: [u8; 16]) -> Self {
        let mut mixed = plain;
        if plain != [0; 16] && product_uuid != [0; 16] {
            mixed = with_hash(plain, MACHINE_PREFIX_BYTES, &[plain, product_uuid].concat());
        }
        Self { plain, mixed, tagged: Vec::new() }
    }

    /// Sets the permanent addresses of the network adapters.
    #[must_use]
    pub(crate) fn with_adapters(self, addresses: &[String]) -> Self {
        Self { tagged: addresses.iter().map(|address| self.tagged_by(address.as_bytes())).collect(), ..self }
    }

    /// `mixed`, with a hash of `distinction` as its tag.
    #[must_use]
    pub(crate) fn tagged_by(&self, distinction: &[u8]) -> [u8; 16] {
        if self.mixed == [0; 16] { self.mixed } else { with_hash(self.mixed, UNTAGGED_BYTES, distinction) }
    }

    /// The identity to publish if this machine has no earlier node to recover.
    #[must_use]
    pub(crate) fn preferred(&self) -> [u8; 16] {
        self.tagged.first().copied().unwrap_or(self.mixed)
    }

    /// Whether `identity` has this machine's ID and product UUID, so that it belongs to this machine or to a clone.
    #[must_use]
    pub(crate) fn is_own_or_cloned(&self, identity: [u8; 16]) -> bool {
        identity.first_chunk::<UNTAGGED_BYTES>() == self.mixed.first_chunk()
    }

    /// Whether `identity` has the tag of one of this machine's adapters. Any one suffices, because adapters are added
    /// and renumbered. `None`: it has no tag, or this machine has no adapter, as early in a boot.
    #[must_use]
    pub(crate) fn has_adapter_of(&self, identity: [u8; 16]) -> Option<bool> {
        (identity != self.mixed && !self.tagged.is_empty()).then(|| self.tagged.contains(&identity))
    }
}

/// Replaces the bytes of `identity` after the first `kept_bytes` by a hash of `input`.
fn with_hash(mut identity: [u8; 16], kept_bytes: usize, input: &[u8]) -> [u8; 16] {
    for (to, from) in identity.iter_mut().skip(kept_bytes).zip(blake3::derive_key("lunfs machine identity", input)) {
        *to = from;
    }
    identity
}

/// The permanent addresses of the Ethernet adapters in the sysfs directory `net`, by interface index. Bridges and other
/// virtual interfaces have no `device`.
fn permanent_addresses(net: &Path) -> Vec<String> {
    let address_of = |interface: &Path| {
        let read = |name| std::fs::read_to_string(interface.join(name)).ok().map(|text| text.trim().to_owned());
        if !interface.join("device").exists() || read("type")? != ETHERNET {
            return None;
        }
        // A bond gives its ports a common address.
        let address = read("bonding_slave/perm_hwaddr")
            .or_else(|| read("address").filter(|_| read("addr_assign_type").as_deref() == Some(ADDRESS_IS_PERMANENT)));
        read("ifindex")?.parse::<u32>().ok().zip(address)
    };
    let interfaces = std::fs::read_dir(net).into_iter().flatten().flatten();
    let mut addresses: Vec<_> = interfaces.filter_map(|interface| address_of(&interface.path())).collect();
    addresses.sort_unstable();
    addresses.into_iter().map(|(_, address)| address).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster::area::descriptor::HostProcess;

    #[test]
    fn a_clone_is_not_a_later_boot_and_an_earlier_release_is_still_local() {
        let host = |machine, boot| HostProcess { machine, boot: [boot; 16], ..HostProcess::default() };
        let [original, clone] = [2, 3].map(|uuid| MachineId::new([1; 16], [uuid; 16]));
        assert!(host(original.mixed, 1).rebooted(&host(original.mixed, 2)));
        assert!(!host(original.mixed, 1).rebooted(&host(clone.mixed, 2)));
        assert!(!host(original.plain, 1).rebooted(&host(clone.mixed, 2)));
        assert!(host(original.plain, 1).same_boot(&host(original.mixed, 1)));
        assert!(!host(original.mixed, 1).same_boot(&host(clone.mixed, 2)));
        assert_eq!(MachineId::new([1; 16], [0; 16]).mixed, [1; 16]);
        assert_eq!(MachineId::new([0; 16], [2; 16]).mixed, [0; 16]);
    }

    #[test]
    fn only_the_permanent_addresses_of_adapters_count() {
        let net = tempfile::tempdir().unwrap();
        for (name, attributes) in [
            ("eth0", "device= ifindex=10 addr_assign_type=0"),
            ("eth1", "device= ifindex=9 addr_assign_type=3 bonding_slave/perm_hwaddr=port"),
            ("random", "device= ifindex=2 addr_assign_type=1"),
            ("bridge", "ifindex=3 addr_assign_type=0"),
            ("ib0", "device= ifindex=4 addr_assign_type=0 type=32"),
        ] {
            std::fs::create_dir_all(net.path().join(name).join("bonding_slave")).unwrap();
            for attribute in format!("type=1 address={name} {attributes}").split(' ') {
                let (file, text) = attribute.split_once('=').unwrap();
                std::fs::write(net.path().join(name).join(file), format!("{text}\n")).unwrap();
            }
        }
        assert_eq!(permanent_addresses(net.path()), ["port", "eth0"]);
    }
}
