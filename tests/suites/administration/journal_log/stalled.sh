# shellcheck shell=bash
# Usage: stalled.sh DIRECTORY IMAGE LUNFS journal|pipe

set -eu
cd "$1"; image=$2 lunfs=$3
mount -t tmpfs none /run
mkdir -p /run/systemd/journal a b
: > kmsg; mount --bind kmsg /dev/kmsg
trap 'echo "failed at line $LINENO: $BASH_COMMAND"; tail -n 20 log' ERR; set -E
eventually() { local end=$((SECONDS + 60)); until "$@" > /dev/null 2>&1; do test $SECONDS -lt $end; sleep 0.05; done; }
# A process that waits for a blocked daemon cannot be killed, so the reader is resumed for it.
promptly() { rm -f ended; ("$@" && touch ended) & (eventually test -e ended) || { kill -CONT $reader; false; }; }
LUNFS_LOG=off "$lunfs" mount -o node=b,addr=127.0.0.1 "$image" b
# A filter is a prefix, so `fuse` alone would also select `fuse_mount`.
export LUNFS_LOG=info,fuse=trace,fuse_mount=info
if [ "$4" = journal ]; then
    python3 -u -c '
import socket, sys
journal = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
journal.bind("/run/systemd/journal/socket")
while True: sys.stdout.buffer.write(journal.recv(1 << 17))' > log & reader=$!
    eventually test -S /run/systemd/journal/socket
    start() { "$lunfs" mount -o node=a,addr=127.0.0.1 "$image" a; }
else
    mkfifo pipe; cat < pipe > log & reader=$!
    exec 3> pipe
    start() { "$lunfs" mount -o node=a,addr=127.0.0.1,foreground "$image" a 2>&3 & eventually mountpoint a; }
fi
flood() { python3 -c '
import contextlib, os
os.makedirs("a/full/entry", exist_ok=True)
for _ in range(2000):
    with contextlib.suppress(OSError): os.rmdir("a/full")'; echo x >> a/file; echo y >> b/file; }
has_exited() { ! pgrep -f "^[^ ]*lunfs .*node=a,"; }

start
kill -STOP $reader
promptly flood
kill -CONT $reader
"$lunfs" umount a
eventually has_exited
eventually grep -aq 'unmounted; writing back' log
test "$(grep -ac 'refused error=' log)" -ge 2000

# A mount also starts and ends while the reader is stalled.
kill -STOP $reader
promptly start
promptly flood
promptly "$lunfs" umount a
eventually has_exited
grep -q 'log messages were dropped.* count=[1-9]' kmsg
"$lunfs" umount b
