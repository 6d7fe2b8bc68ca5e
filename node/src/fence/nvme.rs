//! NVMe reservations, through the passthrough ioctl. The encodings are those of the NVM Express base specification for
//! Reservation Register, Acquire and Report.

// The ioctls have no safe wrappers.
#![allow(unsafe_code)]

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;

use super::FenceError;
use super::reservation::Reservations;

const NAME: &str = "NVMe reservation";
const REGISTER: u8 = 0x0d;
const REPORT: u8 = 0x0e;
const ACQUIRE: u8 = 0x11;
/// The reservation type "write exclusive, all registrants".
const RESERVATION_TYPE: u8 = 5;
const IGNORE_EXISTING_KEY: u32 = 1 << 3;
/// Makes the registration persist through a power loss of the controller.
const PERSIST: u32 = 0b11 << 30;
const RESPONSE_BYTES: usize = 8192;
/// The size of the header and of each entry in the extended report.
const EXTENDED_BYTES: usize = 64;
/// The same for the short report of controllers with 64-bit host identifiers.
const SHORT_BYTES: usize = 24;

/// `struct nvme_passthru_cmd` of `<linux/nvme_ioctl.h>`.
#[repr(C)]
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Command {
    opcode: u8,
    flags: u8,
    pad: u16,
    namespace: u32,
    word2: u32,
    word3: u32,
    metadata: u64,
    data: u64,
    metadata_len: u32,
    data_len: u32,
    word10: u32,
    word11: u32,
    word12: u32,
    word13: u32,
    word14: u32,
    word15: u32,
    timeout_ms: u32,
    result: u32,
}

const _: () = assert!(size_of::<Command>() == 72);

/// The status of a failed command: status code, status code type and flags.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{} (status {:#x})", status_name(self.0), self.0)]
pub struct Refused(pub i32);

/// Status code and type for an invalid command opcode.
const UNKNOWN_COMMAND: i32 = 0x001;
const INVALID_FIELD: i32 = 0x002;
const HOST_ID_FORMAT: i32 = 0x018;
const CONFLICT: i32 = 0x083;
const CODE_AND_TYPE: i32 = 0x7ff;

const fn status_name(status: i32) -> &'static str {
    match status & CODE_AND_TYPE {
        UNKNOWN_COMMAND => "invalid command opcode",
        INVALID_FIELD => "invalid field in command",
        HOST_ID_FORMAT => "host identifier inconsistent format",
        CONFLICT => "reservation conflict",
        0x082 => "namespace not ready",
        0x300..=0x3ff => "the path to the namespace failed",
        _ => "the command failed",
    }
}

/// Code and type of the status with which the controller refused a command.
fn status_of<T>(response: &Result<T, FenceError>) -> Option<i32> {
    let Err(FenceError::Io { source, .. }) = response else { return None };
    source.get_ref()?.downcast_ref::<Refused>().map(|Refused(status)| status & CODE_AND_TYPE)
}

/// The transport that submits commands to a controller.
pub trait Carrier {
    /// Runs `command`; the controller reads or writes `data`.
    ///
    /// # Errors
    /// The ioctl failed, or the status was not success.
    fn run(&mut self, command: Command, data: &mut [u8]) -> io::Result<()>;
}

fn register(action: u32, flags: u32) -> Command {
    Command { opcode: REGISTER, word10: action | flags, ..Command::default() }
}

fn acquire(action: u32) -> Command {
    Command { opcode: ACQUIRE, word10: action | u32::from(RESERVATION_TYPE) << 8, ..Command::default() }
}

fn report(is_extended: bool) -> Command {
    let words = u32::try_from(RESPONSE_BYTES / 4 - 1).unwrap_or(0);
    Command { opcode: REPORT, word10: words, word11: u32::from(is_extended), ..Command::default() }
}

fn keys(first: u64, second: u64) -> [u8; 16] {
    let mut bytes = [0; 16];
    bytes[..8].copy_from_slice(&first.to_le_bytes());
    bytes[8..].copy_from_slice(&second.to_le_bytes());
    bytes
}

/// Returns the reservation type (0 if there is none) and all keys of a report. `None` if the report is truncated.
fn parse_report(response: &[u8], is_extended: bool) -> Option<(u8, Vec<u64>)> {
    let (size, key) = if is_extended { (EXTENDED_BYTES, 8..16) } else { (SHORT_BYTES, 16..24) };
    let kind = *response.get(4)?;
    let count = usize::from(u16::from_le_bytes(response.get(5..7)?.try_into().ok()?));
    let entries = response.get(size..size.checked_add(count.checked_mul(size)?)?)?.chunks_exact(size);
    let keys = entries.map(|entry| entry.get(key.clone())?.try_into().ok().map(u64::from_le_bytes));
    Some((kind, keys.collect::<Option<_>>()?))
}

