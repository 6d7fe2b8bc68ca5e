# shellcheck shell=bash
# Checks that the settings of a volume reach all nodes, outlive them, and yield to no later mount.

set -eu

plain() { mkdir -p "$1"; lunfs mount volume.img "$1" -o "node=$1,addr=127.0.0.1,${2:-}"; }
plain a
says 'dead_after +7 +volume' lunfs get
says '"2.5"' lunfs get --json lease
says 'dead_after +120 +volume' lunfs set dead_after=2m
plain b lease=5
says 'dead_after +120 ' lunfs get b dead_after
fails "several|more than one|2 " lunfs get
lunfs set b drain=4500ms
soon says 'drain +4.5 ' lunfs get a
says 'settings +drain=4.5 ' lunfs status a
says "ann on b ran: lunfs set b drain=4500ms" lunfs events a

for assignment in drain drain= drain=0 drain=1h dead_after=never quota=maybe services=on colour=red; do
    fails "${assignment%%=*}" lunfs set a lease=60 "$assignment"
    says 'lease +5 ' lunfs get a
done
fails "at least the lease" lunfs set a dead_after=4
fails "no such setting" lunfs get a colour

says "warning: .*dead_after" plain c dead_after=100
for name in a b c; do lunfs umount "$name"; done
plain a
says 'dead_after +100 ' lunfs get a
says 'drain +4.5 ' lunfs get a
says 'drain +4 ' lunfs set a drain=default
lunfs umount a
