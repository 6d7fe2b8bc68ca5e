//! `lunfs key`: rotation under load and after interruptions.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // A failed check panics.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::time::Duration;

use cluster::area::Area;
use cluster::area::keys::KeyState;
use lunfs_tests::command::{Outcome, run, until};
use lunfs_tests::mount::Mount;
use lunfs_tests::need;
use lunfs_tests::scratch::Scratch;
use lunfs_tests::volume::Volume;
use lunfs_tests::watchdog::Watchdog;
use node::linux::reachability;
use tokio::runtime::Runtime;
use transport::identity::{NodeId, VolumeId};
use transport::secure::{ANSWER_BYTES, Credentials, Initiator, PreSharedKey};

const WAIT_MAX: Duration = Duration::from_secs(60);

fn lunfs(words: &str, spec: &Path) -> Outcome {
    run(need::lunfs(), words.split(' ').chain(spec.to_str()))
}

struct Site {
    area: Area,
    runtime: Runtime,
    volume: Volume,
    scratch: Scratch,
    _watchdog: Watchdog,
}

impl Site {
    fn new(name: &'static str) -> Self {
        need::root_and_fuse();
        need::tools(&["fsck.gfs2"]);
        let (_watchdog, scratch, runtime) = (Watchdog::minutes(name, 5), Scratch::new(name), Runtime::new().unwrap());
        let image = scratch.path("volume.img");
        run(need::lunfs(), ["mkfs", "-q", "-j4", "-J8", image.to_str().unwrap(), "200M"]).ok();
        let device = block::open(&image, block::OpenOptions { read_only: false, io_uring: false }).unwrap();
        let area = runtime.block_on(Area::open(device, &[])).unwrap();
        Self { area, runtime, volume: Volume::existing(image), scratch, _watchdog }
    }

    fn mount(&self, name: &str) -> Mount {
        Mount::foreground(&self.volume, &self.scratch.path(name), &format!("node={name},addr=127.0.0.1"))
    }

    fn keys(&self) -> KeyState {
        self.runtime.block_on(self.area.keys()).unwrap()
    }

    /// Whether the node `name` replies to the TCP handshake of a peer with `keys`. The handshake is not completed.
    fn accepts_handshake(&self, name: &str, keys: KeyState) -> bool {
        let (seal, node) = (&self.area.header().seal, NodeId { slot: 999, generation: 1 });
        let credentials = Credentials { key: PreSharedKey(keys.current(seal)), volume: VolumeId(seal.cluster), node };
        let mut stream = TcpStream::connect(self.find(name).1).unwrap();
        let request = Initiator::start(&credentials, 0).unwrap().1;
        stream.write_all(&request).and_then(|()| stream.read_exact(&mut [0; ANSWER_BYTES])).is_ok()
    }

    /// The same for a membership datagram.
    fn accepts_datagram(&self, name: &str, keys: KeyState) -> bool {
        let ((nonce, address), key) = (self.find(name), keys.current(&self.area.header().seal));
        self.runtime.block_on(reachability::check(&key, nonce, address)).udp.is_ok()
    }

    fn find(&self, name: &str) -> (cluster::id::Nonce, SocketAddr) {
        let mut found = None;
        until("the heartbeat is readable", WAIT_MAX, || {
            found = self
                .runtime
                .block_on(self.area.active_heartbeats())
                .unwrap()
                .into_iter()
                .find(|it| it.descriptor.name == name);
            found.is_some()
        });
        found
            .map(|heartbeat| (heartbeat.nonce, ([127, 0, 0, 1], heartbeat.descriptor.addresses[0].port()).into()))
            .unwrap()
    }
}

fn assert_share(writer: &Mount, reader: &Mount, text: &str) {
    fs::write(writer.path("shared"), text).unwrap();
    assert_eq!(fs::read_to_string(reader.path("shared")).unwrap(), text);
}

/// Appends a byte to a file that all nodes contend for.
fn append(dir: &Path) {
    let mut file = File::options().append(true).open(dir.join("log")).unwrap();
    file.lock().and_then(|()| file.write_all(b"x")).and_then(|()| file.sync_all()).unwrap();
}

