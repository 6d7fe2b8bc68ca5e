//! SCSI-3 persistent reservations, through the SCSI generic ioctl. The encodings are those of SPC-4: 6.15 and 6.16 for
//! the commands, and 4.5 for sense data.

// The ioctls have no safe wrappers.
#![allow(unsafe_code)]

mod identity;
mod sense;

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileTypeExt, MetadataExt};

use sense::ILLEGAL_REQUEST;

use super::FenceError;
use super::reservation::Reservations;
pub use sense::Refused;

const NAME: &str = "SCSI reservation";
const IN: u8 = 0x5e;
const OUT: u8 = 0x5f;
const PARAMETER_BYTES: usize = 24;
/// The reservation type "write exclusive, all registrants", with the scope of the logical unit.
const RESERVATION_TYPE: u8 = 0x07;
/// Makes the registration persist through a power loss of the target.
const APTPL: u8 = 0x01;
/// The registration applies to all target ports. Some arrays accept no other.
const ALL_TG_PT: u8 = 0x04;
/// Flags of a registration, in order of preference. The last APTPL value that a target receives applies to all its
/// keys.
const REGISTER_FLAGS: [u8; 4] = [APTPL, APTPL | ALL_TG_PT, 0, ALL_TG_PT];
/// The size of the response buffer, enough for 1023 keys.
const RESPONSE_BYTES: u16 = 8192;
/// The kernel's default timeout for the I/O of a SCSI disk.
const TIMEOUT_DEFAULT_MS: u32 = 30_000;
/// The maximum number of attempts for a command. A target reports one pending unit attention per attempt instead of
/// executing the command.
const ATTEMPTS_MAX: usize = 16;
/// Sense key and additional sense code: invalid command operation code.
const UNKNOWN_COMMAND: (u8, u16) = (ILLEGAL_REQUEST, 0x2000);
/// Not ready, logical unit communication failure: LIO's response if it lacks the directory for persistent
/// registrations.
const CANNOT_STORE: (u8, u16) = (0x02, 0x0800);
/// Invalid field in CDB: the response to an unsupported service action.
const UNKNOWN_ACTION: (u8, u16) = (ILLEGAL_REQUEST, 0x2400);

/// Service actions of PERSISTENT RESERVE IN.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
enum InAction {
    ReadKeys = 0,
    ReadReservation = 1,
}

/// Service actions of PERSISTENT RESERVE OUT.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
enum OutAction {
    Register = 0,
    Reserve = 1,
    Release = 2,
    Preempt = 4,
    PreemptAndAbort = 5,
    RegisterAndIgnoreExistingKey = 6,
}

fn refused(error: &io::Error) -> Option<&Refused> {
    error.get_ref()?.downcast_ref()
}

fn reason(error: &io::Error) -> Option<(u8, u16)> {
    refused(error)?.reason()
}

/// The transport that submits commands to a target. If the status is not GOOD, the error holds a [`Refused`].
pub trait Carrier {
    /// Sends a command with data for the target.
    ///
    /// # Errors
    /// The ioctl failed, or the status was not GOOD.
    fn send(&mut self, command: &[u8], data: &[u8]) -> io::Result<()>;

    /// Sends a command that returns data. Returns the number of bytes received.
    ///
    /// # Errors
    /// As above.
    fn fetch(&mut self, command: &[u8], response: &mut [u8]) -> io::Result<usize>;
}

fn command_in(action: InAction) -> [u8; 10] {
    let len = RESPONSE_BYTES.to_be_bytes();
    [IN, action as u8, 0, 0, 0, 0, 0, len[0], len[1], 0]
}

fn command_out(action: OutAction) -> [u8; 10] {
    let kind = if matches!(action, OutAction::Register | OutAction::RegisterAndIgnoreExistingKey) {
        0
    } else {
        RESERVATION_TYPE
    };
    [OUT, action as u8, kind, 0, 0, 0, 0, 0, 24, 0]
}

fn parameters(action: OutAction, key: u64, other: u64, flags: u8) -> [u8; PARAMETER_BYTES] {
    let mut bytes = [0; PARAMETER_BYTES];
    bytes[..8].copy_from_slice(&key.to_be_bytes());
    bytes[8..16].copy_from_slice(&other.to_be_bytes());
    if matches!(action, OutAction::Register | OutAction::RegisterAndIgnoreExistingKey) {
        bytes[20] = flags;
    }
    bytes
}

fn be32(bytes: &[u8], at: usize) -> Option<usize> {
    let field: [u8; 4] = bytes.get(at..at + 4)?.try_into().ok()?;
    usize::try_from(u32::from_be_bytes(field)).ok()
}

