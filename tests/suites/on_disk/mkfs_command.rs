//! Tests the `mkfs.lunfs` command: its options, its refusals with their messages and exit statuses, and the data that
//! it must not overwrite.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

use std::ffi::OsString;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use block::claim::{Claim, Sharing};
use lunfs_tests::command::{Outcome, bash, run};
use lunfs_tests::mount::{Mount, mount_lunfs};
use lunfs_tests::need;
use lunfs_tests::scratch::Scratch;
use lunfs_tests::volume::{LoopDevice, Volume, assert_fsck_clean, binary_named};
use lunfs_tests::watchdog::Watchdog;
use proptest::prelude::*;
use proptest::sample::select;
use proptest::test_runner::{Config, RngAlgorithm, TestRng, TestRunner};

fn mkfs(args: &[&str], target: &Path, size: Option<&str>) -> Outcome {
    let mut line: Vec<OsString> = args.iter().map(OsString::from).collect();
    line.push(target.into());
    line.extend(size.map(OsString::from));
    run(binary_named("mkfs.lunfs"), line)
}

#[track_caller]
fn assert_refused(outcome: Outcome, words: &str) {
    let outcome = outcome.status_is(&[1]);
    assert!(outcome.stderr.contains(words), "{}\n  does not say {words:?}:\n{}", outcome.line, outcome.stderr);
    assert!(!outcome.stderr.contains("panicked"), "{}", outcome.stderr);
}

/// Mounts `image` on two nodes, and checks that each sees what the other wrote.
#[track_caller]
fn assert_shareable(scratch: &Scratch, image: &Path) {
    need::root_and_fuse();
    let _watchdog = Watchdog::minutes("assert_shareable", 5);
    let volume = Volume::existing(image.to_owned());
    let nodes = ["n0", "n1"].map(|name| Mount::new(&volume, &scratch.path(name), &format!("node={name}")));
    for (writer, reader) in [(0, 1), (1, 0)] {
        let data = vec![b'a' + u8::try_from(writer).unwrap(); 3 << 20];
        std::fs::write(nodes[writer].path("file"), &data).unwrap();
        assert!(std::fs::read(nodes[reader].path("file")).unwrap() == data);
    }
    nodes.into_iter().for_each(Mount::umount);
}

#[test]
fn a_volume_smaller_than_its_device_is_shareable() {
    need::tools(&["fsck.gfs2"]);
    let scratch = Scratch::new("mkfs");
    let file = scratch.path("file");
    bash("truncate -s 2G $1; echo beyond | dd of=$1 bs=1M seek=200 conv=notrunc status=none", [&file]).ok();
    let outcome = mkfs(&["-j", "2"], &file, Some("200M")).ok();
    assert!(!outcome.text().contains("single"), "{}", outcome.text());
    assert_shareable(&scratch, &file);
    assert_fsck_clean(&file);
    bash("cmp -n 7 -i 200M:0 $1 <(echo beyond)", [&file]).ok();
}

