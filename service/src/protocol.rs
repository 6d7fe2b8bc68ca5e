//! The messages between the daemon and a supervisor, one JSON value per line. Both run the same executable.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::definition::Definition;
use crate::options::Options;
use crate::runner::Marks;
use crate::status::Cause;
use crate::unit::Unit;

/// Longer than systemd's own default.
const UNIT_START_TIMEOUT: Duration = Duration::from_secs(120);

/// From the daemon. A closed socket kills the service.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Order {
    /// The first message.
    Start(Box<Job>),
    /// Replaces the time at which the service is killed, in microseconds of `CLOCK_BOOTTIME`.
    Deadline(u64),
    /// Replaces the settings that need no restart.
    Adjust(Box<Tuning>),
    /// Whether a unit that stops has failed. It is true at the start. [`Report::Managed`] confirms a change.
    Manage(bool),
    /// Stops the service gracefully.
    Stop,
}

/// The settings that can change while a service runs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Tuning {
    pub(crate) check: Option<String>,
    pub(crate) check_interval: Duration,
    /// The limit for `systemctl start`.
    pub(crate) unit_start_timeout: Duration,
    pub(crate) stop_timeout: Duration,
}

impl Tuning {
    pub(crate) fn of(definition: &Definition, options: &Options) -> Self {
        Self {
            check: definition.check.clone(),
            check_interval: options.check_interval(),
            unit_start_timeout: options.start_timeout_ms.map_or(UNIT_START_TIMEOUT, Duration::from_millis),
            stop_timeout: options.stop_timeout(),
        }
    }
}

/// One instance of a service.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Job {
    pub(crate) definition: Definition,
    pub(crate) options: Options,
    pub(crate) node: String,
    /// The bytes of the mount point's path.
    pub(crate) mount: std::ffi::OsString,
    /// `None`: the program is a command, or the host has no systemctl.
    pub(crate) unit: Option<Unit>,
    /// `None`: the program is a unit.
    pub(crate) marks: Option<Marks>,
    pub(crate) deadline: u64,
}

/// From the supervisor.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Report {
    /// The first check has passed or, without a check, the program has survived its start.
    Ready,
    /// The unit of an unmanaged service has stopped.
    Unready,
    /// The supervisor follows this [`Order::Manage`], and has reported the present state of the service.
    Managed(bool),
    /// The service has failed, and is being stopped.
    Failing,
    /// The kernel kills the supervisor shortly after this deadline.
    Armed(u64),
    /// This unit may be active from now on. Repeated when its members change.
    Unit(Box<Unit>),
    /// The reports that follow are those of this check.
    Checking(Option<String>),
    /// The result of a check.
    Checked(Result<(), String>),
    /// The last message: nothing of the service is left.
    Ended(End),
}

/// Why a service ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum End {
    /// The daemon ordered a stop, or the operator has handed back a unit that was not running.
    Stopped,
    /// The socket closed or the deadline passed.
    Killed,
    /// With details for the log.
    Failed(Cause, String),
}

pub(crate) fn line(message: &impl Serialize) -> Vec<u8> {
    // These types always serialise, and the receiver treats an empty line as a closed socket.
    let mut line = serde_json::to_vec(message).unwrap_or_default();
    line.push(b'\n');
    line
}
