# shellcheck shell=bash
# Checks that only one host at a time mounts a volume on an MD mirror. The mirror exists only in that host's sysfs.

set -eu

# The prelude sets these.
: "${here:?}"

mkdir -p mnt second /run/lunfs
on() { nsenter --target "$(< "$1.pid")" --mount --wdns="$here" "${@:2}"; }
# boot HOST MD_LEVEL
boot() {
    local device held sysfs
    device=$(losetup --find --show --direct-io=on volume.img)
    # The loop device ends with its last user.
    exec {held}< "$device"
    : "$held"
    losetup --detach "$device"
    echo "$device" > "$1.device"
    sysfs=$(realpath "/sys/block/${device##*/}")
    mkdir -p "$1"/{md/bitmap,slaves,holders}
    cp -r "$sysfs"/{queue,dev,size,ro} "$1" 2> /dev/null || true
    echo "$2" > "$1/md/level"
    cat /proc/sys/kernel/random/uuid > "$1.boot"
    tr -d - < /proc/sys/kernel/random/uuid > "$1.id"
    unshare --mount sleep 600 &
    echo $! > "$1.pid"
    soon says sleep cat "/proc/$!/comm"
    on "$1" mount --bind "$1" "$sysfs"
    on "$1" mount --bind "$1.boot" /proc/sys/kernel/random/boot_id
    [ ! -e /etc/machine-id ] || on "$1" mount --bind "$1.id" /etc/machine-id
    on "$1" mount -t tmpfs -o mode=755 run /run/lunfs
}
join() { on "$1" lunfs mount "$(< "$1.device")" "${2:-mnt}" -o "node=$1,addr=127.0.0.1,dead_after=120"; }
boot mirror raid1
boot stripe raid0

join mirror
fails "mounted on mirror.*hosts cannot share" join stripe
join mirror second
on mirror touch second/file
on mirror lunfs umount second
on mirror lunfs umount mnt

join stripe
fails "mounted on stripe.*hosts cannot share" join mirror
on stripe rm mnt/file

echo raid0 > mirror/md/level
join mirror
# A new daemon looks at the layers again.
echo raid1 > mirror/md/level
kill -KILL "$(on mirror grep -rhoP '"pid":\K[0-9]+' --include '*.json' /run/lunfs)"
soon says "mounted on stripe.*hosts cannot share" on mirror lunfs status mnt
on stripe lunfs umount mnt
on mirror touch mnt/file
on mirror lunfs umount mnt
lunfs fsck -n volume.img