#[test]
fn each_invalid_use_has_its_message_and_status_1() {
    let scratch = Scratch::new("mkfs");
    let (file, none) = (scratch.path("file"), scratch.path("none"));
    bash("truncate -s 128M $1; mkfifo $2", [&file, &scratch.path("pipe")]).ok();
    let long = "x".repeat(64);
    let rows: &[(&[&str], &Path, Option<&str>, &str)] = &[
        (&[], &none, None, "specify SIZE to create an image file"),
        (&[], Path::new("/nowhere/volume"), Some("1G"), "no such device or file"),
        (&[], Path::new("/dev/no-such-disk"), Some("1G"), "no such device"),
        (&[], scratch.dir(), None, "is a directory"),
        (&[], Path::new("/dev/null"), None, "is a character device"),
        (&[], &scratch.path("pipe"), None, "is a pipe"),
        (&[], &file, Some("1G"), "the device has 134217728"),
        (&[], &none, Some("1M"), "the minimum is"),
        (&[], &none, Some("1,5G"), "invalid size"),
        (&[], &none, Some("99999999P"), "too large"),
        (&["-b", "300"], &file, None, "512, 1024, 2048 or 4096"),
        (&["-b", "8192"], &file, None, "512, 1024, 2048 or 4096"),
        (&["-j", "0"], &file, None, "choose 1 to 128"),
        (&["-j", "129"], &file, None, "choose 1 to 128"),
        (&["-j", "40"], &file, None, "at most"),
        (&["-j", "many"], &file, None, "-j"),
        (&["-J", "4M"], &file, None, "choose 8 to 1024 MiB"),
        (&["-J", "2G"], &file, None, "choose 8 to 1024 MiB"),
        (&["-J", "1G"], &file, None, "the minimum is"),
        (&["-r", "16"], &file, None, "choose 32 to 2048 MiB"),
        (&["-L", &long], &file, None, "at most 63 are allowed"),
        (&["-L", "a/b"], &file, None, "the label contains '/'"),
        (&["-U", "five"], &file, None, "expected a non-zero UUID"),
        (&["-U", "00000000-0000-0000-0000-000000000000"], &file, None, "expected a non-zero UUID"),
        (&[], &file, Some("32768"), "in bytes, not in blocks"),
        (&["-o", "sunit=wide"], &file, None, "invalid size"),
        (&["-o", "align=1,stripe=4"], &file, None, "expected sunit=BYTES"),
        (&["-o", "format=1700"], &file, None, "1801 or 1802"),
        (&["-X"], &file, None, "-X"),
        (&["-q", "-v"], &file, None, "cannot be used with"),
    ];
    for (args, target, size, words) in rows {
        assert_refused(mkfs(args, target, *size), words);
        assert!(!none.exists(), "{args:?} left a file behind");
    }
    assert_refused(run(binary_named("mkfs.lunfs"), [""; 0]), "DEVICE");
    assert_eq!(bash("cmp -n 134217728 $1 /dev/zero", [&file]).status, 0, "something was written");
}

#[test]
fn existing_content_is_named_and_kept_unless_forced() {
    need::tools(&["mkfs.ext4", "fsck.gfs2", "blkid"]);
    let scratch = Scratch::new("mkfs");
    let file = scratch.path("file");
    bash("truncate -s 64M $1; mkfs.ext4 -qF $1; cp $1 $1.before", [&file]).ok();
    assert_refused(mkfs(&[], &file, None), "contains ext2, ext3 or ext4; to overwrite it, add -f");
    bash("cmp $1 $1.before", [&file]).ok();
    mkfs(&["-f", "-q"], &file, None).ok();
    assert_fsck_clean(&file);
    assert_refused(mkfs(&[], &file, None), "contains lunfs");
    mkfs(&["-O"], &file, None).ok();

    let gpt = "truncate -s 0 $1; truncate -s 64M $1
        for at in 512 $((64 * 1024 * 1024 - 512)); do
            printf 'EFI PART' | dd of=$1 bs=1 seek=$at conv=notrunc status=none
        done";
    bash(gpt, [&file]).ok();
    assert_refused(mkfs(&[], &file, None), "contains GPT partition table");
    mkfs(&["-f", "-q"], &file, None).ok();
    let type_found = run(
        "blkid",
        ["-p".as_ref(), "-o".as_ref(), "value".as_ref(), "-s".as_ref(), "TYPE".as_ref(), file.as_os_str()],
    );
    assert_eq!(type_found.ok().stdout.trim(), "gfs2");
    bash("[[ $(tail -c 512 $1 | head -c 8) != 'EFI PART' ]]", [&file]).ok();
}

