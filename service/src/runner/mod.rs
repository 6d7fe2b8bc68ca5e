//! The daemon's side of one supervisor: starts it, feeds it deadlines, and confirms that the service is gone.

mod host;
mod tracking;

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;
use tokio::sync::{oneshot, watch};
use tokio::time::Instant;

pub(crate) use self::host::{clean_host, stop_stray_unit, unit_conflict, unit_foundation};
pub(crate) use self::tracking::Marks;
use self::tracking::Tracking;
use crate::address;
use crate::clock::now;
use crate::definition::{Definition, Program};
use crate::health::Health;
use crate::manager::Context;
use crate::options::Spec;
use crate::protocol::{End, Job, Order, Report, Tuning, line};
use crate::status::Cause;
use crate::unit::{self, Unit};

const OBSERVE_EVERY: Duration = Duration::from_millis(250);
const LOCK_POLL: Duration = Duration::from_millis(20);
/// A supervisor that takes longer to kill its service is killed itself.
const KILL_TIMEOUT: Duration = Duration::from_secs(3);

/// The state that the daemon needs to finish the work of a supervisor that has died.
struct Progress {
    /// The deadline of its kill timer.
    armed: u64,
    /// The unit that it may have started.
    unit: Option<Unit>,
}

/// The manager's orders to a running instance.
pub(crate) struct Controls {
    /// Follows the edits that need no restart.
    pub(crate) spec: watch::Receiver<Spec>,
    pub(crate) is_managed: watch::Receiver<bool>,
    /// Closing it stops the service.
    pub(crate) stop: oneshot::Receiver<()>,
}

/// A change in the state of a running instance.
pub(crate) enum Observation {
    /// It is ready or has passed a check. The check in use can precede the last edit.
    Healthy { check: Option<String> },
    /// It is unmanaged, and has stopped or fails its check.
    Unready,
    /// It has failed, and begins to stop.
    Failing,
    /// The supervisor follows this value of [`Controls::is_managed`].
    Managed(bool),
}

/// Runs one instance of a service. Returns only when nothing of it is left; the caller holds the lock until then.
pub(crate) async fn run(
    context: Arc<Context>,
    node: String,
    mut controls: Controls,
    observe: impl Fn(Observation),
) -> End {
    let Some(_permit) = context.interlock.permit() else { return End::Killed };
    let Spec { definition, options } = controls.spec.borrow().clone();
    let found = {
        let context = Arc::clone(&context);
        let definition = definition.clone();
        tokio::task::spawn_blocking(move || {
            let mount = &context.settings.mount;
            let conflict = context.catalog().and_then(|catalog| unit_conflict(mount, &definition, &catalog));
            let unit = unit_of(mount, &definition);
            // A unit that cannot be examined may be a foundation too.
            let foundation = unit.as_ref().and_then(|unit| {
                let Ok(found) = unit.foundation(&mut unit::sleep);
                found.unwrap_or_else(Some)
            });
            (unit, foundation.or(conflict))
        })
    };
    let (unit, conflict) = tokio::select! {
        biased;
        () = context.interlock.closed() => return End::Killed,
        found = found => found.unwrap_or_default(),
    };
    if let Some(conflict) = conflict {
        return End::Failed(Cause::Start, conflict);
    }
    let _unit_lock = tokio::select! {
        biased;
        () = context.interlock.closed() => return End::Killed,
        _ = &mut controls.stop => return End::Stopped,
        locked = lock_unit(unit.as_ref(), options.stop_timeout() + options.start_timeout()) => match locked {
            Ok(lock) => lock,
            Err(error) => return End::Failed(Cause::Start, format!("cannot take control of the unit: {error}")),
        },
    };
    let prepared = {
        let context = Arc::clone(&context);
        let definition = definition.clone();
        tokio::task::spawn_blocking(move || prepare(&context, &definition)).await
    };
    let (tracking, mut child, socket) = match prepared.map_err(io::Error::other).flatten() {
        Ok(prepared) => prepared,
        Err(error) => return End::Failed(Cause::Start, format!("cannot start the supervisor process: {error}")),
    };
    let job = Job {
        definition: definition.clone(),
        options,
        node,
        mount: context.settings.mount.clone().into(),
        unit: unit.clone(),
        marks: tracking.as_ref().map(|tracking| tracking.marks.clone()),
        deadline: context.deadline.borrow().0,
    };
    let mut progress = Progress { armed: job.deadline, unit: None };
    let end = converse(&context, socket, job, controls, observe, &mut progress).await;
    // The kernel kills the supervisor of a command that has missed its deadline. The service is not at fault then.
    let is_overdue = unit.is_none() && now().0 >= progress.armed;
    let is_confirmed = end.is_ok();
    let cleaned = tokio::task::spawn_blocking(move || {
        child.kill().and_then(|()| child.wait()).ok();
        if let Some(tracking) = tracking {
            tracking.end(is_confirmed);
        }
        if !is_confirmed {
            let is_started = progress.unit.is_some();
            let unit = progress.unit.or(unit);
            if let Some(unit) = unit.as_ref() {
                _ = unit.kill_processes();
            }
            address::remove_orphans(&definition.addresses);
            if let Some(mut unit) = unit
                && (is_started || unit.is_active(&mut unit::sleep).is_ok_and(|state| state.is_ok()))
            {
                unit.kill();
            }
        }
    });
    cleaned.await.ok();
    end.unwrap_or_else(|error| if is_overdue { End::Killed } else { End::Failed(Cause::Supervisor, error.to_string()) })
}

