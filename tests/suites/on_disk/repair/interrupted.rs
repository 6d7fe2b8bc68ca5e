//! Power cuts during a repair, and undo files.

use std::sync::Arc;

use block::device::{BlockDevice, Durability, Geometry, IoBuf, IoFuture};
use fs_core::format::block_size::BlockSize;
use fsck::area::Inspection;
use fsck::undo::{self, UndoFile};
use lunfs_tests::need;
use parking_lot::Mutex;

use super::oracle::{self, assert_clean, in_parallel, repair_device};
use super::random::{crashed, shared_volume};
use super::scenarios::{inode_of, zero};
use super::snapshot::Snapshot;
use crate::common::{ForkDisk, ROOT, Rng, mount, run};

enum Request {
    Write(u64, Vec<u8>, Durability),
    Flush,
}

/// Records all writes and flushes.
struct Recorder {
    disk: ForkDisk,
    requests: Mutex<Vec<Request>>,
}

impl Recorder {
    fn new(disk: &ForkDisk) -> Arc<Self> {
        Arc::new(Self { disk: disk.fork(), requests: Mutex::default() })
    }

    /// `before` after the first `count` requests and a power cut. The last request may be incomplete, and each sector
    /// that is not durable is lost or kept at random.
    fn cut(&self, before: &ForkDisk, count: usize, rng: &mut Rng) -> ForkDisk {
        let (disk, requests) = (before.fork(), self.requests.lock());
        let flushed = requests[..count].iter().rposition(|request| matches!(request, Request::Flush)).unwrap_or(0);
        for (index, request) in requests[..count].iter().enumerate() {
            let Request::Write(offset, data, durability) = request else { continue };
            let is_durable = index < flushed || (*durability == Durability::Durable && index + 1 < count);
            for (offset, sector) in (*offset..).step_by(512).zip(data.chunks(512)) {
                if is_durable || rng.one_in(2) {
                    disk.poke(offset, sector);
                }
            }
        }
        disk
    }
}

impl BlockDevice for Recorder {
    fn geometry(&self) -> Geometry {
        self.disk.geometry()
    }
    fn read(&self, offset_bytes: u64, buf: IoBuf) -> IoFuture<'_, IoBuf> {
        self.disk.read(offset_bytes, buf)
    }
    fn write(&self, offset_bytes: u64, data: IoBuf, durability: Durability) -> IoFuture<'_, IoBuf> {
        self.requests.lock().push(Request::Write(offset_bytes, data.to_vec(), durability));
        self.disk.write(offset_bytes, data, durability)
    }
    fn flush(&self) -> IoFuture<'_, ()> {
        self.requests.lock().push(Request::Flush);
        self.disk.flush()
    }
    fn discard(&self, _: u64, _: u64) -> IoFuture<'_, ()> {
        panic!("a repair discards nothing")
    }
}

/// Crashed volumes that need several kinds of repair at once.
fn corrupt_volumes() -> [ForkDisk; 2] {
    let clean = shared_volume(BlockSize::MAX);
    let [directories, start] = [crashed(&clean), clean.fork()];
    let [many, sub, file2, file3] = ["/many", "/dir/sub", "/file2", "/file3"].map(|path| inode_of(&clean, path));
    zero(&directories, many * 4096, 4096);
    zero(&directories, sub * 4096, 4096);
    directories.poke(file3 * 4096 + 232, &clean.block(file2, BlockSize::MAX)[232..256]);
    zero(&start, 0, 8 << 20);
    [directories, start]
}

fn assert_same_bytes(a: &ForkDisk, b: &ForkDisk, context: &str) {
    for (offset, bytes) in a.differing(b) {
        assert!(a.block(offset / 4096, BlockSize::MAX) == bytes, "{context}: differs at byte {offset}");
    }
}

fn create_undo(path: &std::path::Path, device: &Arc<dyn BlockDevice>) -> UndoFile {
    let identity = fsck::identify(device).unwrap();
    UndoFile::create(path, &**device, &identity, &Inspection::new(device, &identity).unwrap()).unwrap()
}

/// The files, without the directories that the repair creates with the current time.
fn files_of(disk: &ForkDisk) -> Snapshot {
    Snapshot(Snapshot::of(disk).0.into_iter().filter(|(_, file)| !file.is_directory).collect())
}