#[test]
fn a_disk_in_use_is_refused_even_when_forced() {
    need::root();
    let scratch = Scratch::new("mkfs");
    let (file, dir) = (scratch.path("file"), scratch.path("dir"));
    bash("truncate -s 64M $1; mkfs.ext4 -qF $1; mkdir $2", [&file, &dir]).ok();
    {
        let _claim = Claim::take(&file, Sharing::Exclusive).unwrap();
        assert_refused(mkfs(&["-f"], &file, None), "in use on this machine");
    }
    let device = LoopDevice::attach(&file, &[]);
    assert_refused(mkfs(&["-f"], &file, None), "in use by /dev/loop");
    run("mount", [device.path(), &dir]).ok();
    assert_refused(mkfs(&["-f"], device.path(), None), "in use on this machine");
    run("umount", [&dir]).ok();
    mkfs(&["-f", "-q"], device.path(), None).ok();
}

#[test]
fn the_sector_size_limits_the_block_size() {
    need::root();
    let scratch = Scratch::new("mkfs");
    let file = scratch.path("file");
    bash("truncate -s 256M $1", [&file]).ok();
    {
        let device = LoopDevice::attach(&file, &["--sector-size", "4096"]);
        assert_refused(
            mkfs(&["-b", "512"], device.path(), None),
            "smaller than the device's sector size of 4096; use -b 4096",
        );
        mkfs(&["-q"], device.path(), None).ok();
    }
    assert_fsck_clean(&file);
    let outcome = mkfs(&["-f", "-b", "1024"], &file, None).ok();
    assert!(outcome.stderr.contains("physical sector size of 4096"), "{}", outcome.stderr);
    assert_fsck_clean(&file);
}

#[test]
fn a_read_only_device_and_one_without_permission_are_refused() {
    need::root();
    need::tools(&["setpriv"]);
    let scratch = Scratch::new("mkfs");
    let (file, program) = (scratch.path("file"), scratch.path("mkfs.lunfs"));
    bash("truncate -s 64M $1; cp $2 $3; chmod 755 $3 $(dirname $3)", [file.as_path(), need::lunfs(), &program]).ok();
    {
        let device = LoopDevice::attach(&file, &["--read-only"]);
        assert_refused(mkfs(&[], device.path(), None), "the medium is read-only");
    }
    let device = LoopDevice::attach(&file, &[]);
    let mut unprivileged: Vec<OsString> =
        ["--reuid=65534", "--regid=65534", "--clear-groups"].map(OsString::from).to_vec();
    unprivileged.extend([program.into_os_string(), device.path().into()]);
    assert_refused(run("setpriv", unprivileged), "permission denied; run as root");
}

#[test]
fn a_dry_run_prints_the_plan_and_writes_nothing() {
    let scratch = Scratch::new("mkfs");
    let file = scratch.path("file");
    let outcome = mkfs(&["-n", "--json", "-j", "2"], &file, Some("10T")).ok();
    assert!(
        outcome.stdout.starts_with("{\"output_version\":1") && outcome.stdout.contains("\"journals\":2"),
        "{}",
        outcome.stdout
    );
    assert!(!file.exists());
    bash("truncate -s 64M $1; mkfs.ext4 -qF $1; cp $1 $1.before", [&file]).ok();
    mkfs(&["-n"], &file, None).ok();
    bash("cmp $1 $1.before", [&file]).ok();
}

#[test]
fn options_of_mkfs_gfs2_are_taken_with_a_warning_and_quiet_is_quiet() {
    let scratch = Scratch::new("mkfs");
    let file = scratch.path("file");
    let outcome = mkfs(&["-p", "lock_dlm", "-t", "c:v", "-J", "8", "-r", "32", "-L", "data"], &file, Some("256M")).ok();
    assert!(outcome.stderr.contains("-p is ignored") && outcome.stderr.contains("-t is ignored"), "{}", outcome.stderr);
    assert!(outcome.stdout.contains("mount -t lunfs") && outcome.stdout.contains("data"), "{}", outcome.stdout);
    assert_fsck_clean(&file);
    let outcome = mkfs(&["-q", "-f"], &file, None).ok();
    assert_eq!(outcome.text(), "");
    let outcome = mkfs(&["--json"], &file, None).status_is(&[1]);
    assert!(outcome.stdout.contains("\"error\":"), "{}", outcome.stdout);
}

