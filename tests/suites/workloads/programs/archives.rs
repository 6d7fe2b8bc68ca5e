//! Copies trees with every kind of metadata onto the volume and back, with tar and rsync.

use std::path::Path;

use lunfs_tests::command::{Outcome, bash, run};
use lunfs_tests::ext4::{Ext4, assert_same_lines};
use lunfs_tests::need;
use lunfs_tests::watchdog::Watchdog;

use super::workspace::Workspace;

/// Creates a file of each type, with extended attributes, ACLs, links, holes, times before 1970 and unusual names.
const ODD_TREE: &str = r#"
cd "$1"; mkdir -p tree/deep/er tree/empty; cd tree
for i in $(seq 200); do printf '%*d' $((i * 37)) "$i" > "deep/file $i"; done
setfattr -n user.small -v 1 deep; setfattr -n user.large -v "$(head -c 700 /dev/zero | tr '\0' x)" 'deep/file 1'
setfattr -n trusted.hidden -v 0x000102ff 'deep/file 2'; setfattr -n user.empty 'deep/file 3'
setcap cap_net_raw+ep 'deep/file 4'
setfacl -m u:1234:rwx,g:4321:r-x,m::rx 'deep/file 5'; setfacl -d -m u:1234:rwx,o::- deep/er; echo inherited > deep/er/file
ln 'deep/file 6' deep/er/hard; ln 'deep/file 6' 'another name'; ln -s nowhere dangling; ln -s deep/er/file link
truncate -s 20M sparse; printf middle | dd of=sparse bs=1 seek=9000000 conv=notrunc status=none
mkfifo fifo; mknod character c 5 1; mknod block b 7 200; python3 -c 'import socket; socket.socket(socket.AF_UNIX).bind("socket")'
chmod 4755 'deep/file 7'; chmod 2711 deep/er; chmod 1777 empty; chmod 0 'deep/file 8'; chown 1234:4321 'deep/file 9' dangling -h
touch -d '1969-12-31 23:59:58.5' 'deep/file 10'; touch -d '2100-01-01 00:00:00.123456789' 'deep/file 11'
touch "$(printf 'new\nline')" "$(printf '\377')" "$(head -c 255 /dev/zero | tr '\0' n)" -- -dash
touch -h -d 2001-02-03 link; touch -d '2001-02-03 04:05:06.7' deep
"#;

/// Describes all content and metadata of a tree, except inode numbers, atimes and ctimes.
#[track_caller]
fn describe(tree: &Path) -> String {
    bash(
        r#"cd "$1"
find . -mindepth 1 -printf '%P %y %m %U:%G %n %l %T@ ' \( -type d -printf '\n' -o -printf '%s\n' \) | LC_ALL=C sort
find . -mindepth 1 \( -type c -o -type b \) -exec stat -c '%n %t %T' {} + | LC_ALL=C sort
find . -mindepth 1 -type f -print0 | LC_ALL=C sort -z | xargs -0 md5sum
find . -print0 | LC_ALL=C sort -z | xargs -0 getfattr -h -d -m - -e hex -- | grep -v '^security.selinux'
find . ! -type l -print0 | LC_ALL=C sort -z | xargs -0 getfacl -n --"#,
        [tree],
    )
    .ok()
    .stdout
}

