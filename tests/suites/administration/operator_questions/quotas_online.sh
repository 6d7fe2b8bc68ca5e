# shellcheck shell=bash
# Checks that one command turns quotas on for a used volume, while three nodes write.

set -eu

as_user() { setpriv --reuid 1000 --regid 1000 --clear-groups "$@"; }
chmod 755 .
writers=()
for name in a b c; do
    node "$name"
    install -d -o 1000 "$name/$name"
    as_user dd if=/dev/zero of="$name/$name/old" bs=1M count=4 status=none
    as_user sh -ec "cd $name/$name; while [ ! -e ../stop ]; do mkdir d; seq 5000 > d/f; mv d/f g; rmdir d; done" &
    writers+=($!)
done
lunfs quota a set --user 1000 --limit 20M
for name in a b c; do says 'quota +on ' lunfs get "$name"; done
lunfs quota b check --repair
touch a/stop
for writer in "${writers[@]}"; do wait "$writer"; done
for name in a b c; do
    fails "quota exceeded" as_user dd if=/dev/zero of="$name/$name/big" bs=1M count=12 conv=fsync
    rm "$name/$name/big"
done

# A mount without the option enforces the limit too.
lunfs umount c
node c
fails "quota exceeded" as_user dd if=/dev/zero of=c/c/big bs=1M count=12 conv=fsync
for name in a b c; do lunfs umount "$name"; done
lunfs quota volume.img check

# Changes that no node has accounted are counted when quotas are turned on again.
node a
lunfs set a quota=off
as_user dd if=/dev/zero of=a/a/big bs=1M count=12 conv=fsync status=none
lunfs set a quota=account
lunfs umount a
lunfs quota volume.img check
lunfs fsck -n -f volume.img
