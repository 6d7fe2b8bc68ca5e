//! Checks that an unsuitable watchdog is refused, and that an armed one resets the machine only if keepalives stop.

use std::path::Path;
use std::time::{Duration, Instant};

use node::fence::FenceError;
use node::fence::watchdog::{Watchdog, is_guest};

use crate::Report;

/// Reads a sysfs attribute of a watchdog.
fn attribute(device: &Path, name: &str) -> String {
    let device = device.file_name().and_then(|name| name.to_str()).unwrap_or_default();
    std::fs::read_to_string(format!("/sys/class/watchdog/{device}/{name}")).unwrap_or_default().trim().to_owned()
}

fn check_refusal(report: &mut Report, description: &str, device: &Path, outcome: &Result<Watchdog, FenceError>) {
    let has_passed = matches!(outcome, Err(FenceError::Unusable { .. })) && attribute(device, "state") == "inactive";
    let observed = outcome.as_ref().map_or_else(ToString::to_string, |_| "armed".to_owned());
    report.check(description, has_passed, format!("{observed}; {}", attribute(device, "state")));
}

pub(crate) fn check(report: &mut Report, device: &str, scenario: &str, timeout_s: u32) {
    let device = Path::new(device);
    report.subject = attribute(device, "identity");
    if scenario == "refused" {
        let outcome = Watchdog::arm(device, timeout_s, true);
        return check_refusal(report, "one that cannot be disarmed is not armed", device, &outcome);
    }
    if scenario == "petted" {
        report.check("this machine knows that it is virtual", is_guest(), is_guest());
        let outcome = Watchdog::arm(device, timeout_s, false);
        check_refusal(report, "not trusted unasked, nor left armed", device, &outcome);
    }
    let watchdog = Watchdog::arm(device, timeout_s, true).expect("arming it");
    let start = Instant::now();
    if scenario != "petted" {
        // Prints the guest's uptime, from which the test outside measures the time until the reset.
        let uptime = std::fs::read_to_string("/proc/uptime").expect("the time since boot");
        println!("armed {} {}", watchdog.fires_within_ms(), uptime.trim_end());
        if scenario == "killed" {
            // The kernel then closes the device without the magic character that disarms it.
            let own = rustix::process::getpid();
            rustix::process::kill_process(own, rustix::process::Signal::KILL).expect("killing itself");
        }
        loop {
            std::thread::park();
        }
    }
    let (reported, shown) = (watchdog.timeout_s(), attribute(device, "timeout"));
    let is_set = reported == timeout_s && shown == timeout_s.to_string();
    report.check("its time is set and read back", is_set, format!("{shown} s"));
    while start.elapsed() < Duration::from_secs(u64::from(3 * timeout_s)) {
        watchdog.pet().expect("petting it");
        std::thread::sleep(Duration::from_secs(1));
    }
    report.check("petted, it lets the machine live", true, format!("{} s", start.elapsed().as_secs()));
    let outcome = watchdog.disarm();
    std::thread::sleep(Duration::from_secs(u64::from(2 * timeout_s)));
    let state = attribute(device, "state");
    report.check("disarmed, too", outcome.is_ok() && state == "inactive", state);
}