#[test]
fn three_nodes_under_load_see_no_error_and_refuse_the_old_key() {
    let site = Site::new("key-load");
    let (nodes, old) = (["a", "b", "c"].map(|name| site.mount(name)), site.keys());
    until("the original key is accepted", WAIT_MAX, || {
        site.accepts_handshake("b", old) && site.accepts_datagram("b", old)
    });
    let dirs = nodes.each_ref().map(Mount::dir);
    fs::write(nodes[0].path("log"), "").unwrap();
    // Every node rotates at the same time, while a fourth one joins.
    let rotations = dirs.map(Path::to_owned).map(|dir| std::thread::spawn(move || lunfs("key rotate", &dir)));
    let is_running = || rotations.iter().any(|rotation| !rotation.is_finished());
    let (late, appended) = std::thread::scope(|scope| {
        let load = |dir| std::iter::repeat_with(|| append(dir)).take_while(|()| is_running()).count() + 1;
        let loads = dirs.map(|dir| scope.spawn(move || load(dir)));
        (site.mount("d"), loads.into_iter().map(|load| load.join().unwrap()).sum::<usize>())
    });
    rotations.into_iter().for_each(|rotation| drop(rotation.join().unwrap().ok()));
    println!("{appended} synced appends");
    assert_eq!(fs::read(late.path("log")).unwrap().len(), appended);
    let new = site.keys();
    assert_eq!((new.rotations(), new.is_rotating()), (3, false));
    for name in ["a", "b", "c", "d"] {
        assert!(!site.accepts_handshake(name, old), "{name}");
        until("the new key is accepted", WAIT_MAX, || {
            site.accepts_handshake(name, new) && site.accepts_datagram(name, new)
        });
    }
    assert!(!site.accepts_datagram("b", old));
    until("the rotation is logged", WAIT_MAX, || lunfs("events", dirs[0]).stdout.contains("rotated the cluster key"));
    nodes.into_iter().chain([late]).for_each(Mount::umount);
    site.volume.assert_consistent();
}

#[test]
fn a_node_joins_and_completes_a_rotation_that_stopped_at_any_step() {
    let site = Site::new("key-interrupted");
    let (survivor, header) = (site.mount("a"), site.area.header());
    for stop in 0..3 {
        let (old, steps) = (site.keys(), site.keys().steps_to([7; 32]).unwrap());
        // The last step has reached one copy of the header and torn the other, and no member was prompted.
        let offsets = [0, header.layout.header_b];
        let (whole, torn) = (offsets[stop % 2], offsets[1 - stop % 2]);
        site.runtime.block_on(site.area.write(whole, &steps[stop].encode(header, whole, false))).unwrap();
        site.runtime.block_on(site.area.write(torn, &[0xff; 4096])).unwrap();
        let shown: serde_json::Value = lunfs("key show --json", survivor.dir()).ok().stdout.parse().unwrap();
        assert_eq!(shown["complete"], stop == 2);
        let joined = site.mount(&format!("b{stop}"));
        assert_share(&survivor, &joined, &format!("step {stop}"));
        lunfs("key rotate", joined.dir()).ok();
        assert!(!site.accepts_handshake("a", old) && !site.accepts_handshake("a", steps[2]));
        assert_share(&joined, &survivor, "rotated");
        joined.umount();
    }
    survivor.umount();
    site.volume.assert_consistent();
}

#[test]
fn the_survivors_go_on_when_the_rotating_node_is_killed() {
    let site = Site::new("key-killed");
    let ([a, b, c], old) = (["a", "b", "c"].map(|name| site.mount(name)), site.keys());
    let dir = a.dir().to_owned();
    let rotation = std::thread::spawn(move || lunfs("key rotate", &dir));
    until("the rotation has begun", WAIT_MAX, || site.keys() != old);
    a.kill();
    rotation.join().unwrap();
    assert_share(&b, &c, "interrupted");
    lunfs("key rotate", b.dir()).ok();
    assert!(!site.accepts_handshake("c", old));
    assert_share(&c, &b, "rotated");
    [b, c].into_iter().for_each(Mount::umount);
}

#[test]
fn the_key_of_an_unmounted_volume_is_rotated_and_survives_repairs() {
    let site = Site::new("key-offline");
    lunfs("key rotate", site.volume.image()).ok();
    let rotated = site.keys();
    assert!(!rotated.is_original() && !rotated.is_rotating());
    for offset in [0, site.area.header().layout.header_b] {
        site.runtime.block_on(site.area.write(offset, &[0xff; 4096])).unwrap();
        lunfs("fsck -y", site.volume.image()).status_is(&[1]);
    }
    assert_eq!(site.keys(), rotated);
    lunfs("key reset", site.volume.image()).ok();
    assert!(site.keys().is_original());
}
