//! The options of mkfs.gfs2. Those without effect in lunfs are validated, so that a typing error is still reported.

use std::ffi::OsStr;
use std::path::Path;

use clap::Args;
use clap::builder::TypedValueParser;
use fs_core::format::superblock::{FORMAT_MAX, FORMAT_MIN};
use mkfs::stripe::{Stripe, WIDTH_BYTES_MAX};
use support::units::size;

use super::topology;

/// Options accepted for compatibility with mkfs.gfs2.
#[derive(Debug, Args)]
pub(super) struct Gfs2Options {
    /// Lock protocol; accepted for compatibility with mkfs.gfs2 and ignored
    #[arg(short = 'p', value_name = "PROTO", hide_short_help = true)]
    protocol: Option<String>,
    /// Lock table; accepted for compatibility with mkfs.gfs2 and ignored
    #[arg(short = 't', value_name = "TABLE", hide_short_help = true)]
    table: Option<String>,
    /// Size of each quota change file; accepted for compatibility with mkfs.gfs2 and ignored
    #[arg(short = 'c', value_name = "SIZE", value_parser = size::bytes_or_mib, hide_short_help = true)]
    quota_change_bytes: Option<u64>,
    /// Extended options: sunit=BYTES and swidth=BYTES give the RAID stripe unit and width to align resource groups to
    /// [default: as the device reports]; align=0 turns alignment off; format=N is ignored. "-o help" prints this help
    #[arg(short = 'o', value_name = "KEY=VALUE", value_delimiter = ',', value_parser = ExtendedParser, hide_short_help = true)]
    extended: Vec<Extended>,
    /// Same as -v, for compatibility with mkfs.gfs2
    #[arg(short = 'D', hide_short_help = true)]
    pub(super) debug: bool,
}

impl Gfs2Options {
    /// One warning for each ignored option that would have changed the result of mkfs.gfs2.
    pub(super) fn warnings(&self) -> impl Iterator<Item = &'static str> {
        [
            (self.protocol.is_some(), "-p is ignored: lunfs uses its own lock protocol"),
            (self.table.is_some(), "-t is ignored: lunfs needs no cluster name; use -L to set a label"),
            (
                self.quota_change_bytes.is_some_and(|it| it != 1 << 20),
                "-c is ignored: quota change files are always 1 MiB",
            ),
            (self.extended.contains(&Extended::OldFormat), "-o format is ignored: lunfs creates format 1802"),
        ]
        .into_iter()
        .filter_map(|(applies, warning)| applies.then_some(warning))
    }

    /// The stripe to align to. The error is a warning, because release 0.1.0 accepts any values.
    pub(super) fn stripe(&self, device: &Path) -> Result<Option<Stripe>, String> {
        let mut unit = None;
        let mut width = None;
        let mut aligns = true;
        for item in &self.extended {
            match *item {
                Extended::StripeUnit(bytes) => unit = Some(bytes),
                Extended::StripeWidth(bytes) => width = Some(bytes),
                Extended::Align(is_on) => aligns = is_on,
                Extended::OldFormat | Extended::NoEffect => {}
            }
        }
        if !aligns {
            return Ok(None);
        }
        if (unit, width) == (None, None) {
            return Ok(topology::stripe(device));
        }
        unit.zip(width).and_then(|(unit, width)| Stripe::new(unit, width, 0)).map(Some).ok_or_else(|| {
            format!(
                "-o sunit and swidth are ignored: specify both, sunit as a multiple of 4 KiB, and swidth as a multiple \
                 of sunit of at most {} MiB",
                WIDTH_BYTES_MAX >> 20
            )
        })
    }
}

/// One item of `-o`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Extended {
    StripeUnit(u64),
    StripeWidth(u64),
    Align(bool),
    OldFormat,
    NoEffect,
}

fn extended(text: &str) -> Result<Extended, String> {
    match text.split_once('=') {
        Some(("sunit", value)) => size::bytes(value).map(Extended::StripeUnit),
        Some(("swidth", value)) => size::bytes(value).map(Extended::StripeWidth),
        Some(("align", value @ ("0" | "1"))) => Ok(Extended::Align(value == "1")),
        Some(("format", value)) => match value.parse() {
            Ok(FORMAT_MAX) => Ok(Extended::NoEffect),
            Ok(FORMAT_MIN) => Ok(Extended::OldFormat),
            _ => Err(format!("the format must be {FORMAT_MIN} or {FORMAT_MAX}")),
        },
        _ => Err("expected sunit=BYTES, swidth=BYTES, align=0|1, format=N or help".to_owned()),
    }
}

/// Handles `-o help` during parsing, so that it needs no DEVICE.
#[derive(Clone)]
struct ExtendedParser;

impl TypedValueParser for ExtendedParser {
    type Value = Extended;

    fn parse_ref(
        &self,
        command: &clap::Command,
        arg: Option<&clap::Arg>,
        value: &OsStr,
    ) -> Result<Extended, clap::Error> {
        if value == "help" {
            // clap returns help as an error with exit status 0.
            command.clone().try_get_matches_from([command.get_name(), "--help"])?;
        }
        extended.parse_ref(command, arg, value)
    }
}
