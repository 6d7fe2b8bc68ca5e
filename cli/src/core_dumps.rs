//! Keeps every process of lunfs from dumping core. Its memory and registers hold file content, the cluster key and the
//! passwords of services and fence agents.

use rustix::process::{DumpableBehavior, Resource, Rlimit};
use rustix::thread::CapabilitySet;

/// With this limit the kernel starts no dump handler either, whereas it passes a limit of 0 on to the handler.
const NO_DUMP_BYTES: u64 = 1;

pub(crate) fn disable() {
    // This flag is preferred, because other programs that lunfs starts do not inherit it. But only processes with
    // CAP_SYS_PTRACE can then look into `/proc/PID`, as the guardian and same-host peers must.
    let can_inspect =
        rustix::thread::capabilities(None).is_ok_and(|own| own.effective.contains(CapabilitySet::SYS_PTRACE));
    if can_inspect && rustix::process::set_dumpable_behavior(DumpableBehavior::NotDumpable).is_ok() {
        return;
    }
    let limit = Rlimit { current: Some(NO_DUMP_BYTES), ..rustix::process::getrlimit(Resource::Core) };
    // This fails only if the hard limit is 0.
    rustix::process::setrlimit(Resource::Core, limit).ok();
}
