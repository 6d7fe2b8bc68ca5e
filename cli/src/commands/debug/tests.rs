//! Tests the subcommands of `lunfs debug` on consistent and corrupt volumes.

use std::sync::{Arc, OnceLock};

use ::block::device::{BlockDevice, Durability, IoBuf};
use ::block::mem::MemDevice;
use fs_core::format::block_size::BlockSize;
use fs_core::fs::{Fs, MountOptions};
use fs_core::types::attr::{Caller, WriteFlags};
use node::linux::clock::Clock;
use serde_json::Value;

use super::*;

const SIZE_BYTES: u64 = 40 << 20;
const BLOCK_BYTES: usize = 1024;
/// Block of the superblock.
const SUPERBLOCK: u64 = 65536 / 1024;

/// A volume with many kinds of structures, and a selection of its metadata blocks for tests to corrupt.
struct Sample {
    bytes: Vec<u8>,
    metadata: Vec<u64>,
    root: u64,
    hashed: u64,
    large: u64,
}

fn sample() -> &'static Sample {
    static SAMPLE: OnceLock<Sample> = OnceLock::new();
    SAMPLE.get_or_init(|| runtime().block_on(make_sample()))
}

fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap()
}

async fn make_sample() -> Sample {
    let device: Arc<dyn BlockDevice> = Arc::new(MemDevice::new(SIZE_BYTES));
    let block_size = BlockSize::new(1024).unwrap();
    let options =
        mkfs::options::Options { block_size, journals: Some(2), label: "sample".into(), ..Default::default() };
    let plan = mkfs::plan::Plan::new(SIZE_BYTES, &device.geometry(), &options).unwrap();
    let identity = mkfs::options::Identity::new(None, fs_core::types::attr::Timestamp { sec: 1_700_000_000, nsec: 5 });
    mkfs::format(&*device, &plan, &identity, false, &|_| ()).await.unwrap();

    let fs = Fs::mount(Arc::clone(&device), MountOptions::default(), Arc::new(Clock)).await.unwrap();
    let caller = Caller::default();
    let hashed = fs.mkdir(fs.root(), b"hashed", 0o755, caller).await.unwrap().ino;
    for number in 0..300 {
        let name = format!("a file with quite a long name, so that leaves are soon full: {number}");
        fs.mknod(hashed, name.as_bytes(), 0o100_644, (0, 0), caller).await.unwrap();
    }
    fs.symlink(fs.root(), b"odd \x1b[2J \xff", b"to\nwhere", caller).await.unwrap();
    let large = fs.mknod(fs.root(), b"large", 0o100_600, (0, 0), caller).await.unwrap().ino;
    for offset in [0, 5 << 20, 1 << 30, 1 << 40] {
        fs.write(large, offset, vec![7; 300_000], WriteFlags::default(), caller).await.unwrap();
    }
    let root = fs.root().get();
    fs.unmount().await.unwrap();
    // This second mount is never unmounted, so the journal stays dirty.
    let fs = Fs::mount(Arc::clone(&device), MountOptions::default(), Arc::new(Clock)).await.unwrap();
    fs.mknod(fs.root(), b"logged only", 0o100_644, (0, 0), caller).await.unwrap();
    fs.sync().await.unwrap();

    let bytes = device.read(0, IoBuf::zeroed(usize::try_from(SIZE_BYTES).unwrap())).await.unwrap().to_vec();
    let volume = Volume::open(device).await.unwrap();
    let (journal, other_journal) = (volume.journal_map(0).await.unwrap().0, volume.journal_map(1).await.unwrap().0);
    // Journals and quota change files make up most metadata of a small volume. A few of their blocks are enough.
    let is_selected = |number: &u64| {
        let block = &bytes[usize::try_from(*number).unwrap() * BLOCK_BYTES..][..BLOCK_BYTES];
        let in_journal = [&journal, &other_journal].iter().any(|map| map.contains(BlockAddr(*number)));
        let kind = fs_core::format::meta::header(block).map(|header| header.kind.get());
        kind.is_some_and(|kind| (!in_journal && kind != 14) || number.is_multiple_of(250))
    };
    let metadata = (0..SIZE_BYTES / 1024).filter(is_selected).collect();
    Sample { bytes, metadata, root, hashed: hashed.get(), large: large.get() }
}