#[test]
fn after_a_power_cut_at_any_write_the_next_run_reaches_the_same_result() {
    for (number, corrupt) in corrupt_volumes().into_iter().enumerate() {
        let recorder = Recorder::new(&corrupt);
        repair_device(recorder.clone(), None).unwrap();
        let (expected, count) = (files_of(&recorder.disk), recorder.requests.lock().len());
        assert!(expected.0.len() > 250 && count > 10, "{} files, {count} requests", expected.0.len());
        println!("volume {number}: {count} requests");
        let stride = need::amounts(7, 1, 1);
        in_parallel(0..count as u64 * need::amount(1, 5) / stride, |index| {
            let case = index * stride;
            let (mut rng, cut_at) = (Rng::from_state(case), case as usize % count + 1);
            let (mut disk, context) =
                (recorder.cut(&corrupt, cut_at, &mut rng), format!("volume {number}, case {case}"));
            if cut_at > 3 && cut_at < count - 1 {
                assert!(
                    run(mount(Arc::new(disk.fork()), 1 << 20, true)).is_err(),
                    "{context}: a partial repair mounts"
                );
            }
            if rng.one_in(3) {
                let second = Recorder::new(&disk);
                repair_device(second.clone(), None).unwrap();
                let requests = second.requests.lock().len() as u64;
                disk = second.cut(&disk, rng.below(requests) as usize, &mut rng);
            }
            let (repaired, _) = oracle::repair(&disk).unwrap();
            assert_clean(&repaired, &context);
            assert!(files_of(&repaired) == expected, "{context}: other files than without the power cut");
        });
    }
}

#[test]
fn undo_restores_every_byte_also_after_power_cuts() {
    for corrupt in corrupt_volumes() {
        let (dir, recorder) = (tempfile::tempdir().unwrap(), Recorder::new(&corrupt));
        let (path, device): (_, Arc<dyn BlockDevice>) = (dir.path().join("undo"), recorder.clone());
        let mut file = create_undo(&path, &device);
        repair_device(device.clone(), Some(&mut file)).unwrap();

        let restorer = Recorder::new(&recorder.disk);
        undo::restore(&path, &(restorer.clone() as _)).unwrap();
        assert_same_bytes(&corrupt, &restorer.disk, "a complete repair");
        let [repairing, restoring] = [&recorder, &restorer].map(|it| it.requests.lock().len());
        let cuts = [
            ("an interrupted repair", recorder.cut(&corrupt, repairing * 3 / 4, &mut Rng::from_state(1))),
            ("an interrupted restore", restorer.cut(&recorder.disk, restoring / 2, &mut Rng::from_state(2))),
        ];
        for (context, disk) in cuts {
            let disk = Arc::new(disk);
            undo::restore(&path, &(disk.clone() as _)).unwrap();
            assert_same_bytes(&corrupt, &disk, context);
        }
    }
}

#[test]
fn undo_refuses_a_changed_volume_and_a_corrupt_file_without_writing() {
    let ([corrupt, _], dir) = (corrupt_volumes(), tempfile::tempdir().unwrap());
    let (path, disk) = (dir.path().join("undo"), Arc::new(corrupt));
    let device: Arc<dyn BlockDevice> = disk.clone();
    let mut file = create_undo(&path, &device);
    repair_device(device.clone(), Some(&mut file)).unwrap();
    let assert_refused = |context: &str| {
        let recorder = Recorder::new(&disk);
        let result = undo::restore(&path, &(recorder.clone() as _));
        assert!(
            matches!(result, Err(fsck::Error::Undo(_))) && recorder.requests.lock().is_empty(),
            "{context}: {result:?}"
        );
    };
    let intact = std::fs::read(&path).unwrap();
    for seed in 0..60 {
        let (mut rng, mut bytes) = (Rng::from_state(seed), intact.clone());
        let reach = *rng.pick(&[40, bytes.len()]);
        let at = rng.below(reach as u64) as usize;
        if rng.one_in(3) {
            bytes.truncate(at)
        } else {
            bytes[at] ^= 1 << rng.below(8)
        }
        std::fs::write(&path, bytes).unwrap();
        assert_refused(&format!("seed {seed}"));
    }
    std::fs::write(&path, intact).unwrap();
    run(async {
        let fs = mount(disk.clone(), 8 << 20, false).await.unwrap();
        fs.mkdir(fs.root(), b"later", 0o755, ROOT).await.unwrap();
        fs.unmount().await.unwrap();
    });
    assert_refused("mounted since");
    disk.poke(65536 + 96, b"fsck_");
    assert_refused("a later repair was interrupted");
    zero(&disk, 0, 1 << 20);
    assert_refused("corrupted again later");
}