/// The keys in a response to READ KEYS. `None` if it is truncated, because the absence of a key would then prove
/// nothing.
fn parse_keys(response: &[u8]) -> Option<Vec<u64>> {
    let len = be32(response, 4)?;
    let keys = response.get(8..8_usize.checked_add(len)?)?;
    Some(keys.as_chunks::<8>().0.iter().map(|key| u64::from_be_bytes(*key)).collect())
}

/// The reservation type in a response to READ RESERVATION. `Some(None)` if there is no reservation, `None` if the
/// response is truncated.
fn parse_reservation(response: &[u8]) -> Option<Option<u8>> {
    if be32(response, 4)? == 0 {
        return Some(None);
    }
    response.get(21).map(|scope_and_type| Some(*scope_and_type))
}

/// One path to a SCSI disk.
pub struct Scsi<C>(pub C);

impl<C: Carrier> Scsi<C> {
    fn reserve_out(&mut self, action: OutAction, key: u64, other: u64, step: &'static str) -> Result<(), FenceError> {
        self.send(action, &parameters(action, key, other, 0)).map_err(|source| failed(step, source))
    }

    /// Sends a registering command with the first flags that the target accepts. A path error does not change the
    /// flags.
    fn send_register(&mut self, action: OutAction, key: u64, new_key: u64) -> io::Result<()> {
        let mut response = Ok(());
        for flags in REGISTER_FLAGS {
            response = self.send(action, &parameters(action, key, new_key, flags));
            match response.as_ref().err().and_then(reason) {
                Some(UNKNOWN_COMMAND) => break,
                Some((ILLEGAL_REQUEST, _) | CANNOT_STORE) => {}
                _ => break,
            }
        }
        response
    }

    fn send(&mut self, action: OutAction, parameters: &[u8]) -> io::Result<()> {
        with_retry(|| self.0.send(&command_out(action), parameters))
    }

    fn response(&mut self, action: InAction, step: &'static str) -> Result<Vec<u8>, FenceError> {
        let mut response = vec![0; usize::from(RESPONSE_BYTES)];
        let received = with_retry(|| self.0.fetch(&command_in(action), &mut response));
        response.truncate(received.map_err(|source| failed(step, source))?);
        Ok(response)
    }
}

/// Sends a command, and retries after a unit attention or an abort, up to `ATTEMPTS_MAX` attempts in all.
fn with_retry<T>(mut send: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    let mut response = send();
    for _ in 1..ATTEMPTS_MAX {
        match &response {
            Err(error) if refused(error).is_some_and(Refused::is_transient) => response = send(),
            _ => break,
        }
    }
    response
}

fn failed(step: &'static str, source: io::Error) -> FenceError {
    let unusable = |reason: &str| FenceError::Unusable { method: NAME, reason: reason.to_owned() };
    match reason(&source) {
        Some(UNKNOWN_COMMAND) => return unusable("the disk does not support persistent reservations"),
        Some(CANNOT_STORE) => {
            return unusable(
                "the disk cannot persist registrations (a Linux target needs the directory /var/target/pr)",
            );
        }
        _ => {}
    }
    if source.raw_os_error() == Some(libc::ENOTTY) {
        return unusable("not a SCSI disk");
    }
    FenceError::Io { method: NAME, doing: step, source }
}

fn truncated(what: &str) -> FenceError {
    FenceError::NotConfirmed { method: NAME, reason: format!("the response to {what} is truncated") }
}

impl<C: Carrier> Reservations for Scsi<C> {
    fn register(&mut self, key: u64) -> Result<(), FenceError> {
        self.send_register(OutAction::RegisterAndIgnoreExistingKey, 0, key)
            .map_err(|source| failed("cannot register", source))
    }

    fn unregister(&mut self, key: u64) -> Result<(), FenceError> {
        self.send_register(OutAction::Register, key, 0).map_err(|source| failed("cannot unregister", source))
    }

    /// Replaces the key with itself, which conflicts unless the path has that key.
    fn has_key(&mut self, key: u64) -> Result<bool, FenceError> {
        match self.send_register(OutAction::Register, key, key) {
            Ok(()) => Ok(true),
            Err(error) if refused(&error).is_some_and(Refused::is_conflict) => Ok(false),
            Err(source) => Err(failed("cannot verify the registration", source)),
        }
    }

    fn reserve(&mut self, key: u64) -> Result<(), FenceError> {
        if self.is_reserved()? {
            return Ok(());
        }
        self.reserve_out(OutAction::Reserve, key, 0, "cannot reserve the disk")
    }

