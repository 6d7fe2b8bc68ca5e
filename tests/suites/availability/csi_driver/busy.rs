//! Snapshots of volumes that are in use.

use std::fs::{File, OpenOptions, Permissions};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::{self, Write};
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use lunfs_tests::mapping::Mapping;
use rustix::fs::{CWD, FallocateFlags, RenameFlags, XattrFlags};

use super::copies::snapshot;
use super::*;

const MAPPED_BYTES: usize = 64 << 10;

fn hash(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

/// Stops a writer, also if the test fails.
struct Stop<'a>(&'a AtomicBool);

impl Drop for Stop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Makes change `number` of a fixed sequence. Each takes one system call, and many fail.
fn change(top: &Path, number: u64, store: impl Fn(usize)) -> io::Result<()> {
    let draw = |purpose: u64, count: u64| hash((number, purpose)) % count;
    let path = |purpose| {
        let names = (0..=draw(purpose, 3)).map(|depth| draw(purpose + 1 + depth, 4).to_string());
        top.join(PathBuf::from_iter(names))
    };
    let (first, second, offset) = (path(10), path(20), draw(1, 50_000));
    let data = number.to_le_bytes().repeat(usize::try_from(1 + draw(2, 1200)).unwrap());
    let open = || OpenOptions::new().write(true).open(&first);
    match draw(0, 20) {
        0 | 1 => fs::create_dir(&first),
        2 | 3 => File::create(&first).map(drop),
        4 | 5 => open()?.write_all_at(&data, offset),
        6 => OpenOptions::new().append(true).open(&first)?.write_all(&data),
        7 => open()?.set_len(offset),
        8 => Ok(rustix::fs::fallocate(open()?, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, offset, 9000)?),
        9 | 10 => fs::rename(&first, second),
        11 | 12 => Ok(rustix::fs::renameat_with(CWD, &first, CWD, second, RenameFlags::EXCHANGE)?),
        13 => fs::hard_link(&first, second),
        14 => fs::remove_file(&first),
        15 => fs::remove_dir(&first),
        16 => fs::set_permissions(&first, Permissions::from_mode(0o700 + u32::try_from(draw(3, 64)).unwrap())),
        17 => Ok(rustix::fs::setxattr(&first, "user.note", &number.to_le_bytes(), XattrFlags::empty())?),
        _ => {
            store(usize::try_from(offset / 8 * 8).unwrap());
            Ok(())
        }
    }
}

fn describe(top: &Path, relative: &Path, lines: &mut Vec<String>) {
    let mut names = Vec::from_iter(fs::read_dir(top.join(relative)).unwrap().map(|entry| entry.unwrap().file_name()));
    names.sort();
    for name in names.into_iter().filter(|name| name != "count" && name != "ballast") {
        let (path, mut note) = (top.join(relative).join(&name), [0; 8]);
        let metadata = path.metadata().unwrap();
        rustix::fs::getxattr(&path, "user.note", &mut note).ok();
        let content = fs::read(&path).ok().map(|data| (data.len(), hash(data)));
        let name = relative.join(name);
        lines.push(format!("{} {:o} {} {note:?} {content:?}", name.display(), metadata.mode(), metadata.nlink()));
        if metadata.is_dir() {
            describe(top, &name, lines);
        }
    }
}

fn description(top: &Path) -> Vec<String> {
    let mut lines = Vec::new();
    describe(top, Path::new(""), &mut lines);
    lines
}

fn mapped_file(top: &Path, index: usize) -> File {
    let file = OpenOptions::new().read(true).write(true).create_new(true).open(top.join(format!("mapped{index}")));
    file.inspect(|file| file.set_len(MAPPED_BYTES as u64).unwrap()).unwrap()
}

