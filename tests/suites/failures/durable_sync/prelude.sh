# shellcheck shell=bash
# Defines functions for the script that follows. Arguments: DIRECTORY IMAGE DEVICE BIN_DIRECTORY

set -eu
cd "$1"
# shellcheck disable=SC2034 # The script that follows uses image and device.
image=$2 device=$3 PATH=$4:$PATH:/usr/sbin:/sbin
mount -t tmpfs -o mode=755 run /run
: > log; mount --bind log /dev/kmsg
trap 'echo "failed at line $LINENO: $BASH_COMMAND"; cat log' ERR; set -E
node() { mkdir -p "$1"; mount.lunfs "$2" "$PWD/$1" -o "node=$1,addr=127.0.0.1,commit=3600${options:-}"; }
# The daemon refuses SYNCFS, which Linux 6.1 does not send.
old_kernel_node() { LUNFS_FUSE_MINOR=38 node "$@"; }
anchor() { echo "/dev/$(basename "$(readlink "/sys/dev/block/$(mountpoint -d "$1")")")"; }
anchor_server() { pgrep -f '^lunfs --anchor'; }
has_served_anchor() { anchor_server > /dev/null; }
daemon() { grep -o '"pid":[0-9]*' "/run/lunfs/$(mountpoint -d "$1").json" | cut -d: -f2; }
eventually() { local end=$((SECONDS + 120)); until "$@" > /dev/null 2>&1; do test $SECONDS -lt $end; sleep 0.05; done; }
replaced() { stat -f "$1" && test "$(daemon "$1")" != "$2" && test -S "/run/lunfs/$(mountpoint -d "$1").sock"; }
crash() { local pid; pid=$(daemon "$1"); kill -KILL "$pid"; eventually replaced "$1" "$pid"; }
fill() { mkdir "$1"; for n in $(seq 20); do echo "$n" > "$1/$n"; done; }
intact() { for n in $(seq 20); do test "$(cat "$1/$n")" = "$n"; done; }
listed_as() { test "$(findmnt -n -r -o FSTYPE,SOURCE "$PWD/$1")" = "$2 $3"; }
free() { stat -f -c %a "$1"; }
# Stores to a mapping of the file $1, calls syncfs(2), and kills the process $2 while the mapping exists.
store_and_sync() {
    python3 -c 'import ctypes, mmap, os, sys
file = os.open(sys.argv[1], os.O_RDWR | os.O_CREAT); os.ftruncate(file, 32768)
pages = mmap.mmap(file, 0); pages[:] = b"x" * len(pages)
assert ctypes.CDLL(None).syncfs(file) == 0
os.kill(int(sys.argv[2]), 9); os._exit(0)' "$@"
}
