//! Status and sense data of a failed SCSI command. Source: SPC-4, 4.5.

use std::fmt;

pub(super) const UNIT_ATTENTION: u8 = 0x06;
pub(super) const ILLEGAL_REQUEST: u8 = 0x05;
const CHECK_CONDITION: u8 = 0x02;
const RESERVATION_CONFLICT: u8 = 0x18;
const TASK_ABORTED: u8 = 0x40;

/// Why a target, or the path to it, did not execute a command.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Refused {
    /// Status of the target.
    pub status: u8,
    /// Status of the host's adapter.
    pub host: u16,
    /// Status of its driver.
    pub driver: u16,
    /// Sense data, in the fixed or the descriptor format.
    pub sense: Vec<u8>,
}

impl Refused {
    /// Sense key, and additional sense code with its qualifier.
    pub(super) fn reason(&self) -> Option<(u8, u16)> {
        let byte = |at: usize| self.sense.get(at).copied();
        let (key, code) = match byte(0)? & 0x7f {
            0x70 | 0x71 => (byte(2)?, [byte(12)?, byte(13)?]),
            0x72 | 0x73 => (byte(1)?, [byte(2)?, byte(3)?]),
            _ => return None,
        };
        Some((key & 0x0f, u16::from_be_bytes(code)))
    }

    /// Whether a retry can succeed: the target reported a unit attention, or aborted the command.
    pub(super) fn is_transient(&self) -> bool {
        self.status == TASK_ABORTED || self.reason().is_some_and(|(key, _)| key == UNIT_ATTENTION)
    }

    pub(super) const fn is_conflict(&self) -> bool {
        self.status == RESERVATION_CONFLICT
    }
}

impl std::error::Error for Refused {}

impl fmt::Display for Refused {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some((key, code)) = self.reason() {
            f.write_str(key_name(key))?;
            if let Some(name) = code_name(code) {
                write!(f, ", {name}")?;
            }
            return write!(f, " (sense {key:x}/{:02x}/{:02x})", code >> 8, code & 0xff);
        }
        let name = match (self.status, self.host) {
            (RESERVATION_CONFLICT, _) => "reservation conflict",
            (CHECK_CONDITION, _) => "check condition without valid sense data",
            (0x08, _) => "the target is busy",
            (0x28, _) => "the target's task set is full",
            (TASK_ABORTED, _) => "the target aborted the command",
            // Linux's DID_* codes.
            (_, 0x01 | 0x04) => "no connection to the target",
            (_, 0x03) => "the command timed out",
            (_, 0x0e | 0x0f) => "the path to the target failed",
            _ => "the command failed",
        };
        write!(f, "{name} (status {:#x}, host {:#x}, driver {:#x})", self.status, self.host, self.driver)
    }
}

const fn key_name(key: u8) -> &'static str {
    match key {
        0x00 => "no sense",
        0x01 => "recovered error",
        0x02 => "not ready",
        0x03 => "medium error",
        0x04 => "hardware error",
        ILLEGAL_REQUEST => "illegal request",
        UNIT_ATTENTION => "unit attention",
        0x07 => "data protect",
        0x0b => "aborted command",
        _ => "check condition",
    }
}

/// The additional sense codes that reservation commands can return.
const fn code_name(code: u16) -> Option<&'static str> {
    Some(match code {
        0x040a => "asymmetric access state transition",
        0x040b => "target port in standby state",
        0x040c => "target port in unavailable state",
        0x0400..=0x04ff => "logical unit not ready",
        0x0800 => "logical unit communication failure",
        0x1a00 => "parameter list length error",
        0x2000 => "invalid command operation code",
        0x2400 => "invalid field in CDB",
        0x2500 => "logical unit not supported",
        0x2600 => "invalid field in parameter list",
        0x2604 => "invalid release of persistent reservation",
        0x2700 => "write protected",
        0x2900..=0x29ff => "power on or reset occurred",
        0x2a03 => "reservations preempted",
        0x2a04 => "reservations released",
        0x2a05 => "registrations preempted",
        0x4400 => "internal target failure",
        0x5502 => "insufficient reservation resources",
        0x5504 => "insufficient registration resources",
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_formats_of_sense_data_are_read() {
        let reason = |sense: &[u8]| Refused { sense: sense.to_owned(), ..Refused::default() }.reason();
        let fixed = [0x70, 0, 0x06, 0, 0, 0, 0, 10, 0, 0, 0, 0, 0x2a, 0x05, 0, 0, 0, 0];
        assert_eq!(reason(&fixed), Some((6, 0x2a05)));
        assert_eq!(reason(&[0x72, 0x05, 0x20, 0, 0, 0, 0, 0]), Some((5, 0x2000)));
        assert_eq!(reason(&fixed[..13]), None);
        assert_eq!(reason(&[]), None);
    }

    #[test]
    fn errors_name_the_sense_data_or_the_status() {
        let text =
            |status, host, sense: &[u8]| Refused { status, host, driver: 0, sense: sense.to_owned() }.to_string();
        assert_eq!(text(2, 0, &[0x72, 5, 0x24, 0]), "illegal request, invalid field in CDB (sense 5/24/00)");
        assert_eq!(text(2, 0, &[0x72, 4, 0x81, 2]), "hardware error (sense 4/81/02)");
        assert_eq!(text(0x18, 0, &[]), "reservation conflict (status 0x18, host 0x0, driver 0x0)");
        assert_eq!(text(0, 0x0f, &[]), "the path to the target failed (status 0x0, host 0xf, driver 0x0)");
    }
}
