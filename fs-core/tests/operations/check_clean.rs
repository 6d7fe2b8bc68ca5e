//! Tests that the checker accepts consistent volumes: new ones of all shapes, and those that the Linux kernel wrote,
//! some of them after a journal replay.

use std::process::Command;
use std::sync::Arc;

use block::device::BlockDevice;
use fs_core::check::Options;
use fs_core::format::block_size::BlockSize;
use fs_core::types::attr::Timestamp;

use crate::common::{ForkDisk, Rng, checker, fixture, mount, run};

const MIB: u64 = 1 << 20;

/// Asserts that the checker has no finding, not even a note.
fn assert_no_findings(disk: ForkDisk, what: &str) {
    let (report, findings) = run(checker::findings(Arc::new(disk)));
    let lines: Vec<String> = findings.iter().map(checker::line).collect();
    assert!(lines.is_empty() && report.complete, "{what}: {lines:#?}");
}

fn made_by_lunfs(size_bytes: u64, options: &mkfs::options::Options) -> ForkDisk {
    let disk = ForkDisk::new(size_bytes);
    let plan = mkfs::plan::Plan::new(size_bytes, &disk.geometry(), options).unwrap();
    let identity = mkfs::options::Identity::new(None, Timestamp { sec: 1_600_000_000, nsec: 0 });
    run(mkfs::format(&disk, &plan, &identity, false, &|_| ())).unwrap();
    disk
}

fn made_by_gfs2(size_bytes: u64, arguments: &[String]) -> ForkDisk {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("image");
    std::fs::File::create(&path).unwrap().set_len(size_bytes).unwrap();
    let mut command = Command::new("mkfs.gfs2");
    command.args(["-O", "-q", "-K", "-p", "lock_nolock", "-J", "8"]).args(arguments).arg(&path);
    assert!(command.status().expect("mkfs.gfs2 (package gfs2-utils) is needed").success());
    ForkDisk::from_bytes(&std::fs::read(&path).unwrap())
}

#[test]
fn new_volumes_of_all_block_sizes_and_shapes() {
    for bytes in [512, 1024, 2048, 4096_u32] {
        let block_size = BlockSize::new(bytes).unwrap();
        // A gap for the cluster area, or none; system directories that fit into their dinodes, and ones that do not.
        let many = if bytes == 4096 { (400 * MIB, 24) } else { (180 * MIB, 9) };
        for (size_bytes, journals) in [(24 * MIB, 1), (140 * MIB, 3), many] {
            let options = mkfs::options::Options {
                block_size,
                journals: Some(journals),
                journal_bytes: Some(8 * MIB),
                ..Default::default()
            };
            let what = format!("{bytes} {size_bytes} {journals}");
            assert_no_findings(made_by_lunfs(size_bytes, &options), &format!("mkfs.lunfs {what}"));
            let arguments = ["-b".to_owned(), bytes.to_string(), "-j".to_owned(), journals.to_string()];
            assert_no_findings(made_by_gfs2(size_bytes, &arguments), &format!("mkfs.gfs2 {what}"));
        }
    }
    // The older format, resource groups aligned to RAID stripes, and small resource groups.
    for arguments in ["-o format=1801", "-o swidth=262144,sunit=65536", "-r 32"] {
        let arguments: Vec<String> = arguments.split(' ').map(str::to_owned).collect();
        assert_no_findings(made_by_gfs2(300 * MIB, &arguments), &format!("{arguments:?}"));
    }
}

#[test]
fn unmounted_kernel_volumes_have_no_findings() {
    for name in ["features-512", "features-1024", "features-4096"] {
        assert_no_findings(fixture(name), name);
    }
}

#[test]
fn crashed_kernel_volumes_are_clean_after_replay() {
    for name in ["crash-1", "crash-2", "crash-3", "crash-4", "pair-1", "pair-2"] {
        let disk = Arc::new(fixture(name));
        let (report, _) = run(checker::findings(disk.clone()));
        assert!(report.rules.contains_key("journal-dirty"), "{name}: {report:?}");
        run(async {
            let fs = mount(disk.clone(), 16 * MIB, false).await.unwrap();
            fs.unmount().await.unwrap();
        });
        let (report, findings) = run(checker::findings(disk));
        let lines: Vec<String> = findings.iter().map(checker::line).collect();
        assert!(report.is_clean(), "{name}: {lines:#?}");
        println!("{name}: {} notes: {lines:?}", report.notes());
    }
}

/// The findings do not depend on which thread reaches a block first.
#[test]
fn findings_do_not_depend_on_the_thread_count() {
    let disk = Arc::new(fixture("features-4096"));
    let (blocks, mut rng) = (disk.blocks(BlockSize::MAX), Rng::from_state(7));
    let on = |threads| {
        let options = Options { threads, ..Options::default() };
        let (report, findings) = run(checker::findings_with(disk.clone(), options));
        let mut lines: Vec<String> = findings.iter().map(checker::line).collect();
        lines.sort_unstable();
        (lines, report.inodes, report.blocks_used)
    };
    let mut damaged = 0;
    for _ in 0..30 {
        let at = (20 + rng.below(blocks - 20)) * 4096;
        let mut old = [0; 4096];
        disk.peek(at, &mut old);
        disk.poke(at, &[0; 4096]);
        let one = on(1);
        assert_eq!(on(4), one, "block {}", at / 4096);
        damaged += usize::from(!one.0.is_empty());
        disk.poke(at, &old);
    }
    assert!(damaged > 0);
}