#[test]
fn every_option_of_mkfs_gfs2_is_accepted() {
    let scratch = Scratch::new("mkfs");
    let file = scratch.path("file");
    let line = "-O -O -D -K -b 4096 -c 2 -J 8 -j1 -j2 -r 32 -p lock_dlm -t web:data \
        -U 123e4567-e89b-42d3-a456-426614174000 -o sunit=65536,swidth=262144 -o align=1,format=1801";
    let mut args: Vec<&str> = line.split_whitespace().collect();
    let outcome = mkfs(&args, &file, Some("200M")).ok();
    for warning in ["-c is ignored", "-o format is ignored"] {
        assert!(outcome.stderr.contains(warning), "{}", outcome.stderr);
    }
    assert_fsck_clean(&file);
    args.push("-q");
    assert_eq!(mkfs(&args, &file, None).ok().text(), "");
    assert!(run(binary_named("mkfs.lunfs"), ["-o", "help"]).ok().stdout.contains("swidth=BYTES"));
    assert!(run(binary_named("lunfs"), ["mkfs", "-o", "help"]).ok().stdout.contains("swidth=BYTES"));
}

/// The addresses of the resource groups, in blocks.
fn group_addresses(image: &Path) -> Vec<u64> {
    let listed = run("gfs2_edit", ["-p".as_ref(), "rindex".as_ref(), image.as_os_str()]).ok().stdout;
    let values = listed.lines().filter_map(|line| line.trim_start().strip_prefix("ri_addr"));
    values.map(|value| value.split_whitespace().next().unwrap().parse().unwrap()).collect()
}

#[test]
fn resource_groups_are_aligned_to_stripes_and_the_volume_can_grow() {
    need::tools(&["fsck.gfs2", "gfs2_edit"]);
    let scratch = Scratch::new("mkfs");
    let file = scratch.path("file");
    let make = |options| {
        let output = mkfs(&["-f", "-j", "3", "-o", options], &file, Some("300M")).ok();
        (group_addresses(&file), output.stderr)
    };
    let (plain, _) = make("align=1");
    for (options, warning) in [
        ("sunit=64K,swidth=192K,align=0", ""),
        ("sunit=64K", "specify both"),
        ("sunit=0,swidth=0", "specify both"),
        ("sunit=64K,swidth=256M", "too small"),
    ] {
        let (groups, output) = make(options);
        assert!(
            groups == plain && output.contains(warning) && output.is_empty() == warning.is_empty(),
            "{options}: {output}"
        );
    }

    let (groups, output) = make("sunit=64K,swidth=192K");
    assert!(groups.len() > 6 && output.is_empty(), "{groups:?} {output}");
    assert!(groups.iter().all(|addr| addr % 16 == 0), "{groups:?}");
    assert!(groups.windows(2).all(|pair| (pair[1] - pair[0]) % 48 == 16), "{groups:?}");
    assert_fsck_clean(&file);
    std::fs::File::options().write(true).open(&file).unwrap().set_len(400 << 20).unwrap();
    run(binary_named("lunfs"), ["grow".as_ref(), file.as_os_str()]).ok();
    assert!(group_addresses(&file).len() > groups.len());
    assert_fsck_clean(&file);
}

