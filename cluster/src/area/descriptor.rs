//! The node descriptor: the name, addresses, process and fencing methods that a node publishes in its join request, its
//! heartbeats and its register.

use std::net::{Ipv6Addr, SocketAddrV6};

use zerocopy::byteorder::big_endian::{U16, U32, U64};
use zerocopy::{FromBytes, FromZeros, Immutable, IntoBytes, KnownLayout};

use super::seal::{Flaw, padded};
use crate::id::Span;

/// The maximum number of addresses of a node.
pub const ADDRESS_COUNT_MAX: usize = 8;
/// The maximum length of a node name, in bytes.
pub const NAME_BYTES_MAX: usize = 64;

/// The leading bytes of a machine identity, which every release copies from `/etc/machine-id`.
pub const MACHINE_PREFIX_BYTES: usize = 8;

/// Identifies a process and its host well enough to find the process again, or to prove that it has exited.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct HostProcess {
    /// The identity of the machine; zeroes if unknown.
    pub machine: [u8; 16],
    /// The kernel's boot ID; zeroes if unknown.
    pub boot: [u8; 16],
    /// The namespaces in which `pid` and `start_time` are valid: the inode number of the PID namespace, and in the
    /// upper half that of the time namespace. 0 if unknown.
    pub namespaces: u64,
    /// When the process was started, in the kernel's ticks since boot.
    pub start_time: u64,
    /// The process ID.
    pub pid: u32,
}

impl HostProcess {
    /// Whether both are processes of one boot of one machine.
    #[must_use]
    pub fn same_boot(&self, other: &Self) -> bool {
        // The boot ID is random, so the rest of the identity, which depends on the release, adds nothing.
        let prefix = |host: &Self| host.machine.first_chunk::<MACHINE_PREFIX_BYTES>().copied();
        let are_known = self.machine != [0; 16] && other.machine != [0; 16] && self.boot != [0; 16];
        are_known && prefix(self) == prefix(other) && self.boot == other.boot
    }

    /// Whether `other` is a process of a different boot of the same machine. Boot IDs have no order, and a running
    /// clone with the same identity looks the same.
    #[must_use]
    pub fn rebooted(&self, other: &Self) -> bool {
        self.machine != [0; 16]
            && self.boot != [0; 16]
            && other.boot != [0; 16]
            && self.machine == other.machine
            && self.boot != other.boot
    }
}

/// Flags for the methods by which a node can be fenced.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct Fences(pub u8);

impl Fences {
    /// Persistent reservation: the node is registered with the disk on every path, with its nonce as the key.
    pub const RESERVATION: Self = Self(1);
    /// A fence agent is configured that can power off the node's machine.
    pub const AGENT: Self = Self(2);
    /// A same-host peer may kill the node's process; see [`HostProcess`].
    pub const SAME_HOST: Self = Self(4);
    /// The node's watchdog might not stop its writes, and the operator has not accepted that risk. Only reports use
    /// this.
    pub const UNSAFE_WATCHDOG: Self = Self(8);
    /// The node's fence agent relies on its watchdog, and it runs in a virtual machine. Only reports use this.
    pub const UNSAFE_AGENT: Self = Self(16);
    /// The node runs in a virtual machine that a watchdog resets if it hangs, and that mounts the volume at boot. Only
    /// reports use this.
    pub const REBOOT: Self = Self(32);
    /// The node has its machine reset if a fencing test requests that. 0.4.0 and earlier only hang.
    pub const RESET_TEST: Self = Self(64);

    /// Whether all flags of `other` are set.
    #[must_use]
    pub const fn has(self, other: Self) -> bool {
        self.0 & other.0 == other.0
    }

    /// The union of the flags.
    #[must_use]
    pub const fn with(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }
}

/// The range of network protocol versions that a node supports.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct Protocols {
    /// The oldest supported version.
    pub oldest: u8,
    /// The newest supported version.
    pub newest: u8,
}

impl Protocols {
    /// The newest version that lies in all ranges.
    #[must_use]
    pub(crate) fn in_common(all: impl IntoIterator<Item = Self>) -> Option<u8> {
        let everything = Self { oldest: 0, newest: u8::MAX };
        let common = all.into_iter().fold(everything, |common, one| Self {
            oldest: common.oldest.max(one.oldest),
            newest: common.newest.min(one.newest),
        });
        (common.oldest <= common.newest).then_some(common.newest)
    }
}

/// The description that a node publishes of itself.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default)]
pub struct NodeDescriptor {
    /// The node name that operators see.
    pub name: String,
    /// The node's network addresses; IPv4 addresses as `::ffff:a.b.c.d`.
    pub addresses: Vec<SocketAddrV6>,
    /// The node's process and machine.
    pub host: HostProcess,
    /// The methods by which the node can be fenced.
    pub fences: Fences,
    /// The longest time from the last pet of the node's watchdog to the reset of its machine; zero if it has no
    /// watchdog.
    pub watchdog: Span,
    /// Single-node mode: the node admits no other node, and no member admits it.
    pub is_single_node: bool,
    /// A layer below the node's device keeps state or data on its host, as an MD mirror or a thin volume does. 0.5.0
    /// and earlier never set this.
    pub has_private_layer: bool,
    /// The network protocol versions that the node supports.
    pub protocols: Protocols,
}

