# shellcheck shell=bash
# Defines functions for the script that follows. Arguments: DIRECTORY IMAGE DEVICE BIN_DIRECTORY

set -eu
cd "$1"
# shellcheck disable=SC2034 # The script that follows uses image and device.
image=$2 device=$3 PATH=$4:$PATH:/usr/sbin:/sbin
mount -t tmpfs -o mode=755 run /run
: > log; mount --bind log /dev/kmsg
trap 'echo "failed at line $LINENO: $BASH_COMMAND"; cat log' ERR; set -E
node() { mkdir -p "$1"; ${launcher:-} mount.lunfs "$2" "$PWD/$1" -o "node=$1,addr=127.0.0.1,commit=3600"; }
# The daemon takes the kernel for Linux 2.6.
old_kernel_node() { launcher="setarch --uname-2.6" node "$@"; }
daemon() { grep -o '"pid":[0-9]*' "/run/lunfs/$(mountpoint -d "$1").json" | cut -d: -f2; }
eventually() { local end=$((SECONDS + 120)); until "$@" > /dev/null 2>&1; do test $SECONDS -lt $end; sleep 0.05; done; }
replaced() { stat -f "$1" && test "$(daemon "$1")" != "$2" && test -S "/run/lunfs/$(mountpoint -d "$1").sock"; }
crash() { local pid; pid=$(daemon "$1"); kill -KILL "$pid"; eventually replaced "$1" "$pid"; }
fill() { mkdir "$1"; for n in $(seq 20); do echo "$n" > "$1/$n"; done; }
intact() { for n in $(seq 20); do test "$(cat "$1/$n")" = "$n"; done; }
listed_as() { test "$(findmnt -n -r -o FSTYPE,SOURCE "$PWD/$1")" = "$2 $3"; }
free() { stat -f -c %a "$1"; }
