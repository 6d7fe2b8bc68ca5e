//! Checks that the volume's fstab lines can mount it, and make systemd wait for the network and for a slow takeover.

use std::path::Path;

use mounts::client::ResolvedSpec;
use mounts::fstab::{self, Line};

use super::{Finding, OptionParser};
use crate::text::escape;

const CHECK: &str = "fstab";
const TIMEOUT_OPTION: &str = "x-systemd.mount-timeout=";
/// A mount at boot waits this long for its peers.
const TIMEOUT_MIN_S: f64 = 870.0;
/// The units of systemd.time(7), in seconds.
const UNITS: [(&[&str], f64); 9] = [
    (&["us", "usec", "µs"], 1e-6),
    (&["ms", "msec"], 1e-3),
    (&["", "s", "sec", "second", "seconds"], 1.0),
    (&["m", "min", "minute", "minutes"], 60.0),
    (&["h", "hr", "hour", "hours"], 3600.0),
    (&["d", "day", "days"], 86_400.0),
    (&["w", "week", "weeks"], 604_800.0),
    (&["M", "month", "months"], 2_629_800.0),
    (&["y", "year", "years"], 31_557_600.0),
];

/// Finds nothing if fstab is readable and does not list `device`.
pub(super) fn check(device: &Path, parser: OptionParser) -> Vec<Finding> {
    let Ok(lines) = fstab::all_lines() else { return vec![Finding::skipped(CHECK, "findmnt cannot be run.")] };
    // The source of any other line may be on a server that does not respond.
    let may_be_volume =
        |line: &&Line| line.is_ours() || line.disk().is_some() || ["gfs2", "auto"].contains(&&*line.kind);
    let names_device = |line: &&Line| match ResolvedSpec::find(Path::new(&line.source)) {
        Ok(ResolvedSpec::Mounted(daemon)) => daemon.device() == device,
        Ok(ResolvedSpec::Device(path)) => path == device,
        Err(_) => false,
    };
    let lines = lines.iter().filter(may_be_volume).filter(names_device);
    lines.flat_map(|line| check_line(line, fstab::has_generator(), parser)).chain(check_line_ends()).collect()
}

pub(super) fn check_line_ends() -> Option<Finding> {
    let detail = fstab::check_line_ends().err()?;
    let remedy = "Convert the line ends to LF, and run: systemctl daemon-reload";
    Some(Finding::problem(CHECK, format!("{}.", escape(detail.as_bytes())), remedy))
}

fn check_line(line: &Line, has_generator: bool, parser: OptionParser) -> Vec<Finding> {
    let target = escape(line.target.as_bytes());
    let correct = "Correct the line, and run: systemctl daemon-reload";
    if !line.is_ours() {
        let kind = escape(line.kind.as_bytes());
        let detail = format!("The line of {target} has the type {kind}, so the boot does not mount it with lunfs.");
        return vec![Finding::warning(CHECK, detail, "Change the type to lunfs, and run: systemctl daemon-reload")];
    }
    let describe =
        |verdict: &str, text: String| format!("The line of {target} {verdict}: {}.", escape(text.as_bytes()));
    let mut findings = match parser(&line.options) {
        Ok(risk) => Vec::from_iter(risk.map(|risk| Finding::warning(CHECK, describe("has a risk", risk), correct))),
        Err(refusal) => return vec![Finding::problem(CHECK, describe("cannot mount", refusal), correct)],
    };
    if line.is_single() {
        findings.push(Finding::ok(CHECK, format!("{target} is mounted in single-node mode, and waits for no peer.")));
        return findings;
    }
    if !line.has("_netdev") {
        let detail = format!("The line of {target} lacks _netdev, so the boot may mount it before the network is up.");
        findings.push(Finding::warning(CHECK, detail, "Add _netdev to its options, and run: systemctl daemon-reload"));
    }
    // systemd uses the last value, ignores an invalid one, and takes 0 for no limit.
    let timeout = line.options.rsplit(',').find_map(|option| option.strip_prefix(TIMEOUT_OPTION));
    let limit = match timeout.and_then(seconds) {
        None if timeout.is_none() && has_generator => None,
        None => Some("90 s by default".to_owned()),
        Some(timeout) => (timeout > 0.0 && timeout < TIMEOUT_MIN_S).then(|| format!("{timeout} s")),
    };
    findings.extend(limit.map(|limit| {
        Finding::warning(
            CHECK,
            format!(
                "systemd aborts the mount and the unmount of {target} after {limit}. A late peer, fencing or \
                 stopping the services, can take longer."
            ),
            format!("Set {TIMEOUT_OPTION}900 in its options, and run: systemctl daemon-reload"),
        )
    }));
    if findings.is_empty() {
        findings.push(Finding::ok(CHECK, format!("The mount of {target} waits for the network and a slow takeover.")));
    }
    findings
}

/// Parses a time span, such as `900` or `1h30min`.
fn seconds(mut span: &str) -> Option<f64> {
    if span == "infinity" {
        return Some(f64::INFINITY);
    }
    let is_numeric = |character: char| character.is_ascii_digit() || character == '.';
    let mut total = None;
    while !span.is_empty() {
        let (number, rest) =
            span.split_at_checked(span.find(|character| !is_numeric(character)).unwrap_or(span.len()))?;
        let (unit, rest) = rest.split_at_checked(rest.find(is_numeric).unwrap_or(rest.len()))?;
        let (_, factor) = UNITS.iter().find(|(names, _)| names.contains(&unit.trim()))?;
        total = Some(total.unwrap_or(0.0) + number.parse::<f64>().ok()? * factor);
        span = rest;
    }
    total
}

#[cfg(test)]
mod tests {
    use super::super::Verdict;
    use super::*;

    fn verdict_of(options: &str, has_generator: bool) -> Verdict {
        let line = Line { options: options.to_owned(), kind: "lunfs".to_owned(), ..Line::default() };
        check_line(&line, has_generator, |_| Ok(None))[0].verdict
    }

    #[test]
    fn the_short_line_needs_the_generator() {
        assert_eq!([true, false].map(|it| verdict_of("_netdev", it)), [Verdict::Ok, Verdict::Warning]);
    }

    #[test]
    fn the_timeout_is_read_as_systemd_reads_it() {
        let verdict = |span| verdict_of(&format!("_netdev,{TIMEOUT_OPTION}{span}"), true);
        for span in ["870", "15min", "14m30s", "0.5h", "0", "infinity", "5,x-systemd.mount-timeout=1d"] {
            assert_eq!(verdict(span), Verdict::Ok, "{span}");
        }
        for span in ["869", "900ms", "9min", "", "long", "-900", "1.2.3h", "900ä", "1d,x-systemd.mount-timeout=5"] {
            assert_eq!(verdict(span), Verdict::Warning, "{span}");
        }
        assert_eq!(verdict_of("single", false), Verdict::Ok);
    }

    #[test]
    fn no_short_text_panics() {
        let pieces = ["", "9", ".", "m", "s", " ", "µ", "-"];
        for number in 0..pieces.len().pow(5) {
            let span: String = (0..5).map(|place| pieces[number / pieces.len().pow(place) % pieces.len()]).collect();
            assert!(seconds(&span).is_none_or(|seconds| seconds >= 0.0), "{span}");
        }
    }
}