#[derive(Debug, Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
pub(crate) struct RawAddress {
    ip: [u8; 16],
    port: U16,
    pad: [u8; 2],
    scope: U32,
}

#[derive(Debug, Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
pub(crate) struct RawNodeDescriptor {
    machine: [u8; 16],
    boot: [u8; 16],
    namespaces: U64,
    start_time: U64,
    pid: U32,
    watchdog_ms: U32,
    fences: u8,
    name_bytes: u8,
    address_count: u8,
    is_single_node: u8,
    oldest_protocol: u8,
    newest_protocol: u8,
    has_private_layer: u8,
    pad: u8,
    name: [u8; NAME_BYTES_MAX],
    addresses: [RawAddress; ADDRESS_COUNT_MAX],
}

const _: () = assert!(size_of::<RawNodeDescriptor>() == 320);

impl NodeDescriptor {
    /// Whether the nodes would corrupt the volume as members at the same time, because they run on different hosts and
    /// either has a private layer.
    #[must_use]
    pub fn cannot_share_with(&self, other: &Self) -> bool {
        (self.has_private_layer || other.has_private_layer) && self.host.boot != other.host.boot
    }

    /// Truncates a long name at a character boundary, and drops addresses beyond [`ADDRESS_COUNT_MAX`].
    pub(crate) fn to_raw(&self) -> RawNodeDescriptor {
        let text = self.name.get(..self.name.floor_char_boundary(NAME_BYTES_MAX)).unwrap_or_default().as_bytes();
        let mut addresses = [RawAddress::new_zeroed(); ADDRESS_COUNT_MAX];
        for (to, from) in addresses.iter_mut().zip(&self.addresses) {
            *to = RawAddress {
                ip: from.ip().octets(),
                port: from.port().into(),
                pad: [0; 2],
                scope: from.scope_id().into(),
            };
        }
        RawNodeDescriptor {
            machine: self.host.machine,
            boot: self.host.boot,
            namespaces: self.host.namespaces.into(),
            start_time: self.host.start_time.into(),
            pid: self.host.pid.into(),
            watchdog_ms: U32::new(u32::try_from(self.watchdog.as_ms()).unwrap_or(u32::MAX)),
            fences: self.fences.0,
            name_bytes: u8::try_from(text.len()).unwrap_or(0),
            address_count: u8::try_from(self.addresses.len().min(ADDRESS_COUNT_MAX)).unwrap_or(0),
            is_single_node: self.is_single_node.into(),
            oldest_protocol: self.protocols.oldest,
            newest_protocol: self.protocols.newest,
            has_private_layer: self.has_private_layer.into(),
            pad: 0,
            name: padded(text),
            addresses,
        }
    }

    pub(crate) fn from_raw(raw: &RawNodeDescriptor) -> Result<Self, Flaw> {
        let name = raw.name.get(..usize::from(raw.name_bytes)).ok_or(Flaw::Field("length of the name"))?;
        let name = std::str::from_utf8(name).map_err(|_| Flaw::Field("name"))?;
        if name.chars().any(char::is_control) {
            return Err(Flaw::Field("name"));
        }
        let addresses =
            raw.addresses.get(..usize::from(raw.address_count)).ok_or(Flaw::Field("number of addresses"))?;
        Ok(Self {
            name: name.to_owned(),
            addresses: addresses
                .iter()
                .map(|raw| SocketAddrV6::new(Ipv6Addr::from(raw.ip), raw.port.get(), 0, raw.scope.get()))
                .collect(),
            host: HostProcess {
                machine: raw.machine,
                boot: raw.boot,
                namespaces: raw.namespaces.get(),
                start_time: raw.start_time.get(),
                pid: raw.pid.get(),
            },
            fences: Fences(raw.fences),
            watchdog: Span::ms(u64::from(raw.watchdog_ms.get())),
            is_single_node: raw.is_single_node != 0,
            has_private_layer: raw.has_private_layer != 0,
            protocols: Protocols { oldest: raw.oldest_protocol, newest: raw.newest_protocol },
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn common_protocol_is_the_newest_that_all_nodes_support() {
        let common = |all: &[(u8, u8)]| {
            Protocols::in_common(all.iter().map(|(oldest, newest)| Protocols { oldest: *oldest, newest: *newest }))
        };
        assert_eq!(common(&[(1, 3), (2, 5), (1, 4)]), Some(3));
        assert_eq!(common(&[(1, 2), (2, 3), (3, 4)]), None);
        assert_eq!(common(&[(3, 2)]), None);
    }
}
