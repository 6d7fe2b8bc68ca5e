# shellcheck shell=bash
# Checks the mode of each file that a command fills with passwords, the cluster key or names.

set -eu

umask 022
# private FILE COMMAND...: the command makes the readable FILE private.
private() { chmod 644 "$1"; "${@:2}" > /dev/null; test "$(stat -c %a "$1")" = 600; }
private_output() { rm -f output; "$@" > output; test -s output; test "$(stat -c %a output)" = 600; }

node a services
lunfs service add a app --env PASSWORD=correct-horse -- sleep 600
private_output lunfs service export a
private_output lunfs service list a
private_output lunfs report a
says correct-horse lunfs service export a
test -z "$(find /run -type f -perm /044 -exec grep -l correct-horse {} +)"
private volume.img lunfs key rotate a
lunfs umount a

private_output lunfs debug volume.img block 0
private_output lunfs image save volume.img -
private volume.img lunfs uuid volume.img random
lunfs release --to lock_nolock volume.img
private volume.img lunfs adopt volume.img
for offset in $(lunfs debug --json volume.img area | python3 -c '
import json, sys
area = json.load(sys.stdin)
print(*(area["offset_bytes"] + copy["offset"] for copy in area["headers"]))'); do
    dd if=/dev/zero of=volume.img bs=512 count=1 seek="$offset" oflag=seek_bytes conv=notrunc status=none
done
private volume.img says "reinitialize the cluster area" lunfs fsck -fy volume.img
truncate -s 256M new.img
private new.img lunfs mkfs -q -j 1 -J 8M new.img
private new.img lunfs image restore -f output new.img

# A file that the command refuses keeps its mode.
echo text > notes; truncate -s 256M notes
for words in mkfs adopt "key rotate" "image restore output"; do
    read -ra command <<< "$words"
    fails notes lunfs "${command[@]}" notes
    test "$(stat -c %a notes)" = 644
done

# Without the right to change the mode, nothing is written.
truncate -s 256M foreign.img; chown 65534 foreign.img
fails "other users can read" setpriv --bounding-set -fowner lunfs mkfs foreign.img
cmp -n 1M foreign.img /dev/zero