/// Waits for a sweep of the unit to end.
async fn lock_unit(unit: Option<&Unit>, timeout: Duration) -> io::Result<Option<File>> {
    let expires = Instant::now() + timeout;
    let Some(unit) = unit else { return Ok(None) };
    while Instant::now() < expires {
        if let Some(lock) = unit.drop_in.try_lock()? {
            return Ok(Some(lock));
        }
        tokio::time::sleep(LOCK_POLL).await;
    }
    Err(io::Error::other("it is still stopping, or a service of another volume on this host runs it"))
}

/// Starts the supervisor, which waits for its job. Blocks.
fn prepare(context: &Context, definition: &Definition) -> io::Result<(Option<Tracking>, Child, UnixStream)> {
    tracking::kill_abandoned();
    let is_command = matches!(definition.program, Program::Command(_));
    let tracking = is_command.then(|| Tracking::begin(&definition.name)).transpose()?;
    match spawn(context) {
        Ok((child, socket)) => Ok((tracking, child, socket)),
        Err(error) => {
            if let Some(tracking) = tracking {
                tracking.end(true);
            }
            Err(error)
        }
    }
}

fn unit_of(mount: &std::path::Path, definition: &Definition) -> Option<Unit> {
    let Program::Unit(name) = &definition.program else { return None };
    Unit::find(name, mount)
}

fn spawn(context: &Context) -> io::Result<(Child, UnixStream)> {
    let settings = &context.settings;
    let (socket, remote) = std::os::unix::net::UnixStream::pair()?;
    socket.set_nonblocking(true)?;
    let socket = UnixStream::from_std(socket)?;
    let child = Command::new("/proc/self/exe")
        .arg0("lunfs")
        .args(["service", crate::supervisor::SUPERVISE])
        .stdin(OwnedFd::from(remote))
        .stdout(settings.exit_lock.try_clone()?)
        .stderr(if settings.logs_to_stderr { Stdio::inherit() } else { Stdio::null() })
        .spawn()?;
    Ok((child, socket))
}

