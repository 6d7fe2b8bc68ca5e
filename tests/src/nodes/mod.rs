//! Simulates several nodes on this machine. Each has its own address, its own path to one shared disk, and its own
//! processes, and a test can make any of the three fail.
//!
//! ```no_run
//! use std::process::Command;
//! use lunfs_tests::nodes::{Cut, Io, Nodes};
//!
//! let nodes = Nodes::new(5, "shared.img".as_ref());
//! let start = |node: usize| {
//!     let mut command = Command::new("my-node");
//!     command.arg(nodes[node].disk().path()).arg(nodes[node].address().to_string());
//!     nodes[node].run(command)
//! };
//! let mut processes: Vec<_> = (0..5).map(start).collect();
//! processes[0].wait_for("five members");
//!
//! nodes.cut(Cut::Node(2));                // from all peers; Cut::OneWay(1, 3): only packets from 1 to 3
//! nodes.heal(Cut::Node(2));
//! nodes[3].disk().set(Io::Fails);         // or Held, Slow(…); Works again
//! processes[4].pause();                   // SIGSTOP
//! processes[4].resume();
//!
//! nodes[1].disk().set_writes(Io::Held);   // a write is in flight …
//! processes[1].kill();                    // … when its node dies …
//! nodes[1].disk().apply_late_writes();    // … and reaches the disk after the peers have taken over.
//! ```
//!
//! When the test fails, the timeline of all nodes is printed. Nothing outlives the test; the next test clears the
//! leftovers of one that was killed.

use std::net::Ipv4Addr;
use std::ops::Deref;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use crate::need;
use crate::scratch::Scratch;

mod disk;
mod leftovers;
mod network;
mod process;
mod server;
mod timeline;

pub use disk::{Disk, Io};
pub use network::Cut;
pub use process::Process;

use disk::Image;
use network::{Network, address};
use server::{Server, file_name};
use timeline::Timeline;

/// A set of nodes, numbered from 0: `nodes[3]`, `nodes.iter()`, `nodes.len()`.
pub struct Nodes {
    nodes: Vec<Node>,
    network: Arc<Network>,
    timeline: Arc<Timeline>,
    /// Identifies their processes, which have it in their environment.
    mark: String,
    // These are dropped last, in this order.
    _server: Server,
    scratch: Scratch,
}

/// One node.
pub struct Node {
    index: usize,
    mark: String,
    network: Arc<Network>,
    disk: Arc<Disk>,
    timeline: Arc<Timeline>,
}

impl Nodes {
    /// Creates `count` nodes that share the disk `image`, a file or a block device. The nodes see the test's own writes
    /// to it at once.
    #[must_use]
    pub fn new(count: usize, image: &Path) -> Self {
        need::root_and_fuse();
        need::tools(&["ip"]);
        crate::mount::expect_evictions();
        leftovers::clear();
        let scratch = Scratch::new("nodes");
        let (timeline, image) = (Arc::new(Timeline::new()), Arc::new(Image::open(image)));
        let disks = scratch.path("disks");
        let disk = |index| Disk::new(node_label(index), disks.join(file_name(index)), image.clone(), timeline.clone());
        let all: Vec<Arc<Disk>> = (0..count).map(disk).collect();
        let server = Server::mount(&disks, all.clone());
        let network = Arc::new(Network::new(count));
        let mark = leftovers::next_mark();
        let node = |(index, disk)| Node {
            index,
            mark: mark.clone(),
            network: network.clone(),
            disk,
            timeline: timeline.clone(),
        };
        let nodes = all.into_iter().enumerate().map(node).collect();
        Self { nodes, network, timeline, mark, _server: server, scratch }
    }

    /// Drops the packets that `cut` selects from now on, without an error for the sender.
    pub fn cut(&self, cut: Cut) {
        self.network.cut(cut);
        self.timeline.record("network", &format!("cut: {cut:?}"));
    }

    /// Undoes [`Nodes::cut`] with the same value. Other cuts stay.
    pub fn heal(&self, cut: Cut) {
        self.network.heal(cut);
        self.timeline.record("network", &format!("healed: {cut:?}"));
    }

    /// Undoes all cuts, and sets all disks to `Io::Works`.
    pub fn heal_all(&self) {
        for cut in self.network.cuts() {
            self.heal(cut);
        }
        for node in &self.nodes {
            node.disk.set(Io::Works);
        }
    }

    /// Adds a line to the timeline that is printed if the test fails.
    pub fn note(&self, what: &str) {
        self.timeline.record("test", what);
    }
}

impl Deref for Nodes {
    type Target = [Node];

    fn deref(&self) -> &[Node] {
        &self.nodes
    }
}

impl Drop for Nodes {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.timeline.print(&self.scratch.path("story"));
        }
        leftovers::kill_processes(|mark| mark == self.mark);
    }
}

impl Node {
    /// The address at which its peers reach it. It may listen on any port, because each node has its own network
    /// namespace.
    #[must_use]
    pub fn address(&self) -> Ipv4Addr {
        address(self.index)
    }

    /// Its path to the shared disk.
    #[must_use]
    pub fn disk(&self) -> &Disk {
        &self.disk
    }

    /// Starts a process on the node. Its output goes to [`Process::lines`]; its standard input is empty.
    #[track_caller]
    #[must_use]
    pub fn run(&self, command: Command) -> Process {
        let network = self.network.host(self.index);
        Process::start(command, &self.mark, node_label(self.index), network, self.disk.clone(), self.timeline.clone())
    }

    /// Runs `work` in this node's network namespace. A socket created there stays in that namespace, wherever it is
    /// used.
    pub fn inside<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        self.network.host(self.index).inside(work)
    }
}

/// A node's name in messages.
fn node_label(index: usize) -> String {
    format!("node {index}")
}
