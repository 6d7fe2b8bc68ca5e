//! Tests the harness for several nodes (`tests/src/nodes`): its hosts, network cuts, disk faults and signals, and that
//! it leaves nothing behind.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // A failed check panics.

use std::fs::File;
use std::io::{ErrorKind, Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use lunfs_tests::command::{reader, until};
use lunfs_tests::mount::{mounts_below, process_state};
use lunfs_tests::need;
use lunfs_tests::nodes::{Cut, Io, Node, Nodes, Process};
use lunfs_tests::scratch::Scratch;
use lunfs_tests::volume::LoopDevice;
use lunfs_tests::watchdog::Watchdog;

/// The timeout of a step, sized for a busy machine.
const WAIT_MAX: Duration = Duration::from_secs(120);
const PORT: u16 = 7000;

fn image(scratch: &Scratch) -> PathBuf {
    need::tools(&["python3", "losetup"]);
    let image = scratch.path("shared.img");
    File::create(&image).unwrap().set_len(1 << 20).unwrap();
    image
}

/// Python functions that read and write one number in each sector, with O_DIRECT.
const SECTORS: &str = "
import mmap, os, sys, time
disk = os.open(sys.argv[1], os.O_RDWR | os.O_DIRECT)
buffer = memoryview(mmap.mmap(-1, 4096))[:512]
def read(sector):
    assert os.preadv(disk, [buffer], sector * 512) == 512
    return int.from_bytes(buffer[:8], 'little')
def write(sector, number):
    buffer[:8] = number.to_bytes(8, 'little')
    assert os.pwritev(disk, [buffer], sector * 512) == 512
def say(*words):
    print(*words, flush=True)
";

/// Increments the number in its own sector, and prints the result of each write.
const COUNTER: &str = "
sector, number = int(sys.argv[2]), 0
while True:
    started = time.monotonic()
    try:
        write(sector, number + 1)
        number += 1
        say('wrote', number, 'slowly' if time.monotonic() - started >= 0.1 else 'soon')
    except OSError as error:
        say('error', error.errno)
    time.sleep(0.005)
";

/// Two of these processes increment one sector in turns: each waits until it reads the other's write.
const TURNS: &str = "
me, number = int(sys.argv[2]), 0
while number < 400:
    number = read(0)
    if number % 2 == me:
        write(0, number + 1)
say('done')
";

fn python(node: &Node, program: &str, disk: &Path, argument: usize) -> Process {
    let mut command = Command::new("python3");
    command.args(["-c", &format!("{SECTORS}{program}")]).arg(disk).arg(argument.to_string());
    node.run(command)
}

fn counter(nodes: &Nodes, node: usize) -> Process {
    python(&nodes[node], COUNTER, nodes[node].disk().path(), node)
}

/// The number in a sector, read directly from the image.
fn on_disk(image: &Path, sector: usize) -> u64 {
    let mut bytes = [0; 8];
    File::open(image).unwrap().read_exact_at(&mut bytes, sector as u64 * 512).unwrap();
    u64::from_le_bytes(bytes)
}

fn listen(node: &Node) -> TcpListener {
    node.inside(|| TcpListener::bind((Ipv4Addr::UNSPECIFIED, PORT))).unwrap()
}

/// Opens a connection, and returns the client's end and the server's.
fn connect(from: &Node, to: &Node, listener: &TcpListener) -> (TcpStream, TcpStream) {
    let caller = from.inside(|| TcpStream::connect_timeout(&(to.address(), PORT).into(), WAIT_MAX)).unwrap();
    let (called, address) = listener.accept().unwrap();
    assert_eq!(address.ip(), from.address(), "each host has its own address");
    for end in [&caller, &called] {
        end.set_nodelay(true).unwrap();
        end.set_read_timeout(Some(WAIT_MAX)).unwrap();
    }
    (caller, called)
}

fn assert_arrives(mut from: &TcpStream, mut to: &TcpStream, byte: u8) {
    from.write_all(&[byte]).unwrap();
    let mut got = [0];
    to.read_exact(&mut got).unwrap();
    assert_eq!(got, [byte]);
}

#[test]
fn hosts_reach_each_other_except_where_it_is_cut() {
    let _watchdog = Watchdog::minutes("hosts_reach_each_other_except_where_it_is_cut", 10);
    let scratch = Scratch::new("hosts");
    let nodes = Nodes::new(5, &image(&scratch));
    let listeners: Vec<TcpListener> = nodes.iter().map(listen).collect();
    // A second set of hosts with the same addresses, which must not interfere.
    let others = Nodes::new(2, &image(&scratch));
    let _other = listen(&others[1]);
    for from in 0..5 {
        for to in 0..5 {
            let (caller, called) = connect(&nodes[from], &nodes[to], &listeners[to]);
            assert_arrives(&caller, &called, 1);
            assert_arrives(&called, &caller, 2);
        }
    }

    // Cut one direction of an established connection.
    let (one, two) = connect(&nodes[1], &nodes[2], &listeners[2]);
    nodes.cut(Cut::OneWay(1, 2));
    (&one).write_all(&[3]).unwrap();
    assert_arrives(&two, &one, 4);
    two.set_nonblocking(true).unwrap();
    assert_eq!((&two).read(&mut [0]).unwrap_err().kind(), ErrorKind::WouldBlock, "what was cut has arrived");
    let _others_are_not_cut = connect(&nodes[1], &nodes[3], &listeners[3]);
    nodes.heal(Cut::OneWay(1, 2));
    two.set_nonblocking(false).unwrap();
    let mut got = [0];
    (&two).read_exact(&mut got).unwrap();
    assert_eq!(got, [3], "it arrives after the cut");

    // A cut drops packets in both directions without an error, and affects no other host.
    let assert_times_out = |from: usize, to: usize| {
        let address = (nodes[to].address(), PORT).into();
        let error =
            nodes[from].inside(|| TcpStream::connect_timeout(&address, Duration::from_millis(200))).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::TimedOut, "from {from} to {to}");
    };
    nodes.cut(Cut::Node(4));
    nodes.cut(Cut::Link(0, 1));
    for (from, to) in [(4, 0), (3, 4), (0, 1), (1, 0)] {
        assert_times_out(from, to);
    }
    let _others_are_not_cut = connect(&nodes[0], &nodes[2], &listeners[2]);
    nodes.heal(Cut::Node(4));
    let _healed = connect(&nodes[4], &nodes[0], &listeners[0]);
    assert_times_out(0, 1);
    nodes.heal_all();
    let _healed = connect(&nodes[0], &nodes[1], &listeners[1]);
}