/// A device that holds `bytes`.
fn device(bytes: &[u8]) -> Arc<dyn BlockDevice> {
    let device = MemDevice::new(bytes.len() as u64);
    let zeroes = [0; 4096];
    for (number, chunk) in bytes.chunks(4096).enumerate().filter(|(_, chunk)| *chunk != &zeroes[..chunk.len()]) {
        let write = device.write(number as u64 * 4096, IoBuf::copied_from(chunk), Durability::Cached);
        runtime().block_on(write).unwrap();
    }
    Arc::new(device)
}

/// Runs a subcommand on `device` for text and for JSON output. Returns whether it succeeded, and both outputs.
fn show_both(device: &Arc<dyn BlockDevice>, action: &DebugAction) -> (bool, String, Value) {
    let runtime = runtime();
    let print = |json| {
        let mut text = Vec::new();
        let mut printer = Printer::on(&mut text, Format { json });
        let shown = runtime.block_on(show(Arc::clone(device), action, &mut printer, !json));
        let succeeded = matches!(&shown, Ok(status) if *status == ExitCode::SUCCESS);
        printer.complete(shown).ok();
        (succeeded, String::from_utf8(text).unwrap())
    };
    let ((succeeded, text), (json_succeeded, json)) = (print(false), print(true));
    assert_eq!(succeeded, json_succeeded);
    (succeeded, text, serde_json::from_str(&json).unwrap())
}

/// The subcommands to run on the sample, without `check` and `area`. `block` is the argument of those that take a
/// block.
fn subcommands(sample: &Sample, block: u64) -> Vec<DebugAction> {
    vec![
        DebugAction::Sb,
        DebugAction::Rgrp { n: None },
        DebugAction::Rgrp { n: Some(1) },
        DebugAction::Bitmap { n: 0 },
        DebugAction::Inode { n: sample.root },
        DebugAction::Inode { n: sample.large },
        DebugAction::Path { path: "/hashed/a file with quite a long name, so that leaves are soon full: 7".into() },
        DebugAction::Dir { n: sample.hashed },
        DebugAction::Dir { n: sample.root },
        DebugAction::Block { n: block },
        DebugAction::Journal { n: 0 },
        DebugAction::Owner { blocks: vec![block] },
    ]
}

#[test]
fn consistent_volume_is_shown_without_problems() {
    let sample = sample();
    let device = device(&sample.bytes);
    for action in subcommands(sample, SUPERBLOCK) {
        let (succeeded, text, json) = show_both(&device, &action);
        assert!(succeeded, "{action:?}: {text}");
        assert_eq!(json["output_version"], 1, "{action:?}");
    }
    for block in sample.metadata.iter().step_by(sample.metadata.len() / 60 + 1) {
        let (succeeded, text, _) = show_both(&device, &DebugAction::Block { n: *block });
        assert!(succeeded, "block {block}: {text}");
    }
}

#[test]
fn output_matches_the_content_of_the_volume() {
    let sample = sample();
    let device = device(&sample.bytes);
    let (_, _, json) = show_both(&device, &DebugAction::Dir { n: sample.hashed });
    assert_eq!(json["entries"].as_array().unwrap().len(), 302);
    assert_eq!(json["hashed"], true);
    let (_, text, json) = show_both(&device, &DebugAction::Dir { n: sample.root });
    assert!(text.contains(r"odd \u{1b}[2J \xff"), "{text}");
    assert_eq!(json["entries"].as_array().unwrap().len(), 5);
    let (_, text, json) = show_both(&device, &DebugAction::Journal { n: 0 });
    assert_eq!(json["state"], "dirty");
    assert!(text.contains("image") && text.contains("owner 2:"), "{text}");
    let (_, _, json) = show_both(&device, &DebugAction::Journal { n: 1 });
    assert_eq!(json["state"], "clean");
    let (_, _, json) = show_both(&device, &DebugAction::Sb);
    assert_eq!((&json["label"], &json["journals"]), (&"sample".into(), &2.into()));
    let (_, _, json) = show_both(&device, &DebugAction::Path { path: "large".into() });
    assert_eq!((&json["inode"], &json["kind"]), (&sample.large.into(), &"file".into()));
    let (_, _, json) = show_both(&device, &DebugAction::Block { n: sample.large });
    assert_eq!((&json["state"], &json["type"]), (&"dinode".into(), &4.into()));
}

