//! The services in `lunfs status`.

use std::io::{self, Write};

use fuse_mount::control::client::{ControlError, Daemon};
use rustix::io::Errno;
use service::admin::Report;

use super::{Health, Problem};
use crate::commands::service::report;
use crate::output::{Printer, escape};

/// The services of a volume, or the reason why their definitions are unusable.
#[derive(Default)]
pub(super) struct Services {
    reports: Vec<Report>,
    error: Option<String>,
}

impl Services {
    /// Other errors are ignored: the daemon has no services, or the status of the nodes explains the error.
    pub(super) fn of(daemon: &Daemon) -> Self {
        match report::fetch(daemon) {
            Ok(reports) => Self { reports, error: None },
            Err(ControlError::Refused { errno, message }) if errno == Errno::BADMSG.raw_os_error() => {
                Self { reports: Vec::new(), error: Some(message) }
            }
            Err(_) => Self::default(),
        }
    }

    /// Removes the output of failed commands, which may contain secrets.
    pub(super) fn redact(&mut self) {
        self.reports.iter_mut().flat_map(|report| &mut report.failures).for_each(|failure| failure.detail = None);
    }

    pub(super) fn view(&self) -> Vec<monitor::Service> {
        let view = |report: &Report| monitor::Service {
            name: escape(report.service.definition.name.as_bytes()),
            state: report::state(report),
            node: report::node(report),
            addresses: report::addresses(report),
        };
        self.reports.iter().map(view).collect()
    }

    pub(super) fn problems(&self, place: &str) -> Vec<Problem> {
        let invalid = self.error.iter().map(|error| ("invalid service definitions".to_owned(), error.clone()));
        let problems = invalid.chain(self.reports.iter().filter_map(|report| report::problem(report, place)));
        problems.map(|(summary, detail)| Problem { health: Health::Degraded, summary, detail }).collect()
    }

    pub(super) fn show(&self, out: &mut Printer<impl Write>) -> io::Result<()> {
        if self.reports.is_empty() && !out.is_json() { Ok(()) } else { report::show_owners(out, &self.reports) }
    }
}