/// One path to an NVMe namespace.
pub struct Nvme<C>(pub C);

impl<C: Carrier> Nvme<C> {
    fn run(&mut self, command: Command, data: &mut [u8], step: &'static str) -> Result<(), FenceError> {
        self.0.run(command, data).map_err(|source| {
            let unusable = |reason: &str| FenceError::Unusable { method: NAME, reason: reason.to_owned() };
            match source.get_ref().and_then(|inner| inner.downcast_ref::<Refused>()) {
                Some(Refused(status)) if status & CODE_AND_TYPE == UNKNOWN_COMMAND => {
                    unusable("the controller does not support reservations")
                }
                None if source.raw_os_error() == Some(libc::ENOTTY) => unusable("not an NVMe namespace"),
                _ => FenceError::Io { method: NAME, doing: step, source },
            }
        })
    }

    fn report(&mut self) -> Result<(u8, Vec<u64>), FenceError> {
        let mut response = vec![0; RESPONSE_BYTES];
        let mut read = |is_extended| self.run(report(is_extended), &mut response, "cannot read the reservation report");
        let extended = read(true);
        let is_extended = status_of(&extended) != Some(HOST_ID_FORMAT);
        if is_extended { extended } else { read(false) }?;
        let reason = "the reservation report is truncated".to_owned();
        parse_report(&response, is_extended).ok_or(FenceError::NotConfirmed { method: NAME, reason })
    }

    fn set_key(&mut self, key: u64, persistence: u32) -> Result<(), FenceError> {
        // A registered host must replace its key (action 2), and an unregistered one must register (action 0).
        let flags = IGNORE_EXISTING_KEY | persistence;
        self.run(register(2, flags), &mut keys(0, key), "cannot replace the key")
            .or_else(|_| self.run(register(0, flags), &mut keys(0, key), "cannot register"))
    }
}

impl<C: Carrier> Reservations for Nvme<C> {
    fn register(&mut self, key: u64) -> Result<(), FenceError> {
        let response = self.set_key(key, PERSIST);
        // The namespace cannot keep reservations through a power loss.
        if status_of(&response) == Some(INVALID_FIELD) { self.set_key(key, 0) } else { response }
    }

    /// Replaces the key with itself, which conflicts unless this host has that key.
    fn has_key(&mut self, key: u64) -> Result<bool, FenceError> {
        let response = self.run(register(2, 0), &mut keys(key, key), "cannot verify the registration");
        if status_of(&response) == Some(CONFLICT) { Ok(false) } else { response.map(|()| true) }
    }

    fn unregister(&mut self, key: u64) -> Result<(), FenceError> {
        self.run(register(1, 0), &mut keys(key, 0), "cannot unregister")
    }

    fn reserve(&mut self, key: u64) -> Result<(), FenceError> {
        if self.is_reserved()? {
            return Ok(());
        }
        self.run(acquire(0), &mut keys(key, 0), "cannot reserve the namespace")
    }

    fn preempt_and_abort(&mut self, key: u64, victim: u64) -> Result<(), FenceError> {
        self.run(acquire(2), &mut keys(key, victim), "preempt and abort failed")
    }

    fn preempt(&mut self, key: u64, victim: u64) -> Result<(), FenceError> {
        self.run(acquire(1), &mut keys(key, victim), "preempt failed")
    }

    fn aborts_writes(&self) -> bool {
        true
    }

    fn keys(&mut self) -> Result<Vec<u64>, FenceError> {
        Ok(self.report()?.1)
    }

    fn is_reserved(&mut self) -> Result<bool, FenceError> {
        Ok(self.report()?.0 == RESERVATION_TYPE)
    }
}

const NVME_IOCTL_ID: libc::c_ulong = 0x4e40;
const NVME_IOCTL_IO_CMD: libc::c_ulong = 0xc048_4e43;

/// The device file of a namespace, opened for writing. It represents one path.
pub struct NvmeDevice(pub File);

