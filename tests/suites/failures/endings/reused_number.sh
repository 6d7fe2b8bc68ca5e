# shellcheck shell=bash
# Usage: reused_number.sh SHUTDOWN_IN_PYTHON MOUNT_HELPER UMOUNT_HELPER IMAGE MOUNTPOINT DIRECTORY_FOR_OTHER_MOUNTS
# It needs a mount namespace of its own.

set -eu; shut_down=$1 mounter=$2 helper=$3 image=$4 dir=$5 others=$6
# Without a loop device, the mount has the type `fuse`, and so an anonymous device number.
[ ! -e /dev/loop-control ] || mount --bind /dev/null /dev/loop-control
mkdir -p "$dir"; "$mounter" "$image" "$dir" -o single,foreground > /dev/null 2>&1 & daemon=$!
until mountpoint -q "$dir"; do kill -0 $daemon; sleep 0.01; done
python3 -c "$shut_down" "$dir"
number=$(mountpoint -d "$dir" | cut -d: -f2); connection=/sys/fs/fuse/connections/$number
strace -f -o "$others.trace" -e trace=umount2 -e inject=umount2:signal=STOP "$helper" "$dir" & tracer=$!
until grep -qs 'stopped by SIGSTOP' "$others.trace"; do sleep 0.01; done
# The kernel assigns the lowest free number. A test that runs beside this one may hold it for a while.
until [ -e "$connection" ]; do
    mkdir -p "$others"; other=$(mktemp -d -p "$others"); exec {fuse}<>/dev/fuse
    mount -ic -t fuse -o "fd=$fuse,rootmode=40000,user_id=0,group_id=0" other "$other"; exec {fuse}>&-
    taken=$(grep " $other " /proc/self/mountinfo | cut -d' ' -f3 | cut -d: -f2)
    [ "$taken" -le "$number" ] || { umount -ic "$other"; sleep 0.05; }
done
kill -CONT "$(pgrep -P $tracer)"
status=0; wait $tracer || status=$?
cut -d' ' -f2 /proc/self/mounts | { grep "^$others/" || true; } | xargs -r umount -ic
if wait $daemon; then echo "the daemon exited with status 0" >&2; exit 1; fi
exit $status