#[test]
fn a_block_leads_to_its_owner_and_path_and_back() {
    let sample = sample();
    let device = device(&sample.bytes);
    let (_, _, file) = show_both(&device, &DebugAction::Path { path: "large".into() });
    let extent = file["extents"].as_array().unwrap().last().unwrap();
    let (data, offset) = (extent["block"].as_u64().unwrap(), extent["logical"].as_u64().unwrap() * 1024);
    assert!(show_both(&device, &DebugAction::Block { n: data }).1.contains(&format!("`owner {data}`")));
    let (_, _, dir) = show_both(&device, &DebugAction::Dir { n: sample.hashed });
    let leaf = dir["entries"][0]["block"].as_u64().unwrap();
    let (succeeded, text, json) =
        show_both(&device, &DebugAction::Owner { blocks: vec![data, leaf, sample.root, SUPERBLOCK] });
    assert!(succeeded, "{text}");
    let owners = json["owners"].as_array().unwrap();
    for (block, inode, role, offset, paths) in [
        (data, Some(sample.large), "data", Some(offset), vec!["/large"]),
        (leaf, Some(sample.hashed), "leaf", None, vec!["/hashed"]),
        (sample.root, Some(sample.root), "dinode", None, vec!["/"]),
        (SUPERBLOCK, None, "none", None, vec![]),
    ] {
        let row =
            serde_json::json!({"block": block, "inode": inode, "role": role, "file_offset": offset, "paths": paths});
        assert!(owners.contains(&row), "{row}: {text}");
    }
    let (_, _, root) = show_both(&device, &DebugAction::Dir { n: sample.root });
    let link = root["entries"].as_array().unwrap().iter().find(|entry| entry["kind"] == "symlink").unwrap();
    let (_, _, json) = show_both(&device, &DebugAction::Inode { n: link["inode"].as_u64().unwrap() });
    assert_eq!(json["paths"], serde_json::json!([r"/odd \u{1b}[2J \xff"]));
}

#[test]
fn a_wrong_checksum_is_a_problem_that_names_its_block() {
    let sample = sample();
    let mut bytes = sample.bytes.clone();
    let at = usize::try_from(sample.large).unwrap() * BLOCK_BYTES;
    bytes[at + 80] ^= 1;
    let device = device(&bytes);
    for action in [DebugAction::Block { n: sample.large }, DebugAction::Inode { n: sample.large }] {
        let (succeeded, _, json) = show_both(&device, &action);
        let problem = json["problems"][0].as_str().unwrap_or_default().to_owned();
        assert!(!succeeded && problem.starts_with(&format!("block {}: block checksum", sample.large)), "{problem}");
    }
}

#[test]
fn check_reports_clean_or_names_rule_and_block() {
    let sample = sample();
    // The sample's journal is dirty. Mounting and unmounting cleans it.
    let (succeeded, text, json) = show_both(&device(&sample.bytes), &DebugAction::Check);
    assert!(!succeeded && text.contains("journal-dirty"), "{text}");
    assert!(json["errors"].as_u64().unwrap() > 0);
    let device = device(&sample.bytes);
    runtime().block_on(async {
        let fs = Fs::mount(Arc::clone(&device), MountOptions::default(), Arc::new(Clock)).await.unwrap();
        fs.unmount().await.unwrap();
    });
    let (succeeded, text, json) = show_both(&device, &DebugAction::Check);
    assert!(succeeded && text.trim_end().ends_with("clean: 0 error(s), 0 note(s)"), "{text}");
    assert_eq!(
        (&json["findings"], &json["complete"], &json["errors"]),
        (&Value::Array(vec![]), &true.into(), &0.into())
    );

    let at = sample.hashed * BLOCK_BYTES as u64;
    let block = runtime().block_on(device.read(at, IoBuf::zeroed(BLOCK_BYTES))).unwrap();
    let mut corrupted = IoBuf::copied_from(&block);
    // Raises the link count, and recomputes the checksum.
    corrupted[55] ^= 8;
    fs_core::format::meta::seal(BlockAddr(sample.hashed), &mut corrupted, 0, 1);
    runtime().block_on(device.write(at, corrupted, Durability::Cached)).unwrap();
    let (succeeded, text, json) = show_both(&device, &DebugAction::Check);
    assert!(!succeeded && text.trim_end().ends_with("corrupt: 1 error(s), 0 note(s)"), "{text}");
    let finding = &json["findings"][0];
    assert_eq!((&finding["rule"], &finding["block"]), (&"link-count".into(), &sample.hashed.into()));
    assert_eq!((&finding["severity"], &finding["inode"]), (&"error".into(), &sample.hashed.into()));
}

