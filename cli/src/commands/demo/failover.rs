//! The last part of the demo: a service moves when its node is killed, and moves back when the node returns.

use std::ffi::OsStr;
use std::time::{Duration, Instant};

use anyhow::bail;

use super::interrupt;
use super::steps::Steps;
use super::workspace::{NODES, Workspace, name_of};

const NAME: &str = "demo";
/// The service appends the name of its node to a file on the volume.
const SCRIPT: &str = r#"echo "$LUNFS_NODE" >>"$LUNFS_MOUNT/owners" && sync "$LUNFS_MOUNT/owners" && exec sleep 3600"#;
const TIMEOUT: Duration = Duration::from_secs(60);

pub(super) fn run(workspace: &Workspace, steps: &mut Steps) -> anyhow::Result<()> {
    let first = 0;
    let second = 1;
    let observer = workspace.mount_of(NODES - 1);
    let service = |action: &str, arguments: &[&str]| {
        let start = ["service".as_ref(), action.as_ref(), observer.as_os_str(), NAME.as_ref()];
        workspace.lunfs("lunfs", &start.into_iter().chain(arguments.iter().map(OsStr::new)).collect::<Vec<_>>())
    };
    let await_start_on = |node: usize| {
        let started = Instant::now();
        let owners = observer.join("owners");
        while !std::fs::read_to_string(&owners).is_ok_and(|owners| owners.trim_end().ends_with(&name_of(node))) {
            if started.elapsed() > TIMEOUT {
                bail!("the service did not start on {} within {} s", name_of(node), TIMEOUT.as_secs());
            }
            interrupt::stop_if_interrupted();
            std::thread::sleep(Duration::from_millis(10));
        }
        Ok(())
    };
    steps.run("add a service", || {
        let nodes = (0..NODES).map(name_of).collect::<Vec<_>>().join(",");
        service("add", &["--nodes", &nodes, "--", "sh", "-c", SCRIPT])?;
        await_start_on(first)?;
        Ok(format!("running on {}, the first of {nodes}", name_of(first)))
    })?;
    steps.run(&format!("kill {} (SIGKILL) for a failover", name_of(first)), || {
        let killed = Instant::now();
        workspace.kill(first)?;
        await_start_on(second)?;
        Ok(format!("the service runs on {} after {:.2} s", name_of(second), killed.elapsed().as_secs_f64()))
    })?;
    steps.run(&format!("mount it on {} again", name_of(first)), || {
        workspace.detach(first)?;
        workspace.mount(first)?;
        await_start_on(first)?;
        service("rm", &[])?;
        Ok(format!("the service moved back to {}", name_of(first)))
    })
}
