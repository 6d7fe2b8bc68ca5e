# shellcheck shell=bash
# Usage: far.sh LUNFS IMAGE MACHINE_ID DIRECTORY TEXT NODES

set -e
[ ! -e /etc/machine-id ] || mount --bind "$3" /etc/machine-id
for name in far further; do
    mkdir -p "$4/$name"
    "$1" mount -o "node=$name,foreground" "$2" "$4/$name" &
    until mountpoint -q "$4/$name"; do kill -0 $!; sleep 0.05; done
    # One is enough unless two are asked for.
    [ "$6" = 2 ] || break
done
echo "$5" > "$4/far/far"
sync "$4/far/far" "$4/far"
mapfile -t daemons < <(jobs -p)
# A stopped daemon does not see that the other one dies.
kill -STOP "${daemons[@]}"
kill -KILL "${daemons[@]}"