/// Returns the end that the supervisor has confirmed.
async fn converse(
    context: &Context,
    socket: UnixStream,
    job: Job,
    Controls { mut spec, mut is_managed, mut stop }: Controls,
    observe: impl Fn(Observation),
    progress: &mut Progress,
) -> io::Result<End> {
    let service = job.definition.name.clone();
    let mut tuning = Tuning::of(&job.definition, &job.options);
    let mut start_timeout = job.options.start_timeout();
    let (reports, mut orders) = socket.into_split();
    let mut reports = BufReader::new(reports).lines();
    let mut deadline = context.deadline.clone();
    let mut health = Health::new(now());
    let mut is_stopping = false;
    let mut is_killing = false;
    let mut failed_check = None;
    let mut expires = None::<Instant>;
    let mut stopping_since = None;
    let mut check = tuning.check.clone();
    let mut order = Some(Order::Start(Box::new(job)));
    deadline.mark_changed();
    spec.mark_changed();
    loop {
        // A write error shows as the end of the reports, which may still include the confirmation.
        if let Some(order) = order.take().filter(|_| !is_killing) {
            tokio::time::timeout(KILL_TIMEOUT, orders.write_all(&line(&order))).await?.ok();
        }
        let mut report = None;
        tokio::select! {
            biased;
            () = context.interlock.closed(), if !is_killing => {
                orders.shutdown().await.ok();
                (is_killing, expires) = (true, Some(Instant::now() + KILL_TIMEOUT));
            }
            received = reports.next_line() => {
                let received = received?.ok_or_else(|| io::Error::other("it exited without a report"))?;
                report = Some(serde_json::from_str(&received)?);
            }
            Ok(()) = deadline.changed() => order = Some(Order::Deadline(deadline.borrow_and_update().0)),
            Ok(()) = spec.changed() => {
                let Spec { definition, options } = &*spec.borrow_and_update();
                (tuning, start_timeout) = (Tuning::of(definition, options), options.start_timeout());
                order = Some(Order::Adjust(Box::new(tuning.clone())));
            }
            Ok(()) = is_managed.changed() => {
                order = Some(Order::Manage(*is_managed.borrow_and_update()));
                // A service that the operator has just started gets its start timeout.
                health = Health::new(now());
            }
            _ = &mut stop, if !is_stopping => (is_stopping, order) = (true, Some(Order::Stop)),
            () = tokio::time::sleep(OBSERVE_EVERY) => {}
        }
        health.observe(context.node.view().is_none_or(|view| view.is_stalled), now());
        match report {
            Some(Report::Armed(deadline)) => progress.armed = deadline,
            Some(Report::Unit(unit)) => progress.unit = Some(*unit),
            Some(Report::Ready) => observe(Observation::Healthy { check: check.clone() }),
            Some(Report::Unready) => observe(Observation::Unready),
            Some(Report::Managed(is_managed)) => observe(Observation::Managed(is_managed)),
            Some(Report::Failing) => observe(Observation::Failing),
            Some(Report::Checking(edited)) if edited != check => (check, health) = (edited, Health::new(now())),
            Some(Report::Checked(_)) if check != tuning.check => {}
            Some(Report::Checked(Err(_))) if !*is_managed.borrow() => observe(Observation::Unready),
            Some(Report::Checked(result)) if health.on_check(result.is_ok(), start_timeout, now()) && !is_stopping => {
                failed_check = result.err();
                is_stopping = true;
                order = Some(Order::Stop);
                observe(Observation::Failing);
                tracing::warn!(service, error = failed_check, "health check failed repeatedly; stopping the service");
            }
            Some(Report::Ended(end)) => return Ok(failed_check.map_or(end, |detail| End::Failed(Cause::Check, detail))),
            Some(Report::Checked(Ok(()))) => observe(Observation::Healthy { check: check.clone() }),
            Some(Report::Checked(_) | Report::Checking(_)) | None => {}
        }
        let is_late = is_stopping
            && stopping_since.get_or_insert_with(Instant::now).elapsed() >= tuning.stop_timeout + KILL_TIMEOUT;
        if is_late || expires.is_some_and(|expires| Instant::now() >= expires) {
            return Err(io::Error::other("it did not stop the service in time and was killed"));
        }
    }
}
