# shellcheck shell=bash
# Makes a volume and defines functions for the script that follows. Arguments: DIRECTORY LUNFS

set -euo pipefail
trap 'echo "line $LINENO: $BASH_COMMAND; the last output was: ${said:-}" >&2' ERR
here=$1
cd "$here"
ip link set lo up
mount -t tmpfs -o mode=755 run /run
mkdir /run/bin /run/alerts
ln -s "$2" /run/bin/lunfs
PATH=/run/bin:$PATH
export LUNFS_NOTIFY=/run/alerts/notify LIBMOUNT_FSTAB=$here/fstab SUDO_USER=ann
touch fstab
lunfs mkfs -q -j 3 -J 8M volume.img 256M
node() { mkdir -p "$1"; lunfs mount volume.img "$1" -o "node=$1,addr=127.0.0.1,dead_after=120,${2:-}"; }
says() { said=$("${@:2}" 2>&1) || true; grep -qaE -- "$1" <<< "$said"; }
# Counting tells an absent text from a failure of grep.
lacks() { said=$("${@:2}" 2>&1) && test "$(grep -caE -- "$1" <<< "$said" || true)" = 0; }
fails() { ! said=$("${@:2}" 2>&1) && grep -qaE -- "$1" <<< "$said"; }
soon() { for _ in $(seq 600); do "$@" && return; sleep 0.1; done; false; }
program() { printf %b "$2" > $LUNFS_NOTIFY; chmod "$1" $LUNFS_NOTIFY; }