#[test]
fn extended_options_are_accepted_only_if_every_item_is_valid() {
    let scratch = Scratch::new("mkfs");
    let valid = ["sunit=4096", "swidth=1M", "align=0", "align=1", "format=1802"];
    let invalid =
        ["sunit", "sunit=", "=", "swidth=-1", "sunit=99999999999999999999", "align=2", "format=\u{661}", "é=1"];
    let item = prop_oneof![
        3 => select(valid.to_vec()).prop_map(|text| (text, true)),
        1 => select(invalid.to_vec()).prop_map(|text| (text, false)),
    ];
    let config = Config { cases: 60, failure_persistence: None, ..Config::default() };
    let mut runner = TestRunner::new_with_rng(config, TestRng::deterministic_rng(RngAlgorithm::ChaCha));
    let checked = runner.run(&proptest::collection::vec(item, 1..5), |items| {
        let (texts, validity): (Vec<_>, Vec<_>) = items.into_iter().unzip();
        let outcome = mkfs(&["-n", "-o", &texts.join(",")], &scratch.path("file"), Some("1G"));
        prop_assert_eq!(outcome.status, i32::from(validity.contains(&false)), "{}", outcome.stderr);
        Ok(())
    });
    checked.unwrap();
}

#[test]
fn a_new_vhdx_file_holds_a_volume_that_passes_fsck_gfs2() {
    need::tools(&["qemu-img", "fsck.gfs2"]);
    let scratch = Scratch::new("mkfs");
    let (disk, raw) = (scratch.path("disk.vhdx"), scratch.path("raw"));
    mkfs(&["-q"], &disk, Some("300M")).ok();
    run("qemu-img", ["convert".as_ref(), "-O".as_ref(), "raw".as_ref(), disk.as_os_str(), raw.as_os_str()]).ok();
    assert_fsck_clean(&raw);
    assert_refused(mkfs(&[], &disk, None), "contains lunfs");
}

#[track_caller]
fn assert_vhdx_clean(scratch: &Scratch, disk: &Path) {
    let raw = scratch.path("converted");
    bash("qemu-img check -q $1; qemu-img convert -O raw $1 $2", [disk, &raw]).ok();
    assert_fsck_clean(&raw);
}

#[test]
fn a_new_vhdx_file_is_shareable() {
    need::tools(&["qemu-img", "fsck.gfs2"]);
    let scratch = Scratch::new("mkfs");
    let disk = scratch.path("disk.vhdx");
    assert!(!mkfs(&["-j", "2"], &disk, Some("200M")).ok().text().contains("single"));
    assert_shareable(&scratch, &disk);
    assert_vhdx_clean(&scratch, &disk);
}

#[test]
fn a_dynamic_vhdx_is_for_one_node_and_the_advised_conversion_makes_it_shareable() {
    need::tools(&["qemu-img", "fsck.gfs2"]);
    let scratch = Scratch::new("mkfs");
    let disk = scratch.path("disk.vhdx");
    assert_refused(mkfs(&["--dynamic"], &scratch.path("raw"), Some("200M")), "only to .vhdx files");
    let outcome = mkfs(&["--dynamic", "-j", "2"], &disk, Some("200M")).ok();
    assert!(outcome.stdout.contains("-o single") && outcome.stderr.is_empty(), "{}", outcome.text());
    assert!(std::fs::metadata(&disk).unwrap().len() < 100 << 20);
    assert!(run(binary_named("lunfs"), [Path::new("adopt"), &disk]).ok().stderr.contains("is a dynamic VHDX"));

    let outcome = mkfs(&["-f", "-j", "2"], &disk, None).ok();
    assert!(outcome.stdout.contains("-o single"), "{}", outcome.stdout);
    bash(&outcome.stderr[outcome.stderr.find("qemu-img").expect("no advice")..], [""; 0]).ok();
    let fixed = scratch.path("disk.fixed.vhdx");
    assert_shareable(&scratch, &fixed);
    assert_vhdx_clean(&scratch, &fixed);
}

