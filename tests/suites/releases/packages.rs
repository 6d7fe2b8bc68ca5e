//! The packages that `packaging/build` makes, and the Pacemaker agent. Nothing is installed on this machine.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, missing_docs)] // A failed check panics.

use std::process::Command;

use lunfs_tests::command::finish;
use lunfs_tests::need;
use lunfs_tests::scratch::Scratch;
use lunfs_tests::watchdog::Watchdog;

/// Runs a script in `$here`, in private mount and PID namespaces in which `/usr` is read-only and `lunfs` is on the
/// path.
fn isolated(name: &'static str, script: &str) {
    let prelude = r#"
        set -euxo pipefail
        here=$1 lunfs=$2 source=$3
        mount --bind -o ro /usr /usr
        cd "$here"
        mkdir bin
        ln -s "$lunfs" bin/lunfs
        PATH=$here/bin:$PATH
        exits() { local status=0; "${@:2}" || status=$?; [ "$status" = "$1" ]; }
    "#;
    let (_watchdog, scratch) = (Watchdog::minutes(name, 8), Scratch::new(name));
    let mut command = Command::new("unshare");
    command.args(["--mount", "--pid", "--fork", "--mount-proc", "--kill-child", "bash", "-c"]);
    command
        .arg(format!("{prelude}\n{script}"))
        .arg("bash")
        .arg(scratch.dir())
        .arg(need::lunfs())
        .arg(need::repository());
    finish(command).ok();
}

#[test]
fn the_three_packages_have_the_same_files_and_pass_lintian() {
    need::root();
    need::tools(&["unshare", "dpkg-deb", "lintian", "rpmbuild", "xmllint"]);
    isolated(
        "packages",
        r#"
        "$source/packaging/build" --binary "$lunfs" --out out 2> said || { cat said; exit 1; }
        grep -E "the program (is static|needs glibc 2)" said
        dpkg-deb --extract out/*.deb deb
        # Some distributions link /usr/sbin to bin.
        mkdir -p tar/usr/bin
        ln -s bin tar/usr/sbin
        tar -x -f out/*.tar.gz -C tar --strip-components 1
        test -L tar/usr/sbin
        rm tar/usr/sbin
        mv tar/usr/bin tar/usr/sbin
        diff -r --no-dereference deb tar
        diff <(cd deb; find . ! -type d | cut -c2- | sort) \
             <(rpm --dbpath "$here/db" -qp --qf '[%{FILEMODES:perms} %{FILENAMES}\n]' out/*.rpm | sed -n 's/^[^d][^ ]* //p' | sort)
        lintian --allow-root --fail-on error out/*.deb
        for name in mkfs mount umount fsck; do
            deb/usr/sbin/$name.lunfs --version
            test -s deb/usr/share/man/man8/$name.lunfs.8.gz
        done
        test -z "$(find deb -xtype l)"
        test -s deb/usr/share/bash-completion/completions/lunfs
        zgrep -q EXAMPLES deb/usr/share/man/man8/lunfs-service.8.gz
        test -s deb/usr/lib/systemd/system/lunfs-scrub@.timer
        test -s deb/usr/share/doc/lunfs/manual/README.md
        find deb/usr/share/doc -name '*.md' | while read -r page; do
            { grep -oP '\]\(\K(?!https?:)[^)#]+' "$page" || true; } | while read -r link; do test -e "${page%/*}/$link"; done
        done
        xmllint --noout deb/usr/lib/firewalld/services/lunfs.xml
        "#,
    );
}

#[test]
fn the_pacemaker_agent_passes_ocf_tester_and_runs_as_a_clone() {
    need::root_and_fuse();
    need::tools(&["unshare", "findmnt", "ocf-tester", "xmllint"]);
    isolated(
        "pacemaker",
        r#"
        # ocf-tester also runs the agent as the user nobody.
        install -m 755 "$source/packaging/ocf/Filesystem" agent
        chmod a+rx .
        lunfs mkfs -q -j 2 -J 8M volume.img 256M
        ocf-tester -n data -o "device=$here/volume.img" -o "directory=$here/mnt" "$here/agent"

        export OCF_ROOT=/usr/lib/ocf OCF_RESKEY_device=$here/volume.img HA_LOGFACILITY=none
        export OCF_RESKEY_CRM_meta_clone_max=2 OCF_RESKEY_CRM_meta_timeout=60000
        agent() { OCF_RESKEY_directory="$here/node $1/" OCF_RESKEY_options=${options:-node=$1} ./agent "$2"; }
        options=single exits 6 agent a start
        agent a start
        agent b start
        echo shared > "node a/file"
        test "$(cat "node b/file")" = shared
        OCF_RESKEY_device=$here/other.img exits 1 agent a monitor

        lunfs freeze "node a"
        agent b monitor
        lunfs thaw "node a"

        # Stop ends the users of its own mount, even one that ignores SIGTERM, and no other process.
        mkdir "node a2"
        (trap '' TERM; touch ready; exec sleep 600) < "node a/file" & user=$!
        (cd "node a2"; exec sleep 600) & bystander=$!
        until [ -e ready ]; do sleep 0.05; done
        OCF_RESKEY_CRM_meta_timeout=2000 OCF_RESKEY_force_unmount=false exits 1 agent a stop
        agent a stop
        exits 137 wait $user
        kill $bystander
        exits 7 agent a monitor
        agent b stop

        # It also ends users in slave mount namespaces, as units with PrivateTmp= have, wherever they see the volume.
        mount --make-rshared /
        agent a start
        sandbox() {
            rm -f ready
            unshare --mount --propagation slave sh -ec "$1; touch '$here/ready'; exec sleep 600" &
            until [ -e ready ]; do kill -0 $!; sleep 0.05; done
        }
        sandbox 'cd "node a"'; user=$!
        sandbox 'mount --bind "node a" "node a2"; exec < "node a2/file"'; elsewhere=$!
        sandbox 'mount --make-rprivate /; umount -i "node a"; mount -t tmpfs other "node a"; cd "node a"'; bystander=$!
        OCF_RESKEY_CRM_meta_timeout=30000 agent a stop
        exits 143 wait $user
        exits 143 wait $elsewhere
        kill -KILL $bystander
        exits 137 wait $bystander

        # Mounting again would not repair a corrupt file.
        agent a start
        inode=$(stat -c %i "node a/file")
        agent a stop
        cp --sparse=always volume.img intact.img
        dd if=/dev/zero of=volume.img bs=4k seek="$inode" count=1 conv=notrunc
        agent a start
        lunfs scrub "node a" || until [[ $(lunfs status "node a") = *CORRUPT* ]]; do sleep 0.1; done
        agent a monitor
        agent a stop
        mv intact.img volume.img

        # A fault of one node must not be fatal on all.
        ln -s "node a" "node link"
        exits 2 agent link start

        # A daemon in the foreground is not replaced.
        lunfs mount -o foreground volume.img "node a" & daemon=$!
        until agent a monitor; do sleep 0.1; done
        kill -KILL $daemon
        OCF_RESKEY_CRM_meta_timeout=2000 exits 1 agent a monitor
        agent a stop
        agent a start
        test "$(cat "node a/file")" = shared
        agent a stop
        lunfs fsck -n -f volume.img
        "#,
    );
}