    fn preempt_and_abort(&mut self, key: u64, victim: u64) -> Result<(), FenceError> {
        // If the victim holds the reservation, LIO aborts the commands of all initiators. It waits for them in the
        // thread that receives from this session, and so can deadlock until the target is rebooted.
        if self.is_lio()? {
            return self.preempt(key, victim);
        }
        self.reserve_out(OutAction::PreemptAndAbort, key, victim, "PREEMPT AND ABORT failed")
    }

    fn preempt(&mut self, key: u64, victim: u64) -> Result<(), FenceError> {
        // tgt keeps the reservation in the registration that created it, and goes on using that after a PREEMPT has
        // freed it. Reserving again moves the reservation to this path's registration.
        if self.is_tgt()? && self.is_reserved()? {
            self.reserve_out(OutAction::Release, key, 0, "cannot release the reservation")?;
            self.reserve_out(OutAction::Reserve, key, 0, "cannot reserve the disk")?;
        }
        self.reserve_out(OutAction::Preempt, key, victim, "PREEMPT failed")
    }

    /// Preempts the unused key. A target that supports the command responds with a reservation conflict.
    fn can_preempt(&mut self, key: u64, unused: u64) -> Result<bool, FenceError> {
        for action in [OutAction::PreemptAndAbort, OutAction::Preempt] {
            match self.send(action, &parameters(action, key, unused, 0)) {
                Err(error) if matches!(reason(&error), Some(UNKNOWN_ACTION | UNKNOWN_COMMAND)) => {}
                Err(error) if reason(&error).is_none() && !refused(&error).is_some_and(Refused::is_conflict) => {
                    return Err(failed("cannot test PREEMPT", error));
                }
                _ => return Ok(true),
            }
        }
        Ok(false)
    }

    fn keys(&mut self) -> Result<Vec<u64>, FenceError> {
        let response = self.response(InAction::ReadKeys, "cannot read the registered keys")?;
        parse_keys(&response).ok_or_else(|| truncated("READ KEYS"))
    }

    fn is_reserved(&mut self) -> Result<bool, FenceError> {
        let response = self.response(InAction::ReadReservation, "cannot read the reservation")?;
        Ok(parse_reservation(&response).ok_or_else(|| truncated("READ RESERVATION"))? == Some(RESERVATION_TYPE))
    }
}

/// `struct sg_io_hdr` of `<scsi/sg.h>`.
#[repr(C)]
struct SgIo {
    interface_id: libc::c_int,
    direction: libc::c_int,
    command_len: u8,
    sense_len_max: u8,
    iovec_count: u16,
    data_len: u32,
    data: *mut u8,
    command: *const u8,
    sense: *mut u8,
    timeout_ms: u32,
    flags: u32,
    pack_id: libc::c_int,
    user: *mut u8,
    status: u8,
    masked_status: u8,
    message_status: u8,
    sense_len: u8,
    host_status: u16,
    driver_status: u16,
    residual: libc::c_int,
    duration_ms: u32,
    info: u32,
}

#[cfg(target_pointer_width = "64")]
const _: () = assert!(size_of::<SgIo>() == 88);

const SG_IO: libc::c_ulong = 0x2285;
const TO_DEVICE: libc::c_int = -2;
const FROM_DEVICE: libc::c_int = -3;

/// The device file of a SCSI disk, opened for writing. It represents one path.
pub struct SgDevice(pub File);

/// The timeout in a device's `timeout` attribute, which counts seconds.
fn timeout_ms(attribute: &str) -> Option<u32> {
    attribute.trim().parse::<u32>().ok().filter(|seconds| *seconds > 0)?.checked_mul(1000)
}

impl SgDevice {
    /// The timeout of the device's ordinary I/O. A shorter one would start SCSI error recovery, which can reset the
    /// logical unit for all nodes, during a stall that this I/O waits out.
    fn timeout_ms(&self) -> u32 {
        let configured = self.0.metadata().ok().and_then(|metadata| {
            let class = if metadata.file_type().is_char_device() { "char" } else { "block" };
            let major = libc::major(metadata.rdev());
            let minor = libc::minor(metadata.rdev());
            // A partition has the attribute in its parent.
            ["device", "../device"].iter().find_map(|device| {
                timeout_ms(&std::fs::read_to_string(format!("/sys/dev/{class}/{major}:{minor}/{device}/timeout")).ok()?)
            })
        });
        configured.unwrap_or(TIMEOUT_DEFAULT_MS)
    }