#[test]
fn a_fixed_vhdx_with_unallocated_blocks_is_shareable_after_mkfs_or_adopt() {
    need::tools(&["qemu-img", "fsck.gfs2"]);
    let scratch = Scratch::new("mkfs");
    let (created, converted) = (scratch.path("created.vhdx"), scratch.path("converted.vhdx"));
    bash("qemu-img create -q -f vhdx -o subformat=fixed $1 200M", [&created]).ok();
    mkfs(&["-q", "-j", "2"], &created, None).ok();
    bash("qemu-img convert -O vhdx -o subformat=fixed $1 $2", [&created, &converted]).ok();
    assert_eq!(run(binary_named("lunfs"), [Path::new("adopt"), &converted]).ok().stderr, "");
    for disk in [created, converted] {
        assert_shareable(&scratch, &disk);
        assert_vhdx_clean(&scratch, &disk);
    }
}

#[test]
fn a_fixed_vhdx_that_does_not_fit_is_refused_and_removed() {
    need::root();
    let scratch = Scratch::new("mkfs");
    let script = r#"unshare -m bash -c 'mount -t tmpfs -o size=64M none "$1" && "$2" "$1/disk.vhdx" 1G; status=$?
        ls "$1"; "$2" -q -j 1 --dynamic "$1/disk.vhdx" 1G || exit 9; exit $status' bash "$1" "$2""#;
    let outcome = bash(script, [scratch.dir(), &binary_named("mkfs.lunfs")]);
    assert_eq!(outcome.stdout, "");
    assert_refused(outcome, "use --dynamic");
}

/// Checks that mkfs names the content of `file`, and leaves the file unchanged.
#[track_caller]
fn assert_protected(file: &Path, words: &str) {
    bash("cp --sparse=always $1 $1.before", [file]).ok();
    assert_refused(mkfs(&[], file, None), words);
    bash("cmp $1 $1.before; rm $1.before", [file]).ok();
}

#[test]
fn vm_images_are_not_overwritten_without_force() {
    need::tools(&["qemu-img"]);
    let scratch = Scratch::new("mkfs");
    let file = scratch.path("file");
    for (format, name) in [
        ("qcow", "a qcow image"),
        ("qcow2", "a qcow2 image"),
        ("qed", "a QED image"),
        ("vmdk", "a VMDK image"),
        ("vdi", "a VDI image"),
        ("vpc", "a VHD image"),
        ("vpc -o subformat=fixed", "a VHD image"),
        ("parallels", "a Parallels image"),
        ("vhdx", "a VHDX image"),
    ] {
        bash(&format!("rm -f $1; qemu-img create -q -f {format} $1 20M"), [&file]).ok();
        assert_protected(&file, &format!("contains {name}"));
        // Large enough for a volume, like an image that is in use.
        bash("truncate -s '>20M' $1", [&file]).ok();
        assert_protected(&file, &format!("contains {name}; to overwrite it, add -f"));
        mkfs(&["-q", "-f", "-K"], &file, None).ok();
        if format != "vhdx" {
            assert_refused(mkfs(&[], &file, None), "contains lunfs;");
        }
    }
}

#[test]
fn content_known_to_blkid_is_named_by_mkfs_and_mount_also_inside_a_vhdx() {
    need::root_and_fuse();
    need::tools(&["qemu-img", "blkid", "mkfs.minix"]);
    let scratch = Scratch::new("mkfs");
    let (raw, disk, dir) = (scratch.path("raw"), scratch.path("disk.vhdx"), scratch.path("mnt"));
    std::fs::create_dir(&dir).unwrap();
    let put =
        |offset: u64, bytes: &str| format!("printf '{bytes}' | dd of=$1 bs=1 seek={offset} conv=notrunc status=none");
    for (fill, name) in [
        ("mkfs.minix -3 $1".to_owned(), "minix"),
        (put(1 << 20, r"\x0d\xd0\x01\xc0\x05"), "VMFS_volume_member"),
        (put((40 << 20) - 1024, "Intel Raid ISM Cfg Sig. 1.0.00"), "isw_raid_member"),
        (format!("{}; {}", put(450, r"\x07\0\0\0\0\x08\0\0\0\x10"), put(510, r"\x55\xaa")), "partition table"),
    ] {
        let script = format!("rm -f $1 $2; truncate -s 40M $1; {fill}; qemu-img convert -f raw -O vhdx $1 $2");
        bash(&script, [&raw, &disk]).ok();
        for file in [&raw, &disk] {
            let outcome = mount_lunfs(file, &dir, "single").status_is(&[32]);
            assert!(outcome.stderr.contains(name), "{}", outcome.stderr);
            assert_protected(file, name);
            mkfs(&["-q", "-f", "-K"], file, None).ok();
        }
        assert_eq!(bash("blkid -p -o value -s TYPE $1", [&raw]).ok().stdout.trim(), "gfs2", "{name} was not erased");
    }
}

