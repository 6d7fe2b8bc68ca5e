# shellcheck shell=bash
# Usage: scenario.sh DIRECTORY IMAGE LUNFS LEVEL

set -eu
cd "$1"; image=$2 lunfs=$3
mount -t tmpfs none /run
mkdir -p /run/systemd/journal a b
trap 'echo "failed at line $LINENO: $BASH_COMMAND"; tail -n 20 a.log b.log' ERR; set -E
eventually() { local end=$((SECONDS + 60)); until "$@" > /dev/null 2>&1; do test $SECONDS -lt $end; sleep 0.05; done; }
# Stands in for journald: appends the priority and the message of each entry to the log of the sender's node.
python3 -c '
import contextlib, re, socket, struct
journal, nodes = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM), {}
journal.setsockopt(socket.SOL_SOCKET, socket.SO_PASSCRED, 1)
journal.bind("/run/systemd/journal/socket")
while True:
    entry, [(_, _, sender)], _, _ = journal.recvmsg(1 << 17, 64)
    pid = struct.unpack_from("i", sender)[0]
    with contextlib.suppress(OSError, TypeError):
        nodes[pid] = nodes.get(pid) or re.search("node=(.)", open(f"/proc/{pid}/cmdline").read())[1]
        fields = re.search(rb"PRIORITY=(.)\n.*?\nMESSAGE=?(.*)", entry, re.DOTALL)
        with open(nodes[pid] + ".log", "ab") as log: log.write(fields[1] + b" " + fields[2])' &
eventually test -S /run/systemd/journal/socket
env -u LUNFS_LOG ${4:+LUNFS_LOG=$4} "$lunfs" mount -o node=a,addr=127.0.0.1,commit=600 "$image" a
LUNFS_LOG=debug "$lunfs" mount -o node=b,addr=127.0.0.1 "$image" b

# These writes are too large to be shipped.
for node in a b a b a b; do dd if=/dev/zero of=$node/file bs=100000 count=1 oflag=append conv=notrunc status=none; done
stat -c %i a/file > inode

mkdir a/dir
rename() {
    local old=$1/dir/$1 new=$1/dir/$1$'\n"'
    touch "$old"
    until test -e stop; do mv "$old" "$new"; sleep 0.01; mv "$new" "$old"; sleep 0.01; done
}
rename a & first=$!
rename b & second=$!
for log in b.log ${4:+a.log}; do eventually grep -aq 'call=rename(".", .*reply=done' "$log"; done
touch stop; wait $first; wait $second

exec 3> a/$'lost\n'
echo uncommitted >&3
kill -KILL "$(python3 -c 'import json, sys; print(json.load(sys.stdin)["pid"])' < "/run/lunfs/$(mountpoint -d a).json")"
eventually grep -aq 'daemon died' a.log
if LC_ALL=C mkdir a/refused 2> error; then false; fi
grep -q 'Input/output error' error
exec 3>&- || true
"$lunfs" clear a
"$lunfs" umount a
"$lunfs" umount b
eventually grep -aq 'unmounted; writing back' a.log