#[test]
fn corrupt_volumes_make_no_subcommand_panic() {
    let sample = sample();
    let mut rng = test_kit::Rng::new(1);
    let mut random = |end: usize| rng.index(end);
    let mut found = 0;
    for round in 0..80 {
        let mut bytes = sample.bytes.clone();
        for _ in 0..=random(30) {
            let block = sample.metadata[random(sample.metadata.len())];
            let at = usize::try_from(block).unwrap() * BLOCK_BYTES;
            let other = sample.metadata[random(sample.metadata.len())];
            match random(4) {
                // Makes a pointer or a field refer to another block.
                0 => bytes[at + 24 + 8 * random(125)..][..8].copy_from_slice(&other.to_be_bytes()),
                1 => bytes[at + 24 + random(990)] ^= 1 << random(8),
                // Copies a whole block to a wrong address. Its type and magic number stay valid.
                2 => bytes.copy_within(
                    usize::try_from(other).unwrap() * BLOCK_BYTES..(usize::try_from(other).unwrap() + 1) * BLOCK_BYTES,
                    at,
                ),
                _ => bytes[at + 20 + random(1000)..][..4].fill(u8::try_from(random(256)).unwrap()),
            }
        }
        let block = sample.metadata[random(sample.metadata.len())];
        let device = device(&bytes);
        let subcommands = subcommands(sample, block);
        for (index, action) in subcommands.iter().enumerate() {
            // The subcommands are slow, so each round runs a quarter of them.
            if index % 4 == round % 4 {
                let (succeeded, _, json) = show_both(&device, action);
                found += usize::from(!succeeded);
                assert!(succeeded != (json["error"].is_string() || json["problems"].is_array()), "{action:?}: {json}");
            }
        }
    }
    assert!(found > 40, "only {found} looks met the damage");
}

#[test]
fn truncated_device_is_reported() {
    let sample = sample();
    let (succeeded, _, json) = show_both(&device(&sample.bytes[..20 << 20]), &DebugAction::Sb);
    assert!(!succeeded && json["problems"].to_string().contains("truncated"), "{json}");
    for size in [0, 512, 65536, 66000 / 512 * 512] {
        let (succeeded, _, json) = show_both(&device(&sample.bytes[..size]), &DebugAction::Sb);
        assert!(!succeeded && json["error"].to_string().contains("too small for a volume"), "{json}");
    }
}

#[test]
fn invalid_argument_fails_with_an_explanation() {
    let sample = sample();
    let device = device(&sample.bytes);
    for (action, wanted) in [
        (DebugAction::Rgrp { n: Some(999) }, "no resource group 999: the volume has"),
        (DebugAction::Bitmap { n: u64::MAX }, "no resource group"),
        (DebugAction::Journal { n: 2 }, "no journal 2: the volume has 2, numbered from 0"),
        (DebugAction::Block { n: u64::MAX }, "is outside the device, which has"),
        (DebugAction::Inode { n: 0 }, "0 is not a valid inode number"),
        (DebugAction::Inode { n: SUPERBLOCK }, "block 64: expected a dinode, found a superblock"),
        (DebugAction::Inode { n: u64::MAX }, "outside the data area"),
        (DebugAction::Dir { n: sample.large }, "is a file, not a directory"),
        (DebugAction::Path { path: "/large/x".into() }, "/large is not a directory"),
        (DebugAction::Path { path: "/hashed/none".into() }, "none not found in /hashed"),
    ] {
        let (succeeded, _, json) = show_both(&device, &action);
        let error = json["error"].as_str().unwrap_or_default().to_owned();
        assert!(!succeeded && error.contains(wanted), "{action:?}: {error}");
    }
}