#[test]
fn blkid_probes_block_devices_and_an_empty_partition_needs_no_force() {
    need::root();
    need::tools(&["blkid", "mkfs.minix", "partx"]);
    let scratch = Scratch::new("mkfs");
    let file = scratch.path("file");
    // One partition of 32 MiB at 1 MiB.
    let script = r"truncate -s 40M $1; put() { printf $3 | dd of=$1 bs=1 seek=$2 conv=notrunc status=none; }
        put $1 450 '\x83\0\0\0\0\x08\0\0\0\0\x01'; put $1 510 '\x55\xaa'";
    bash(script, [&file]).ok();
    let device = LoopDevice::attach(&file, &["--partscan"]);
    let partition = PathBuf::from(format!("{}p1", device.path().display()));
    let script = "sysfs=/sys/class/block/${2##*/}; [[ -e $sysfs ]] || partx -a $1
        [[ -e $2 ]] || mknod $2 b $(tr : ' ' <$sysfs/dev)";
    bash(script, [device.path(), &partition]).ok();
    assert_refused(mkfs(&[], device.path(), None), "partition table");
    mkfs(&["-q"], &partition, None).ok();
    bash("dd if=/dev/zero of=$1 bs=1M count=1 conv=fsync status=none; mkfs.minix -3 $1", [&partition]).ok();
    assert_refused(mkfs(&[], &partition, None), "contains minix");
}

#[test]
fn without_a_working_blkid_only_a_blank_device_is_formatted() {
    let scratch = Scratch::new("mkfs");
    let (file, program) = (scratch.path("file"), binary_named("mkfs.lunfs"));
    // The stubs stand for a blkid that is missing, is BusyBox's, cannot open the device, or crashes.
    for stub in ["exit 127", "exit 0", "echo error >&2; exit 2", "kill -KILL $$"] {
        std::fs::write(scratch.path("stub"), format!("#!/bin/sh\n{stub}\n")).unwrap();
        bash("install $1/stub $1/blkid", [scratch.dir()]).ok();
        let format = |prepare: &str| {
            let script = format!("rm -f $1; truncate -s 20M $1; {prepare}; PATH=$2:$PATH $3 -q $1");
            bash(&script, [&file, scratch.dir(), &program])
        };
        format("true").ok();
        for mib in [1, 19] {
            let outcome = format(&format!("echo data | dd of=$1 bs=1M seek={mib} conv=notrunc status=none"));
            assert_refused(outcome, "without a working blkid");
        }
    }
}