#[test]
fn tar_preserves_all_metadata() {
    let _watchdog = Watchdog::minutes("tar_preserves_all_metadata", need::amount(15, 60));
    let workspace =
        Workspace::new("tar", "512M", &["tar", "setfattr", "setfacl", "setcap", "getfacl", "getfattr", "python3"]);
    let ext4 = Ext4::new(&workspace.scratch);
    let mount = workspace.mount();
    bash(ODD_TREE, [ext4.dir()]).ok();
    let original = describe(&ext4.dir().join("tree"));
    assert!(original.contains("trusted.hidden") && original.contains("user:1234:rwx"), "{original}");
    // From ext4 to lunfs, within lunfs, and back to ext4.
    for (source, target) in [
        (ext4.dir(), workspace.path("first")),
        (&workspace.path("first"), workspace.path("second")),
        (&workspace.path("second"), ext4.dir().join("back")),
    ] {
        std::fs::create_dir(&target).unwrap();
        let archive = workspace.path("archive.tar");
        bash(
            "tar -C \"$1\" --xattrs --xattrs-include='*' --acls --sparse --numeric-owner -cf \"$2\" tree 2>&1 | \
             { grep -v 'socket ignored' || true; }
             tar -C \"$3\" --xattrs --xattrs-include='*' --acls --numeric-owner -xpf \"$2\"",
            [source, &archive, &target],
        )
        .ok();
        bash("[ -e \"$1/tree/socket\" ] || cp -a \"$2/tree/socket\" \"$1/tree/socket\"", [target.as_path(), source])
            .ok();
        bash("touch -r \"$2/tree\" \"$1/tree\"", [target.as_path(), source]).ok();
        assert_same_lines(
            &format!("{} and the original", target.display()),
            &original,
            &describe(&target.join("tree")),
        );
    }
    let sparse = bash("du -k \"$1/second/tree/sparse\" | cut -f 1", [workspace.dir()]).ok().stdout;
    assert!(sparse.trim().parse::<u64>().unwrap() < 1000, "holes are kept: {sparse}");
    workspace.umount(mount);
    let mount = workspace.mount();
    for name in ["first", "second"] {
        assert_same_lines(&format!("{name} after a remount"), &original, &describe(&workspace.path(name).join("tree")));
    }
    workspace.umount(mount);
}

#[track_caller]
fn rsync(more: &[&str], source: &Path, target: &Path) -> Outcome {
    bash(
        "source=$1; target=$2; shift 2; rsync -aHAXS --numeric-ids --delete \"$@\" \"$source/\" \"$target/\"",
        [source.as_os_str(), target.as_os_str()].into_iter().chain(more.iter().map(std::ffi::OsStr::new)),
    )
    .ok()
}

/// Asserts that `target` has exactly the files of `source`, with the same contents.
#[track_caller]
fn assert_identical(source: &Path, target: &Path) {
    let outcome = rsync(&["--dry-run", "--checksum", "--itemize-changes"], source, target);
    assert_eq!(outcome.stdout, "", "rsync sees differences of {} and {}", source.display(), target.display());
}

#[test]
fn an_rsync_round_trip_preserves_the_tree() {
    let _watchdog = Watchdog::minutes("an_rsync_round_trip_preserves_the_tree", need::amount(15, 120));
    let workspace =
        Workspace::new("rsync", need::amount("1G", "16G"), &["rsync", "setfattr", "setfacl", "setcap", "python3"]);
    let source = Path::new(need::amount("/usr/share/perl", "/usr"));
    assert!(source.is_dir(), "{} is what this test copies", source.display());
    let (there, again, back) = (workspace.path("there"), workspace.path("again"), workspace.scratch.path("back"));
    let mount = workspace.mount();
    // The copy also includes `ODD_TREE`.
    let odd = workspace.scratch.path("odd");
    std::fs::create_dir(&odd).unwrap();
    bash(ODD_TREE, [&odd]).ok();
    for dir in [&there, &again, &back] {
        std::fs::create_dir(dir).unwrap();
    }
    rsync(&["--exclude=/odd"], source, &there);
    rsync(&[], &odd, &there.join("odd"));
    rsync(&[], &there, &again);
    rsync(&[], &again, &back);
    let compare = || {
        assert_identical(&odd, &there.join("odd"));
        assert_identical(&there, &again);
        assert_identical(&again, &back);
        bash("diff -r --no-dereference \"$1\" \"$2\" -x odd -x '*socket*' -x fifo", [source, &back]).ok();
    };
    compare();
    // A second pass with `--inplace` transfers the changes, and leaves the rest as it is.
    run("touch", [there.join("odd/tree/deep/file 12")]).ok();
    bash(
        "echo more >> \"$1/file 13\"; rm \"$1/file 14\"; mv \"$1/file 15\" \"$1/moved\"",
        [there.join("odd/tree/deep")],
    )
    .ok();
    rsync(&["--inplace"], &there, &again);
    assert_identical(&there, &again);
    rsync(&["--inplace"], &again, &back);
    assert_identical(&again, &back);
    workspace.umount(mount);
    let mount = workspace.mount();
    assert_identical(&again, &back);
    workspace.umount(mount);
}