#[test]
fn a_write_of_one_node_is_visible_to_its_peers_at_once() {
    let _watchdog = Watchdog::minutes("a_write_of_one_node_is_visible_to_its_peers_at_once", 10);
    let scratch = Scratch::new("turns");
    let image = image(&scratch);
    let nodes = Nodes::new(2, &image);
    let device = LoopDevice::attach(nodes[0].disk().path(), &["--direct-io=on"]);
    for disk in [nodes[0].disk().path(), device.path()] {
        File::options().write(true).open(&image).unwrap().write_all_at(&[0; 512], 0).unwrap();
        let mut both = [python(&nodes[0], TURNS, disk, 0), python(&nodes[1], TURNS, nodes[1].disk().path(), 1)];
        for process in &mut both {
            process.wait_for("done");
            assert_eq!(process.wait(), 0);
        }
    }
}

#[test]
fn each_node_has_its_own_faults() {
    let _watchdog = Watchdog::minutes("each_node_has_its_own_faults", 10);
    let scratch = Scratch::new("faults");
    let image = image(&scratch);
    let nodes = Nodes::new(2, &image);
    let (mut one, other) = (counter(&nodes, 0), counter(&nodes, 1));
    let disk = nodes[0].disk();
    let count = |process: &Process| process.lines().len();
    // Waits long enough that the first process could do something that it should not.
    let await_other_writes = || {
        let before = count(&other);
        other.wait_until("it has written ten times more", |lines| lines.len() >= before + 10);
        assert!(other.lines().iter().all(|line| line.starts_with("wrote")), "{:?}", other.lines());
    };
    let await_write = |process: &Process| {
        let before = count(process);
        process.wait_until("it writes again", |lines| lines[before..].iter().any(|line| line.starts_with("wrote")));
    };
    await_write(&one);

    disk.set_writes(Io::Held);
    until("a write is held", WAIT_MAX, || disk.waiting_writes() == 1);
    let (printed, written) = (count(&one), on_disk(&image, 0));
    await_other_writes();
    assert_eq!((count(&one), on_disk(&image, 0)), (printed, written), "a held write is neither done nor answered");
    disk.set(Io::Works);
    await_write(&one);

    disk.set(Io::Slow(Duration::from_millis(100)));
    one.wait_for("slowly");

    disk.set(Io::Fails);
    let written = on_disk(&image, 0);
    one.wait_for("error 5");
    await_other_writes();
    assert_eq!(on_disk(&image, 0), written, "a write that failed was done");
    disk.set(Io::Works);
    await_write(&one);

    one.pause();
    let (printed, written) = (count(&one), on_disk(&image, 0));
    await_other_writes();
    assert_eq!((count(&one), on_disk(&image, 0)), (printed, written), "it is stopped");
    one.resume();
    await_write(&one);

    // A write in flight reaches the disk after its process has died and the disk works again. It blocks no other write.
    let mut more = python(&nodes[0], COUNTER, disk.path(), 2);
    disk.set_writes(Io::Held);
    until("a write of each process is held", WAIT_MAX, || disk.waiting_writes() == 2);
    more.kill();
    assert_eq!(disk.waiting_writes(), 1, "that of the other process is still held");
    let written = on_disk(&image, 0);
    one.kill();
    assert_eq!(one.status(), Some(128 + 9));
    disk.set(Io::Works);
    await_other_writes();
    assert_eq!(on_disk(&image, 0), written);
    assert_eq!(disk.apply_late_writes(), 2);
    assert_eq!(on_disk(&image, 0), written + 1);
    await_write(&counter(&nodes, 0));
}