#[test]
fn vhd_sets_and_parents_of_checkpoints_are_refused() {
    need::root_and_fuse();
    let scratch = Scratch::new("mkfs");
    let (set, disk) = (scratch.path("disk.VHDS"), scratch.path("disk.vhdx"));
    assert_refused(mkfs(&[], &set, Some("20M")), "VHD Sets (.vhds) are not supported");
    assert!(!set.exists());
    block::vhdx::create(&disk, 20 << 20, block::vhdx::VhdxKind::Dynamic, 512).unwrap();
    std::fs::copy(&disk, &set).unwrap();
    assert_refused(mkfs(&["-f"], &set, None), "VHD Sets (.vhds) are not supported");
    assert!(mount_lunfs(&set, scratch.dir(), "single").status_is(&[32]).stderr.contains("VHD Sets"));

    std::fs::write(scratch.path("disk_0A1B.avhdx"), "").unwrap();
    assert_protected(&disk, "parent of the Hyper-V checkpoint");
    assert_refused(mkfs(&["-f"], &disk, None), "parent of the Hyper-V checkpoint");
}

#[test]
fn the_file_offset_of_a_virtual_disk_byte_is_found_in_a_vhdx_only() {
    let scratch = Scratch::new("mkfs");
    let open = |name: &str| {
        mkfs(&["-q"], &scratch.path(name), Some("20M")).ok();
        std::fs::File::open(scratch.path(name)).unwrap()
    };
    assert_eq!(block::vhdx::file_offset(&open("raw"), 65536), None);
    let (file, mut magic) = (open("disk.vhdx"), [0; 4]);
    file.read_exact_at(&mut magic, block::vhdx::file_offset(&file, 65536).unwrap()).unwrap();
    assert_eq!(magic, [0x01, 0x16, 0x19, 0x70]);
    assert_eq!(block::vhdx::file_offset(&file, u64::MAX), None);
}

#[test]
fn sizes_may_have_fractions_and_long_units() {
    need::tools(&["fsck.gfs2"]);
    let scratch = Scratch::new("mkfs");
    let file = scratch.path("file");
    mkfs(&["-j", "2", "-J", "8MB"], &file, Some("0.2 GiB")).ok();
    assert_eq!(file.metadata().unwrap().len(), ((1_u64 << 30) / 5).next_multiple_of(512));
    assert_fsck_clean(&file);
}

#[test]
fn an_ordinary_file_is_overwritten_only_with_force() {
    need::tools(&["tar", "blkid"]);
    let scratch = Scratch::new("mkfs");
    let script = "cd $1; echo text >odd; tar cf archive odd; cp odd image; truncate -s 40M archive image
        truncate -s 40000001 odd blank";
    bash(script, [scratch.dir()]).ok();
    let unknown = "contains data of an unknown kind";
    for (name, words) in [("archive", "contains a tar archive"), ("odd", unknown), ("image", unknown)] {
        let (file, before) = (scratch.path(name), std::fs::read(scratch.path(name)).unwrap());
        assert_refused(mkfs(&[], &file, None), words);
        assert!(std::fs::read(&file).unwrap() == before);
        mkfs(&["-f"], &file, None).ok();
    }
    mkfs(&[], &scratch.path("blank"), None).ok();
}

#[test]
fn unknown_data_on_a_block_device_needs_force_unless_it_is_encrypted() {
    need::root();
    need::tools(&["blkid", "unshare"]);
    let scratch = Scratch::new("mkfs");
    let file = scratch.path("file");
    for mib in [7, 39] {
        let script =
            format!("rm -f $1; truncate -s 40M $1; echo data | dd of=$1 bs=1M seek={mib} conv=notrunc status=none");
        bash(&script, [&file]).ok();
        let device = LoopDevice::attach(&file, &[]);
        assert_refused(mkfs(&[], device.path(), None), "contains data of an unknown kind; to overwrite it, add -f");
        // In this namespace, sysfs shows a LUKS mapping below the device.
        let script = r#"mkdir -p $3/slaves/dm-0/dm; echo CRYPT-LUKS2-1-secure > $3/slaves/dm-0/dm/uuid
            unshare -m sh -ec 'mount --bind $3/slaves /sys/block/${2##*/}/slaves; $1 -q $2' sh "$@""#;
        bash(script, [&binary_named("mkfs.lunfs"), device.path(), scratch.dir()]).ok();
    }
}
