//! Checks the fencing methods on real devices and prints one line for each check. Guest tests run it in a virtual
//! machine. **It is destructive**: it overwrites the disk and removes its reservations, and some watchdog checks reset
//! the machine.
//!
//! - `fencing disk KIND ONE[,ONE…] TWO[,TWO…]`: KIND is `scsi` or `nvme`; ONE and TWO are the paths of two initiators
//!   to one disk.
//! - `fencing absent KIND DEVICE`: checks that the probe rejects a device without support for reservations.
//! - `fencing watchdog DEVICE WHAT TIMEOUT_S`: WHAT is `refused`, `petted`, `forgotten` or `killed`. The last two end
//!   with a reset.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // A developer tool: any error ends it.

mod disk;
mod timer;

use std::fs::File;
use std::process::ExitCode;

use node::fence::nvme::{Nvme, NvmeDevice};
use node::fence::scsi::{Scsi, SgDevice};

/// Prints the result of each check, and counts the failures.
pub(crate) struct Report {
    /// The device or method under test, which starts each line.
    subject: String,
    failed: u32,
}

impl Report {
    pub(crate) fn check(&mut self, description: &str, has_passed: bool, observed: impl std::fmt::Display) {
        println!("{} {}: {description}: {observed}", if has_passed { "ok  " } else { "FAIL" }, self.subject);
        self.failed += u32::from(!has_passed);
    }
}

fn open(path: &str) -> File {
    File::options().read(true).write(true).open(path).unwrap_or_else(|error| panic!("{path}: {error}"))
}

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    let mut report = Report { subject: args.get(1).copied().unwrap_or_default().to_owned(), failed: 0 };
    match args[..] {
        ["disk", "scsi", one, two] => disk::check(&mut report, |path| Scsi(SgDevice(open(path))), one, two),
        ["disk", "nvme", one, two] => disk::check(&mut report, |path| Nvme(NvmeDevice(open(path))), one, two),
        ["absent", "scsi", path] => disk::check_unsupported(&mut report, Scsi(SgDevice(open(path)))),
        ["absent", "nvme", path] => disk::check_unsupported(&mut report, Nvme(NvmeDevice(open(path)))),
        ["watchdog", path, scenario, timeout_s] => {
            timer::check(&mut report, path, scenario, timeout_s.parse().expect("seconds"))
        }
        _ => panic!("see the head of this program's source"),
    }
    if report.failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