    fn run(&mut self, command: &[u8], data: *mut u8, len: usize, direction: libc::c_int) -> io::Result<usize> {
        let invalid = |_| io::Error::from(io::ErrorKind::InvalidInput);
        let mut sense = [0_u8; 32];
        let mut request = SgIo {
            interface_id: libc::c_int::from(b'S'),
            direction,
            command_len: u8::try_from(command.len()).map_err(invalid)?,
            sense_len_max: 32,
            iovec_count: 0,
            data_len: u32::try_from(len).map_err(invalid)?,
            data,
            command: command.as_ptr(),
            sense: sense.as_mut_ptr(),
            timeout_ms: self.timeout_ms(),
            flags: 0,
            pack_id: 0,
            user: std::ptr::null_mut(),
            status: 0,
            masked_status: 0,
            message_status: 0,
            sense_len: 0,
            host_status: 0,
            driver_status: 0,
            residual: 0,
            duration_ms: 0,
            info: 0,
        };
        // SAFETY: the kernel reads the header and the command, and reads or writes `len` bytes at `data` and up to 32
        // at `sense`; all of them live until the call returns.
        let response = unsafe { libc::ioctl(self.0.as_raw_fd(), SG_IO, &raw mut request) };
        if response == -1 {
            return Err(io::Error::last_os_error());
        }
        if request.status != 0 || request.host_status != 0 || request.driver_status & 0x0f != 0 {
            return Err(io::Error::other(Refused {
                status: request.status,
                host: request.host_status,
                driver: request.driver_status,
                sense: sense.get(..usize::from(request.sense_len).min(18)).unwrap_or_default().to_owned(),
            }));
        }
        Ok(len.saturating_sub(usize::try_from(request.residual).unwrap_or(0)))
    }
}

impl Carrier for SgDevice {
    fn send(&mut self, command: &[u8], data: &[u8]) -> io::Result<()> {
        // The cast is sound because the kernel only reads data that goes to the device.
        self.run(command, data.as_ptr().cast_mut(), data.len(), TO_DEVICE).map(drop)
    }

    fn fetch(&mut self, command: &[u8], response: &mut [u8]) -> io::Result<usize> {
        self.run(command, response.as_mut_ptr(), response.len(), FROM_DEVICE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_are_encoded_as_in_the_standard() {
        assert_eq!(command_in(InAction::ReadKeys), [0x5e, 0, 0, 0, 0, 0, 0, 0x20, 0, 0]);
        assert_eq!(command_in(InAction::ReadReservation), [0x5e, 1, 0, 0, 0, 0, 0, 0x20, 0, 0]);
        assert_eq!(command_out(OutAction::RegisterAndIgnoreExistingKey), [0x5f, 6, 0, 0, 0, 0, 0, 0, 0x18, 0]);
        assert_eq!(command_out(OutAction::Register), [0x5f, 0, 0, 0, 0, 0, 0, 0, 0x18, 0]);
        assert_eq!(command_out(OutAction::Reserve), [0x5f, 1, 7, 0, 0, 0, 0, 0, 0x18, 0]);
        assert_eq!(command_out(OutAction::PreemptAndAbort), [0x5f, 5, 7, 0, 0, 0, 0, 0, 0x18, 0]);
        assert_eq!(
            parameters(OutAction::PreemptAndAbort, 0x0102_0304_0506_0708, 0x1112_1314_1516_1718, APTPL),
            [1, 2, 3, 4, 5, 6, 7, 8, 0x11, 0x12, 0x13, 0x14, 0x15, 0x16, 0x17, 0x18, 0, 0, 0, 0, 0, 0, 0, 0]
        );
        let registering = parameters(OutAction::RegisterAndIgnoreExistingKey, 0, 0xff, APTPL);
        assert_eq!(registering, [0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0xff, 0, 0, 0, 0, 1, 0, 0, 0]);
    }

    #[test]
    fn complete_responses_are_parsed_and_truncated_ones_are_rejected() {
        let mut response = vec![0, 0, 0, 9, 0, 0, 0, 16];
        response.extend(5_u64.to_be_bytes());
        response.extend(7_u64.to_be_bytes());
        assert_eq!(parse_keys(&response), Some(vec![5, 7]));
        assert_eq!(parse_keys(&response[..20]), None);
        assert_eq!(parse_keys(&[0; 8]), Some(vec![]));
        assert_eq!(parse_keys(&[0xff; 8]), None);
        assert_eq!(parse_reservation(&[0; 8]), Some(None));
        let mut held = vec![0; 24];
        (held[7], held[21]) = (16, 7);
        assert_eq!(parse_reservation(&held), Some(Some(7)));
        assert_eq!(parse_reservation(&held[..12]), None);
    }
}
