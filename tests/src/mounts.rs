//! Several mounts of one volume on this machine, each with a daemon of its own, which stand in for a cluster.

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::hang_watch::Watch;
use crate::mount::{Mount, ignore_dead};
use crate::need;
use crate::nodes::Nodes;
use crate::scratch::Scratch;
use crate::volume::{Kind, Volume, binary_named, kind};

/// A volume with its nodes, numbered from 0.
pub struct Mounts {
    scratch: Scratch,
    volume: Volume,
    /// One for each node.
    pub mounts: Vec<Mount>,
    hosts: Option<Nodes>,
}

impl Mounts {
    /// Mounts a new volume on `count` nodes. `None` if the filesystem under test supports only one node.
    #[must_use]
    pub fn new(name: &str, count: usize) -> Option<Self> {
        Self::sized(name, count, "768M")
    }

    /// The same, on a volume of this size.
    #[must_use]
    pub fn sized(name: &str, count: usize, size: &str) -> Option<Self> {
        Self::begin(name, count, size, |_| None)
    }

    /// The same on hosts that can lose their network and their disk ([`Mounts::hosts`]). The daemons run in the
    /// background, as after mount(8), and none can inspect or kill another's process.
    #[must_use]
    pub fn apart(name: &str, count: usize) -> Option<Self> {
        need::tools(&["unshare"]);
        Self::begin(name, count, "768M", |volume| Some(Nodes::new(count, volume.image())))
    }

    fn begin(name: &str, count: usize, size: &str, hosts: impl FnOnce(&Volume) -> Option<Nodes>) -> Option<Self> {
        need::root_and_fuse();
        if kind() != Kind::Lunfs {
            println!("only lunfs has several nodes");
            return None;
        }
        let scratch = Scratch::new(name);
        let volume = Volume::make(scratch.path("volume.img"), size, &["-j", &count.to_string(), "-J", "8"]);
        let hosts = hosts(&volume);
        let mut nodes = Self { scratch, volume, mounts: Vec::new(), hosts };
        nodes.mounts = (0..count).map(|node| nodes.mount(node)).collect();
        Some(nodes)
    }

    /// Mounts the volume on a node.
    #[must_use]
    pub fn mount(&self, node: usize) -> Mount {
        self.mount_with(node, "rw")
    }

    /// The same with more options.
    #[must_use]
    pub fn mount_with(&self, node: usize, options: &str) -> Mount {
        let (dir, options) = (self.dir(node), format!("node=node{node},{options}"));
        let Some(hosts) = &self.hosts else { return Mount::foreground(&self.volume, &dir, &options) };
        std::fs::create_dir_all(&dir).or_else(ignore_dead).unwrap();
        let disk = hosts[node].disk().path();
        let mut command = Command::new("unshare");
        // Processes of another time namespace count as those of another machine.
        command.args(["--time", "--"]).arg(binary_named("mount.lunfs")).args([disk, &dir]).args(["-o", &options]);
        assert_eq!(hosts[node].run(command).wait(), 0, "node {node} cannot mount it");
        Mount::adopt(disk, &dir)
    }

    /// Their networks and disks, if they are [`Mounts::apart`].
    #[must_use]
    pub const fn hosts(&self) -> &Nodes {
        self.hosts.as_ref().expect("nodes that are apart")
    }

    /// The mount point of a node.
    #[must_use]
    pub fn dir(&self, node: usize) -> PathBuf {
        self.scratch.path(&format!("node{node}"))
    }

    /// The shared volume.
    #[must_use]
    pub const fn volume(&self) -> &Volume {
        &self.volume
    }

    /// A path outside the mounts.
    #[must_use]
    pub fn path(&self, name: &str) -> PathBuf {
        self.scratch.path(name)
    }

    /// Runs `work` for all nodes concurrently, with the index and the mount point of each.
    pub fn all(&self, work: impl Fn(usize, &Path) + Sync) {
        std::thread::scope(|scope| {
            for (node, mount) in self.mounts.iter().enumerate() {
                let work = &work;
                scope.spawn(move || work(node, mount.dir()));
            }
        });
    }

    /// Until the returned guard is dropped, a request that hangs ends the test.
    #[must_use]
    pub fn watch(&self) -> Watch {
        Watch::new((0..self.mounts.len()).map(|node| self.dir(node)).collect())
    }

    /// Unmounts all nodes, and asserts that the volume is clean.
    pub fn end(self) {
        for mount in self.mounts {
            let dir = mount.dir().to_owned();
            mount.umount();
            assert_eq!(std::fs::read_dir(&dir).unwrap().count(), 0, "something was written below {}", dir.display());
        }
        self.volume.assert_clean();
    }

    /// The same, with all nodes unmounting concurrently.
    pub fn end_at_once(self) {
        std::thread::scope(|scope| self.mounts.into_iter().for_each(|mount| _ = scope.spawn(|| mount.umount())));
        self.volume.assert_clean();
    }
}