impl Carrier for NvmeDevice {
    fn run(&mut self, mut command: Command, data: &mut [u8]) -> io::Result<()> {
        // SAFETY: this ioctl takes no argument and returns a number.
        let namespace = unsafe { libc::ioctl(self.0.as_raw_fd(), NVME_IOCTL_ID) };
        // Other drivers reject an unknown ioctl with various errors, so any failure means "not NVMe".
        let not_nvme = |_| io::Error::from_raw_os_error(libc::ENOTTY);
        command.namespace = u32::try_from(namespace).map_err(not_nvme)?;
        command.data_len = u32::try_from(data.len()).map_err(|_| io::Error::from(io::ErrorKind::InvalidInput))?;
        command.data = data.as_mut_ptr().expose_provenance() as u64;
        // `timeout_ms` stays 0, the driver's I/O timeout. A shorter one would reset the controller during a routine
        // stall.
        //
        // SAFETY: the kernel reads and writes the command, and `data_len` bytes at `data`; both live until it returns.
        match unsafe { libc::ioctl(self.0.as_raw_fd(), NVME_IOCTL_IO_CMD, &raw mut command) } {
            -1 => Err(io::Error::last_os_error()),
            0 => Ok(()),
            status => Err(io::Error::other(Refused(status))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_are_encoded_as_in_the_specification() {
        let words = |command: Command| (command.opcode, command.word10, command.word11);
        assert_eq!(words(register(0, IGNORE_EXISTING_KEY | PERSIST)), (0x0d, 0xc000_0008, 0));
        assert_eq!(words(register(2, IGNORE_EXISTING_KEY | PERSIST)), (0x0d, 0xc000_000a, 0));
        assert_eq!(words(register(1, 0)), (0x0d, 1, 0));
        assert_eq!(words(acquire(0)), (0x11, 0x500, 0));
        assert_eq!(words(acquire(2)), (0x11, 0x502, 0));
        assert_eq!(words(report(true)), (0x0e, 2047, 1));
        assert_eq!(keys(1, 0x0203), [1, 0, 0, 0, 0, 0, 0, 0, 3, 2, 0, 0, 0, 0, 0, 0]);
    }

    #[test]
    fn complete_report_is_parsed_and_truncated_one_is_rejected() {
        let mut response = vec![0; 192];
        (response[4], response[5]) = (5, 2);
        response[72..80].copy_from_slice(&11_u64.to_le_bytes());
        response[136..144].copy_from_slice(&12_u64.to_le_bytes());
        assert_eq!(parse_report(&response, true), Some((5, vec![11, 12])));
        assert_eq!(parse_report(&response[..191], true), None);
        assert_eq!(parse_report(&[0; 64], true), Some((0, vec![])));
        assert_eq!(parse_report(&[], true), None);
    }

    /// A controller with 64-bit host identifiers that supports neither persistence nor preempt and abort.
    #[derive(Default)]
    struct Minimal {
        own: Option<u64>,
        other: Option<u64>,
    }

    impl Carrier for Minimal {
        fn run(&mut self, command: Command, data: &mut [u8]) -> io::Result<()> {
            let refuse = |status: i32| Err(io::Error::other(Refused(0x4000 | status)));
            let key = |at: usize| Some(u64::from_le_bytes(data[at..at + 8].try_into().unwrap()));
            let ignores_key = command.word10 & IGNORE_EXISTING_KEY != 0;
            match (command.opcode, command.word10 & 7) {
                (REPORT, _) if command.word11 == 1 => return refuse(HOST_ID_FORMAT),
                (REPORT, _) => {
                    data[4] = RESERVATION_TYPE;
                    for (index, key) in self.own.iter().chain(&self.other).enumerate() {
                        data[5] += 1;
                        data[40 + 24 * index..][..8].copy_from_slice(&key.to_le_bytes());
                    }
                }
                (REGISTER, _) if command.word10 & PERSIST != 0 => return refuse(INVALID_FIELD),
                (REGISTER, 0) => self.own = key(8),
                (REGISTER, 2) if self.own.is_some() && (ignores_key || self.own == key(0)) => self.own = key(8),
                (ACQUIRE, 2) => return refuse(INVALID_FIELD),
                (ACQUIRE, 1) if self.other == key(8) => self.other = None,
                _ => return refuse(CONFLICT),
            }
            Ok(())
        }
    }

    #[test]
    fn a_controller_with_only_the_short_report_and_plain_preempt_fences_with_a_drain() {
        use crate::fence::reservation::{Preempted, ReservationFence};

        let mut fence = ReservationFence::new(vec![Box::new(Nvme(Minimal { own: None, other: Some(22) }))], 0);
        fence.renew(11).unwrap();
        assert_eq!(fence.keys().unwrap(), [11, 22]);
        assert_eq!(fence.unregistered_paths(), [0_usize; 0]);
        assert_eq!(fence.preempt(22).unwrap(), Preempted::Draining);
        assert_eq!(fence.keys().unwrap(), [11]);
        assert_eq!(Refused(0x4083).to_string(), "reservation conflict (status 0x4083)");
    }
}
