//! Tests removals and renames on one node while a peer has the file open or cached, or needs its space.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // A failed check panics.

use std::fs::{File, Permissions};
use std::io::{ErrorKind, Read, Seek, SeekFrom, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::SeqCst;
use std::thread;
use std::time::Duration;

use lunfs_tests::command::{run, until};
use lunfs_tests::mounts::Mounts;
use lunfs_tests::need;
use lunfs_tests::watchdog::Watchdog;
use rustix::fs::{CWD, RenameFlags, renameat_with};

#[test]
fn a_file_open_on_a_peer_survives_its_unlink() {
    let _watchdog = Watchdog::minutes("unlinked files", 10);
    let Some(nodes) = Mounts::new("nodes-unlinked", 2) else { return };
    let [one, two] = [0, 1].map(|node| nodes.mounts[node].dir());
    std::fs::write(one.join("file"), "content").unwrap();
    let mut open = File::open(two.join("file")).unwrap();
    std::fs::remove_file(one.join("file")).unwrap();
    assert_eq!(std::fs::read_dir(two).unwrap().count(), 0);
    // New files would reuse the file's blocks if they had been freed.
    for number in 0..50 {
        std::fs::write(one.join(format!("other{number}")), "something else").unwrap();
    }
    let mut text = String::new();
    open.read_to_string(&mut text).unwrap();
    assert_eq!(text, "content");
    drop(open);
    for number in 0..50 {
        std::fs::remove_file(two.join(format!("other{number}"))).unwrap();
    }
    nodes.end();
}

/// A removed file is freed although peers have it cached. Only an open file keeps its space. The `commit=` timer, which
/// would retry, does not expire during the test.
#[test]
fn a_removed_file_is_freed_although_peers_have_it_cached() {
    let _watchdog = Watchdog::minutes("space of removed files", 10);
    let Some(mut nodes) = Mounts::new("nodes-space", 3) else { return };
    nodes.mounts.remove(0).umount();
    nodes.mounts.insert(0, nodes.mount_with(0, "commit=600"));
    let free = |node: usize| rustix::fs::statvfs(nodes.mounts[node].dir()).unwrap().f_bfree;
    let (content, before) = (vec![1; 8 << 20], free(0));
    let names = ["a", "b", "c", "d"];
    for name in names {
        std::fs::write(nodes.mounts[0].path(name), &content).unwrap();
    }
    for node in [1, 2] {
        names.iter().for_each(|name| assert_eq!(std::fs::read(nodes.mounts[node].path(name)).unwrap(), content));
    }
    assert!(free(0) + 8000 < before);
    let open = File::open(nodes.mounts[1].path("a")).unwrap();
    names.iter().for_each(|name| std::fs::remove_file(nodes.mounts[0].path(name)).unwrap());
    until("the space of three is back", Duration::from_secs(60), || free(0) + 2148 > before);
    assert!(free(0) + 2000 < before, "the fourth is open");
    // Node 1 received the demote request for the iopen glock while the file was open, and its kernel still caches the
    // inode after the close. The file must be freed nevertheless.
    drop(open);
    until("all space is back", Duration::from_secs(60), || free(0) + 100 > before);

    // The dentry of the name that the peer has removed pins the inode on the node that removes the last link.
    std::fs::write(nodes.mounts[0].path("first"), &content).unwrap();
    std::fs::hard_link(nodes.mounts[1].path("first"), nodes.mounts[1].path("second")).unwrap();
    std::fs::metadata(nodes.mounts[0].path("first")).unwrap();
    std::fs::remove_file(nodes.mounts[1].path("first")).unwrap();
    std::fs::remove_file(nodes.mounts[0].path("second")).unwrap();
    until("the space of the linked file is back", Duration::from_secs(60), || free(0) + 100 > before);
    nodes.end();
}

/// Space that one node has just freed is available to its peers at once.
#[test]
fn space_freed_on_one_node_is_available_to_a_peer_at_once() {
    let _watchdog = Watchdog::minutes("space for the next one", 10);
    let Some(nodes) = Mounts::sized("nodes-full", 3, need::amounts("192M", "768M", "768M")) else { return };
    for round in 0..need::amounts(1, 3, 30) {
        let mut large = File::create(nodes.dir(0).join("large")).unwrap();
        let (mut at, mut piece) = (0, 64 << 20);
        while piece >= 4096 {
            match rustix::fs::fallocate(&large, rustix::fs::FallocateFlags::empty(), at, piece) {
                Ok(()) => at += piece,
                Err(rustix::io::Errno::NOSPC) => piece /= 2,
                Err(error) => panic!("{error}"),
            }
        }
        // Writes take the blocks that fallocate has left free.
        large.seek(SeekFrom::End(0)).unwrap();
        while large.write_all(&[1; 4096]).is_ok() {}
        drop(large);
        let small = nodes.dir(2).join(format!("small{round}"));
        assert_eq!(std::fs::write(&small, [1; 100_000]).unwrap_err().kind(), ErrorKind::StorageFull);
        std::fs::remove_file(nodes.dir(1).join("large")).unwrap();
        std::fs::write(&small, [1; 100_000]).unwrap();
    }
    nodes.end();
}

/// Guards against two faults. A leaving node that frees files after it has demoted its glocks would keep one of them
/// indefinitely. And if each node leaves a file for a peer to free, the file is never freed.
#[test]
fn all_nodes_can_unmount_while_removed_files_are_freed() {
    let _watchdog = Watchdog::minutes("leaving after a removal", 10);
    for _ in 0..need::amounts(1, 3, 30) {
        let Some(nodes) = Mounts::new("nodes-leave", 3) else { return };
        let tree = |node: usize| nodes.dir(node).join("tree");
        std::fs::create_dir(tree(0)).unwrap();
        for number in 0..1000 {
            std::fs::write(tree(0).join(number.to_string()), "x").unwrap();
        }
        nodes.all(|_, dir| {
            let files = std::fs::read_dir(dir.join("tree")).unwrap();
            assert_eq!(files.map(|file| file.unwrap().metadata().unwrap().len()).sum::<u64>(), 1000);
        });
        let open: Vec<File> = (0..25).map(|number| File::open(tree(1).join(number.to_string())).unwrap()).collect();
        // A removal may fail because a peer has removed the same entry first.
        nodes.all(|_, dir| _ = std::fs::remove_dir_all(dir.join("tree")));
        assert!(!tree(0).exists());
        drop(open);
        nodes.end_at_once();
    }
}

/// A kernel keeps one dentry for each directory. It can move that dentry to the directory's new path only while no
/// local rename is in progress.
#[test]
fn a_directory_renamed_by_a_peer_can_be_renamed_again() {
    let _watchdog = Watchdog::minutes("moving what others have moved", 5);
    let Some(nodes) = Mounts::new("nodes-move", 2) else { return };
    let [here, there] = [0, 1].map(|node| nodes.dir(node));
    for name in ["new", "current", "done"] {
        std::fs::create_dir(here.join(name)).unwrap();
    }
    for number in 0..20 {
        let [new, current, done] = ["new", "current", "done"].map(|dir| format!("{dir}/{number}"));
        std::fs::create_dir_all(here.join(&new).join("below")).unwrap();
        std::fs::write(here.join(&new).join("file"), &new).unwrap();
        match number % 3 {
            0 => assert_eq!(std::fs::read(there.join(&new).join("file")).unwrap(), new.as_bytes()),
            1 => assert!(run("ls", ["-lR".as_ref(), there.join("new").as_os_str()]).ok().stdout.contains("below")),
            _ => assert!(there.join(&new).join("below").is_dir()),
        }
        std::fs::rename(here.join(&new), here.join(&current)).unwrap();
        let next = if number % 2 == 0 { &done } else { &new };
        std::fs::rename(there.join(&current), there.join(next)).unwrap();
        assert_eq!(std::fs::read(here.join(next).join("file")).unwrap(), new.as_bytes());
    }
    nodes.end();
}

/// A node may look up a name just before a peer removes it. It must then detect that the inode's block has been reused
/// for another file.
#[test]
fn a_change_that_races_with_an_unlink_affects_no_other_file() {
    let _watchdog = Watchdog::minutes("changing what is being removed", need::amount(10, 60));
    let Some(nodes) = Mounts::new("nodes-reuse", 2) else { return };
    let [here, there] = [0, 1].map(|node| nodes.dir(node));
    thread::scope(|scope| {
        let remover = scope.spawn(|| {
            for number in 0..need::amounts(500, 5000, 100_000) {
                std::fs::write(here.join("name"), "gone in a moment").unwrap();
                std::fs::remove_file(here.join("name")).unwrap();
                let kept = here.join((number % 20).to_string());
                if number >= 20 {
                    let (text, mode) = (std::fs::read(&kept).unwrap(), kept.metadata().unwrap().mode());
                    assert_eq!((text.as_slice(), mode & 0o4000), (b"stays as it is".as_slice(), 0));
                    std::fs::remove_file(&kept).unwrap();
                }
                std::fs::write(&kept, "stays as it is").unwrap();
            }
        });
        let (name, link) = (there.join("name"), there.join("link"));
        while !remover.is_finished() {
            let changes = [
                std::fs::set_permissions(&name, Permissions::from_mode(0o4700)),
                File::options().write(true).open(&name).and_then(|mut file| file.write_all(b"wrong")),
                std::fs::hard_link(&name, &link).and_then(|()| std::fs::remove_file(&link)),
            ];
            for error in changes.into_iter().filter_map(Result::err) {
                assert!(matches!(error.kind(), ErrorKind::NotFound | ErrorKind::StaleNetworkFileHandle), "{error}");
            }
        }
    });
    nodes.end();
}

/// A truncation may have to wait for a resource group that a peer holds, and it waits without the file's glock. It must
/// not remove data that the peer appends meanwhile.
#[test]
fn a_peers_append_after_a_truncation_is_kept() {
    let _watchdog = Watchdog::minutes("appending after a truncation", need::amount(5, 20));
    let Some(nodes) = Mounts::new("nodes-truncate", 2) else { return };
    let [here, there] = [0, 1].map(|node| nodes.dir(node).join("file"));
    for round in 0..need::amounts(30, 100, 2000) {
        // The truncating node allocates the end of the file, which the truncation frees first.
        std::fs::write(&there, vec![1; 1 << 20]).unwrap();
        File::options().append(true).open(&here).unwrap().write_all(&vec![2; 1 << 20]).unwrap();
        let mut file = File::options().append(true).open(&there).unwrap();
        let text = format!("round {round}");
        thread::scope(|scope| {
            scope.spawn(|| File::options().write(true).open(&here).unwrap().set_len(0).unwrap());
            while file.metadata().unwrap().len() > 0 {}
            file.write_all(text.as_bytes()).unwrap();
        });
        assert_eq!(std::fs::read(&here).unwrap(), text.as_bytes());
    }
    nodes.end();
}

/// Guards against a wait-for cycle of three operations: an exchange of two directories locks them in one order, a
/// rename between them locks them in the other, and an rmdir inside one of them closes the cycle.
#[test]
fn renames_of_and_between_the_same_directories_do_not_deadlock() {
    let _watchdog = Watchdog::minutes("moves in a circle", need::amount(5, 20));
    let Some(nodes) = Mounts::new("nodes-circle", 3) else { return };
    // `lower` gets the lowest inode number, and its future parent `two` the highest.
    for path in ["lower", "one", "two"] {
        std::fs::create_dir(nodes.dir(0).join(path)).unwrap();
    }
    std::fs::rename(nodes.dir(0).join("lower"), nodes.dir(0).join("two/lower")).unwrap();
    for name in ["file", "stays"] {
        std::fs::write(nodes.dir(0).join("two/lower").join(name), name).unwrap();
    }
    let finished = AtomicUsize::new(0);
    nodes.all(|node, dir| {
        let [one, two] = ["one", "two"].map(|name| dir.join(name));
        // One node alone closes no cycle, and each of its exchanges still waits for both peers.
        for round in (0..need::amount(1000, 20_000)).take_while(|_| finished.load(SeqCst) < 2) {
            match node {
                0 => {
                    let between = [two.join("lower/file"), one.join("file"), one.join("lower/file"), two.join("file")];
                    let [from, to] = [&between[round % 4], &between[(round + 1) % 4]];
                    _ = std::fs::rename(from, to);
                }
                1 => renameat_with(CWD, &one, CWD, &two, RenameFlags::EXCHANGE).unwrap(),
                _ => assert!(std::fs::remove_dir(two.join("lower")).is_err()),
            }
        }
        finished.fetch_add(1, SeqCst);
    });
    nodes.end();
}

#[test]
fn the_parent_of_an_open_directory_follows_a_peers_move() {
    let _watchdog = Watchdog::minutes("a moved working directory", 5);
    let Some(nodes) = Mounts::apart("nodes-moved", 2) else { return };
    let [mover, user] = [0, 1].map(|node| nodes.dir(node));
    for place in ["0/job", "1", "2"] {
        std::fs::create_dir_all(mover.join(place)).unwrap();
    }
    let job = File::open(user.join("0/job")).unwrap();
    let link = std::path::PathBuf::from(format!("/proc/self/fd/{}", job.as_raw_fd()));
    for (from, to) in [("0", "1"), ("1", "2"), ("2", "0")] {
        if from == "2" {
            run(need::lunfs(), ["restart".as_ref(), user.as_os_str()]).ok();
        }
        std::fs::rename(mover.join(from).join("job"), mover.join(to).join("job")).unwrap();
        assert_eq!(link.read_link().unwrap(), user.join(to).join("job"));
        assert_eq!(link.join("..").metadata().unwrap().ino(), mover.join(to).metadata().unwrap().ino());
    }
    drop(job);
    nodes.end();
}