/// The resources of a run, which must be gone after it.
struct Leftovers {
    folder: PathBuf,
    network: PathBuf,
    pids: Vec<u32>,
}

impl Leftovers {
    /// Creates every kind of leftover at once: a process with a held write, a process in a session of its own, and a
    /// network cut. The caller adds a loop device.
    fn create(nodes: &Nodes) -> (Self, Vec<Process>) {
        let stuck = counter(nodes, 0);
        stuck.wait_for("wrote");
        nodes[0].disk().set(Io::Held);
        until("a write is held", WAIT_MAX, || nodes[0].disk().waiting_writes() == 1);
        let mut command = Command::new("sh");
        command.args(["-c", "setsid sh -c 'echo hidden $$; exec sleep 3600' & sleep 3600"]);
        let parent = nodes[1].run(command);
        let hidden = parent.wait_for("hidden ").split(' ').next_back().unwrap().parse().unwrap();
        nodes.cut(Cut::Node(1));
        let leftovers = Self {
            folder: nodes[0].disk().path().ancestors().nth(2).unwrap().to_owned(),
            network: nodes[1].inside(|| std::fs::read_link("/proc/thread-self/ns/net").unwrap()),
            pids: vec![stuck.pid(), parent.pid(), hidden],
        };
        (leftovers, vec![stuck, parent])
    }

    /// Prints the resources, for a test process that is about to be killed.
    fn print(&self) {
        let pids: Vec<String> = self.pids.iter().map(u32::to_string).collect();
        println!("\nleft:{}:{}:{}:", self.folder.display(), self.network.display(), pids.join(","));
    }

