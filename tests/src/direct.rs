//! Direct I/O to one file from two nodes.

use std::fs::File;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

const BLOCK: usize = 4096;

fn open(dir: &Path) -> File {
    File::options().read(true).write(true).custom_flags(libc::O_DIRECT).open(dir.join("direct")).unwrap()
}

/// Each node keeps overwriting its own block. The peer's direct and cached reads and its stat must show each write.
///
/// # Panics
/// If they do not.
pub fn assert_writers_are_coherent(dirs: [&Path; 2], rounds: usize) {
    std::fs::write(dirs[0].join("direct"), [0; 2 * BLOCK]).unwrap();
    let files = dirs.map(open);
    let write = |node: usize| {
        let (peer, offset, mut found) = (&files[1 - node], (node * BLOCK) as u64, [0; BLOCK]);
        for byte in (1..=u8::MAX).cycle().take(rounds) {
            let mtime = || peer.metadata().unwrap().modified().unwrap();
            let before = (byte % 50 == 0).then(mtime);
            files[node].write_all_at(&[byte; BLOCK], offset).unwrap();
            peer.read_exact_at(&mut found, offset).unwrap();
            assert!(found == [byte; BLOCK]);
            if let Some(before) = before {
                assert_ne!(mtime(), before);
                assert!(std::fs::read(dirs[1 - node].join("direct")).unwrap()[node * BLOCK..][..BLOCK] == found);
            }
        }
    };
    std::thread::scope(|scope| {
        scope.spawn(|| write(0));
        write(1);
    });
    std::fs::remove_file(dirs[0].join("direct")).unwrap();
}

/// Both nodes keep overwriting and reading the same range. A read must return one write.
///
/// # Panics
/// If it does not.
pub fn assert_requests_are_atomic(dirs: [&Path; 2], rounds: usize) {
    // Across two stripes and an indirect block, so that each call takes several locks and device requests.
    let (offset, len) = (496 * BLOCK, 32 * BLOCK);
    std::fs::write(dirs[0].join("direct"), vec![0; offset + len]).unwrap();
    let work = |node: usize| {
        let (file, mut found) = (open(dirs[node]), vec![0; len]);
        for byte in (0..=u8::MAX).skip(node).step_by(2).cycle().take(rounds) {
            file.write_all_at(&vec![byte; len], offset as u64).unwrap();
            file.read_exact_at(&mut found, offset as u64).unwrap();
            assert!(found == vec![found[0]; len], "node {node} has read parts of two writes");
        }
    };
    std::thread::scope(|scope| {
        scope.spawn(|| work(0));
        work(1);
    });
    std::fs::remove_file(dirs[0].join("direct")).unwrap();
}
