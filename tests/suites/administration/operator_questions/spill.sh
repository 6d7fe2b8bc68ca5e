# shellcheck shell=bash
# Checks the spill file, which takes the direct writes that wait for a thaw.

set -eu

# The program may be below /var/tmp, which is about to be covered.
rm /run/bin/lunfs
touch /run/bin/lunfs
mount --bind "$2" /run/bin/lunfs
mount -t tmpfs spill /var/tmp
node a
head -c 64M /dev/zero > a/image
lunfs freeze a
writes=(--name=guest --filename=a/image --size=64M --bs=1M --direct=1 --ioengine=libaio --iodepth=64 --rw=write
    --verify=pattern '--verify_pattern="patient-records."' --verify_state_save=0)
fio "${writes[@]}" > fio.log &
spilled() {
    spill=$(find /proc/[0-9]*/fd -lname '/var/tmp/*' -print -quit 2> /dev/null) || true
    test -n "$spill" && test "$(stat -L -c %s "$spill")" -ge $((8 << 20))
}
soon spilled
test "$(grep -ac patient-records "$spill" || true)" = 0
lunfs thaw a
wait $!
cmp a/image <(yes patient-records. | tr -d '\n' | head -c 64M)
lunfs umount a