    /// Parses the output of `print`. `None` if the line is not complete yet.
    fn parse(text: &str) -> Option<Self> {
        let fields: Vec<&str> = text.split_once("\nleft:")?.1.split(':').collect();
        // The name of a network namespace contains a colon.
        let [folder, kind, number, pids, _, ..] = &fields[..] else { return None };
        Some(Self {
            folder: folder.into(),
            network: format!("{kind}:{number}").into(),
            pids: pids.split(',').map(|pid| pid.parse().unwrap()).collect(),
        })
    }

    fn assert_gone(&self) {
        until("all processes are gone", WAIT_MAX, || {
            self.pids.iter().all(|pid| matches!(process_state(*pid), None | Some('Z')))
        });
        assert_eq!(mounts_below(&self.folder), 0, "a mount is left");
        assert!(!self.folder.exists(), "{} is left", self.folder.display());
        let devices = std::fs::read_dir("/sys/block").unwrap().flatten();
        let files = devices.filter_map(|device| std::fs::read_to_string(device.path().join("loop/backing_file")).ok());
        assert_eq!(files.filter(|file| Path::new(file).starts_with(&self.folder)).count(), 0, "a loop device is left");
        until("nobody is in the network any more", WAIT_MAX, || {
            let entries = std::fs::read_dir("/proc").unwrap().flatten();
            let mut networks = entries.filter_map(|entry| std::fs::read_link(entry.path().join("ns/net")).ok());
            let own = std::fs::read_dir("/proc/self/fd").unwrap().flatten();
            let mut open = own.filter_map(|entry| std::fs::read_link(entry.path()).ok());
            !networks.any(|network| network == self.network) && !open.any(|network| network == self.network)
        });
    }
}

#[test]
fn nothing_is_left_after_a_panic() {
    let _watchdog = Watchdog::minutes("nothing_is_left_after_a_panic", 10);
    let scratch = Scratch::new("panic");
    let image = image(&scratch);
    let mut leftovers = None;
    let failed = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
        let nodes = Nodes::new(2, &image);
        let _device = LoopDevice::attach(nodes[1].disk().path(), &["--direct-io=on"]);
        let (left, _processes) = Leftovers::create(&nodes);
        leftovers = Some(left);
        panic!("on purpose, to see what is left");
    }));
    assert!(failed.is_err());
    leftovers.expect("it got as far as the panic").assert_gone();
}

#[test]
fn leftovers_of_a_killed_run_are_cleared_by_the_next() {
    /// Set when this test runs as its own victim. The value is the image to use.
    const VICTIM: &str = "LUNFS_NODES_VICTIM";
    let _watchdog = Watchdog::minutes("leftovers_of_a_killed_run_are_cleared_by_the_next", 10);
    if let Some(image) = std::env::var_os(VICTIM) {
        let nodes = Nodes::new(2, image.as_ref());
        let _device = LoopDevice::attach(nodes[1].disk().path(), &["--direct-io=on"]);
        let (leftovers, _processes) = Leftovers::create(&nodes);
        leftovers.print();
        std::thread::sleep(10 * WAIT_MAX);
        return;
    }
    let scratch = Scratch::new("killed");
    let image = image(&scratch);
    let mut victim = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", "project::nodes_harness::leftovers_of_a_killed_run_are_cleared_by_the_next", "--nocapture"])
        .env(VICTIM, &image)
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let output = reader(victim.stdout.take().unwrap());
    let mut leftovers = None;
    until("the victim is at work", WAIT_MAX, || {
        leftovers = Leftovers::parse(&output.text());
        leftovers.is_some() || output.is_finished()
    });
    victim.kill().unwrap();
    victim.wait().unwrap();
    let leftovers = leftovers.expect("the victim gets there");
    assert!(mounts_below(&leftovers.folder) > 0, "there is nothing to be cleared");
    drop(Nodes::new(1, &image));
    leftovers.assert_gone();
}
