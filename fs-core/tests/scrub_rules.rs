//! Compares the scrub with the offline checker: it reports only volumes that the checker rejects, and survives any
//! corruption. `LUNFS_DAMAGED` sets the number of variants.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // a test
#![allow(clippy::cast_possible_truncation, clippy::cast_possible_wrap, clippy::cast_sign_loss)]

use std::sync::Arc;

use fs_core::check::scrub::{Scrub, ScrubFinding};
use fs_core::format::block_size::BlockSize;
use fs_core::format::meta::{self, BlockKind};
use fs_core::fs::Fs;
use fs_core::types::addr::{BlockAddr, InodeNo};

use crate::common::damage::{Base, damage, get, make_bases, put, seal};
use crate::common::{ForkDisk, Maker, Rng, Step, checker, fixture, mount, run};

async fn findings(fs: &Fs, reads_data: bool) -> Vec<ScrubFinding> {
    let scrub = Scrub::new(reads_data, None);
    fs.scrub(&scrub).await.unwrap();
    assert!(fs.withdrawn().is_none());
    scrub.progress().findings
}

async fn base(maker: Maker, block_bytes: u32) -> Base {
    let [clean, _] = make_bases(maker, BlockSize::new(block_bytes).unwrap()).await.unwrap();
    clean
}

async fn mounted(base: &Base) -> (Arc<ForkDisk>, Arc<Fs>) {
    let disk = Arc::new(base.disk.fork());
    (disk.clone(), mount(disk, 8 << 20, true).await.unwrap())
}

#[test]
fn volumes_of_kernel_gfs2_have_no_findings() {
    for name in ["features-512", "features-4096", "crash-1", "pair-1"] {
        run(async {
            let fs = mount(Arc::new(fixture(name)), 8 << 20, false).await.unwrap();
            assert_eq!(findings(&fs, true).await, [], "{name}");
        });
    }
}

#[test]
fn a_finding_implies_an_error_of_the_checker() {
    run(async {
        let bases = [base(Maker::Lunfs, 512).await, base(Maker::Gfs2, 4096).await];
        let (count, mut reported) = (test_kit::seeds::setting("LUNFS_DAMAGED", 100), 0);
        for seed in (test_kit::seeds::first()..).take(count as usize) {
            let mut rng = Rng::from_state(seed);
            let base = rng.pick(&bases);
            let (disk, fs) = mounted(base).await;
            let context = format!("seed {seed}, {}: {}", base.name, damage(&mut rng, base, &disk).0);
            let _step = Step::new(context.clone());
            if let Some(finding) = findings(&fs, rng.one_in(8)).await.first() {
                assert!(!checker::errors(disk).await.is_empty(), "{context}: {finding:?}");
                reported += 1;
            }
        }
        assert!(reported >= count / 4, "{reported} of {count}");
    });
}

#[test]
fn a_flipped_bit_is_found_in_each_kind_of_block_even_if_it_is_cached() {
    use BlockKind as K;
    run(async {
        let base = base(Maker::Lunfs, 512).await;
        let (disk, fs) = mounted(&base).await;
        // Loads the resource groups and caches the dinodes.
        for addr in &base.kinds[&K::DINODE.0] {
            fs.lookup(InodeNo::new(*addr).unwrap(), b".").await.ok();
        }
        for kind in
            [K::RGRP, K::RGRP_BITMAP, K::DINODE, K::INDIRECT, K::LEAF, K::JOURNALED_DATA, K::XATTR, K::XATTR_DATA]
        {
            // The journal has copies, whose checksums are those of other addresses.
            let is_in_place = |addr: &&u64| {
                let block = disk.block(**addr, base.size);
                get(&block, 12, 4) == u64::from(meta::checksum(BlockAddr(**addr), &block))
            };
            let addr = *base.kinds[&kind.0].iter().rfind(is_in_place).unwrap();
            let flip = || disk.poke(addr * 512 + 500, &[disk.block(addr, base.size)[500] ^ 4]);
            flip();
            assert_eq!(Vec::from_iter(findings(&fs, false).await.iter().map(|it| it.block.0)), [addr], "{kind}");
            flip();
        }
        assert_eq!(findings(&fs, true).await, []);
    });
}

#[test]
fn an_indirect_block_that_points_to_itself_ends_with_a_finding() {
    run(async {
        let base = base(Maker::Lunfs, 4096).await;
        let (disk, fs) = mounted(&base).await;
        let ino = fs.lookup(fs.root(), b"sparse").await.unwrap().ino.get();
        let mut dinode = disk.block(ino, base.size);
        let addr = get(&dinode, 232, 8);
        let mut indirect = disk.block(addr, base.size);
        (24..4096).step_by(8).for_each(|at| put(&mut indirect, at, 8, addr));
        put(&mut dinode, 64, 8, u64::MAX);
        for (addr, mut block) in [(addr, indirect), (ino, dinode)] {
            seal(addr, &mut block);
            disk.poke(addr * 4096, &block);
            let _step = Step::new(format!("block {addr}"));
            assert_eq!(findings(&fs, false).await[0].path.as_deref(), Some(&b"/sparse"[..]));
        }
    });
}
