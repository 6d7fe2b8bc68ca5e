//! Derives the identity of this machine.
//!
//! A machine's next boot confirms that its previous nodes are dead, so two machines must never share an identity.
//! Cloned images often share `/etc/machine-id`, so the DMI product UUID is mixed in. Some hypervisors copy that too.

use crate::area::descriptor::MACHINE_PREFIX_BYTES;

/// The two forms of a machine's identity. Both are zero without a machine ID, and equal without a product UUID.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MachineId {
    /// `/etc/machine-id` alone, as earlier releases publish it.
    pub plain: [u8; 16],
    /// `plain` with its second half replaced by a hash of `plain` and the product UUID.
    pub mixed: [u8; 16],
}

impl MachineId {
    /// Reads this machine's identity. Only root can read the product UUID.
    #[must_use]
    pub fn read() -> Self {
        let read = |path| super::same_host::hex16(&std::fs::read_to_string(path).unwrap_or_default());
        Self::new(read("/etc/machine-id"), read("/sys/class/dmi/id/product_uuid"))
    }

    /// `product_uuid` is zero if the machine has none.
    #[must_use]
    pub fn new(plain: [u8; 16], product_uuid: [u8; 16]) -> Self {
        let mut mixed = plain;
        if plain != [0; 16] && product_uuid != [0; 16] {
            let hash = blake3::derive_key("lunfs machine identity", &[plain, product_uuid].concat());
            for (to, from) in mixed.iter_mut().skip(MACHINE_PREFIX_BYTES).zip(hash) {
                *to = from;
            }
        }
        Self { plain, mixed }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::area::descriptor::HostProcess;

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
}
