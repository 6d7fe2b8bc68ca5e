//! Tests the requests that fail because their daemon has stopped.

use fuse::FuseNodeId;
use test_kit::Rng;

use super::machine::Machine;
use super::mount::Mount;

#[test]
fn a_writeback_that_a_stopping_daemon_fails_is_a_loss() {
    let (machine, file) = (Machine::new(Rng::new(1)), FuseNodeId(10));
    machine.lock().start();
    let process = machine.lock().any_process().unwrap();
    let mut mount = Mount::new(&machine, std::iter::once(file));
    let handle = mount.open(process, file, libc::O_RDWR).unwrap();
    machine.lock().is_superseded = true;
    mount.write(None, file, handle);
    machine.lock().is_superseded = false;
    mount.replace_daemon(false, std::iter::empty());
    assert_eq!(mount.tracker.loss().map(|loss| loss.file_count), Some(1));
    assert!(!mount.truncate(process, file));
}