/// Changes alternate between the nodes in runs. A snapshot must equal a local directory after the same changes.
#[test]
fn a_snapshot_beside_writers_on_both_nodes_shows_one_moment() {
    let site = Site::new("csi-moment");
    site.ok(&create("a", 32 * MIB));
    let tops = ["controller", "node"].map(|mount| site.scratch.path(mount).join(".lunfs-csi/volumes/a"));
    let side = |number: u64| usize::from(hash(number / 4).is_multiple_of(2));
    fs::write(tops[0].join("ballast"), vec![1; 8 << 20]).unwrap();
    let count = File::create(tops[0].join("count")).unwrap();
    count.write_all_at(&[0; 8], 0).unwrap();
    let files = [0, 1].map(|index| mapped_file(&tops[index], index));
    let is_stopped = AtomicBool::new(false);
    let made = |top: &Path| u64::from_le_bytes(fs::read(top.join("count")).unwrap().try_into().unwrap());
    std::thread::scope(|scope| {
        let _stop = Stop(&is_stopped);
        scope.spawn(|| {
            let mappings = files.each_ref().map(|file| Mapping::shared(file, MAPPED_BYTES));
            for number in (0..u64::MAX).take_while(|_| !is_stopped.load(Ordering::Relaxed)) {
                change(&tops[side(number)], number, |at| mappings[side(number)].store(at, number)).ok();
                count.write_all_at(&(number + 1).to_le_bytes(), 0).unwrap();
            }
        });
        for name in 0..8 {
            until("the writer goes on", WAIT_MAX, || made(&tops[0]) > 300 * (name + 1));
            // A new daemon does not have the watch.
            let restart = (name == 4).then(|| scope.spawn(|| site.mounts[1].restart().ok()));
            until("the snapshot is taken", WAIT_MAX, || site.call(&snapshot(&name.to_string(), "a")).is_ok());
            restart.map(|restart| restart.join().unwrap());
        }
    });
    drop((count, files));

    let model = site.scratch.path("model");
    fs::create_dir(&model).unwrap();
    let files = [0, 1].map(|index| mapped_file(&model, index));
    let apply = |number| {
        let store = |at| files[side(number)].write_all_at(&u64::to_ne_bytes(number), at as u64).unwrap();
        change(&model, number, store).ok();
    };
    let mut applied = 0;
    for name in 0..8 {
        let top = site.scratch.path(&format!("node/.lunfs-csi/snapshots/{name}"));
        (applied..made(&top)).for_each(apply);
        applied = applied.max(made(&top));
        // The count may lack the last change.
        if description(&top) != description(&model) && applied == made(&top) {
            apply(applied);
            applied += 1;
        }
        assert_eq!(description(&top), description(&model), "snapshot {name}");
    }
    site.ok(&delete("a"));
    site.end();
}

#[test]
fn a_long_copy_returns_a_handle_only_on_request_and_a_blocked_one_names_the_pool() {
    const READY: u32 = 5;
    let mut site = Site::new("csi-progress");
    site.ok(&create("a", MIB));
    let call = snapshot("s", "a");
    run(need::lunfs(), ["freeze".as_ref(), site.mounts[0].dir()]).ok();
    let with = |call: Call, key: &str, value: &str| call.with(4, EMPTY.with(1, key).with(2, value));
    let waived = with(snapshot("waived", "a"), "pointInTime", "false");
    let early = with(snapshot("early", "a"), "earlyHandle", "true");
    for _ in 0..2 {
        // A handle would end the application's backup mode.
        for call in [&call, &waived] {
            let (code, message) = site.controller.call_within("100m", call).unwrap_err();
            assert!(code == DEADLINE_EXCEEDED && message.contains("is in progress"), "{message}");
        }
        let handle = site.controller.call_within("100m", &early).unwrap().message(1);
        assert_eq!((handle.text(2), handle.number(1), handle.number(READY)), ("early".to_owned(), 0, 0));
    }
    assert!(site.fails(INVALID_ARGUMENT, &with(waived, "earlyHandle", "true")).contains("backup mode"));
    assert!(site.fails(INVALID_ARGUMENT, &with(call.clone(), "earlyHandle", "yes")).contains("expected"));
    site.fails(ABORTED, &Call("Controller/DeleteSnapshot", EMPTY.with(1, "s")));
    site.controller.process.kill().unwrap();
    site.controller = Plugin::start(site.scratch.dir(), "controller", "200ms");
    let names_pool = |(code, message): (i32, String)| code == DEADLINE_EXCEEDED && message.contains("FROZEN");
    until("the error names the pool", WAIT_MAX, || site.controller.call_within("20M", &call).is_err_and(names_pool));
    run(need::lunfs(), ["thaw".as_ref(), site.mounts[0].dir()]).ok();
    for call in [&call, &early] {
        until("a retry succeeds", WAIT_MAX, || site.call(call).is_ok_and(|it| it.message(1).number(READY) == 1));
        assert_eq!(site.call(call).unwrap().message(1).number(1), MIB);
    }
}
