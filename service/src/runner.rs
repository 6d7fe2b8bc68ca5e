//! The daemon's side of one supervisor: starts it, feeds it deadlines, and confirms that the service is gone.

use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::address;
use crate::clock::now;
use crate::definition::{Definition, Program};
use crate::health::Health;
use crate::manager::Context;
use crate::protocol::{End, Job, Order, Report, line};
use crate::status::Cause;
use crate::supervisor::STOP_TIMEOUT;
use crate::unit::{self, Unit};

const OBSERVE_EVERY: Duration = Duration::from_millis(250);
/// A supervisor that takes longer to kill its service is killed itself.
const KILL_TIMEOUT: Duration = Duration::from_secs(3);

/// Runs one instance of a service. Returns only when nothing of it is left; the caller holds the lock until then.
pub(crate) async fn run(
    context: Arc<Context>,
    definition: Definition,
    node: String,
    stop: oneshot::Receiver<()>,
    on_ready: impl Fn(),
) -> End {
    let Some(_permit) = context.interlock.permit() else { return End::Killed };
    let prepared = {
        let (context, definition) = (Arc::clone(&context), definition.clone());
        tokio::task::spawn_blocking(move || Ok((unit_of(&context, &definition), spawn(&context)?))).await
    };
    let (unit, (mut child, socket)) = match prepared.map_err(io::Error::other).flatten() {
        Ok(prepared) => prepared,
        Err(error) => return End::Failed(Cause::Start, format!("cannot start the supervisor process: {error}")),
    };
    let job = Job {
        definition: definition.clone(),
        node,
        mount: context.settings.mount.clone().into(),
        launcher: context.settings.launcher.clone(),
        unit: unit.clone(),
        deadline: context.deadline.borrow().0,
    };
    let mut armed = job.deadline;
    let end = converse(&context, socket, job, (stop, on_ready), &mut armed).await;
    // The kernel kills the supervisor of a command that has missed its deadline. The service is not at fault then.
    let is_overdue = unit.is_none() && now().0 >= armed;
    let is_confirmed = end.is_ok();
    let cleaned = tokio::task::spawn_blocking(move || {
        // The exit of the supervisor kills the processes of a command.
        child.kill().and_then(|()| child.wait()).ok();
        if !is_confirmed {
            unit.iter().for_each(Unit::kill_processes);
            address::remove_orphans(&definition.addresses);
            unit.iter()
                .filter(|unit| unit.state(&mut unit::sleep).is_ok_and(|state| state.is_ok()))
                .for_each(Unit::kill);
        }
    });
    cleaned.await.ok();
    end.unwrap_or_else(|error| if is_overdue { End::Killed } else { End::Failed(Cause::Supervisor, error.to_string()) })
}

/// Stops the unit of a service if it is active on this host without a supervisor. Blocks.
pub(crate) fn stop_stray_unit(context: &Context, definition: &Definition) {
    let Some(unit) = unit_of(context, definition) else { return };
    let Ok(state) = unit.state(&mut unit::sleep);
    if state.is_ok_and(|state| !Unit::is_stopped(&state)) {
        tracing::warn!(
            service = definition.name,
            unit = unit.name,
            "stopping a unit that was started outside the cluster's control; run 'systemctl disable' for it"
        );
        if unit.stop(STOP_TIMEOUT, &mut unit::sleep) != Ok(true) {
            unit.kill();
        }
    }
}

fn unit_of(context: &Context, definition: &Definition) -> Option<Unit> {
    let Program::Unit(name) = &definition.program else { return None };
    Unit::find(name, &context.settings.mount)
}

fn spawn(context: &Context) -> io::Result<(Child, UnixStream)> {
    let settings = &context.settings;
    let (socket, remote) = std::os::unix::net::UnixStream::pair()?;
    socket.set_nonblocking(true)?;
    let socket = UnixStream::from_std(socket)?;
    let child = Command::new("/proc/self/exe")
        .arg0("lunfs")
        .args(&settings.supervisor)
        .stdin(OwnedFd::from(remote))
        .stdout(settings.exit_lock.try_clone()?)
        .stderr(if settings.logs_to_stderr { Stdio::inherit() } else { Stdio::null() })
        .spawn()?;
    Ok((child, socket))
}

/// Returns the end that the supervisor has confirmed. `armed` follows the deadline of its kill timer.
async fn converse(
    context: &Context,
    socket: UnixStream,
    job: Job,
    (mut stop, on_ready): (oneshot::Receiver<()>, impl Fn()),
    armed: &mut u64,
) -> io::Result<End> {
    let service = job.definition.name.clone();
    let (reports, mut orders) = socket.into_split();
    let mut reports = BufReader::new(reports).lines();
    let (mut deadline, mut health) = (context.deadline.clone(), Health::new(now()));
    let (mut is_stopping, mut is_killing, mut failed_check, mut expires) = (false, false, None, None::<Instant>);
    let mut order = Some(Order::Start(Box::new(job)));
    deadline.mark_changed();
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
            _ = &mut stop, if !is_stopping => (is_stopping, order) = (true, Some(Order::Stop)),
            () = tokio::time::sleep(OBSERVE_EVERY) => {}
        }
        health.observe(context.node.view().is_none_or(|view| view.is_stalled), now());
        match report {
            Some(Report::Armed(deadline)) => *armed = deadline,
            Some(Report::Ready) => on_ready(),
            Some(Report::Checked(result)) if health.on_check(result.is_ok(), now()) && !is_stopping => {
                (failed_check, is_stopping, order) = (result.err(), true, Some(Order::Stop));
                tracing::warn!(service, error = failed_check, "health check failed repeatedly; stopping the service");
            }
            Some(Report::Ended(end)) => return Ok(failed_check.map_or(end, |detail| End::Failed(Cause::Check, detail))),
            Some(Report::Checked(_)) | None => {}
        }
        if is_stopping {
            expires.get_or_insert_with(|| Instant::now() + STOP_TIMEOUT + KILL_TIMEOUT);
        }
        if expires.is_some_and(|expires| Instant::now() >= expires) {
            return Err(io::Error::other("it did not stop the service in time and was killed"));
        }
    }
}
