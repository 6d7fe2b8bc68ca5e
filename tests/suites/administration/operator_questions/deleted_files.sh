# shellcheck shell=bash
# Checks that each node names the program that keeps a deleted file open.

set -eu

node a
node b
echo text > a/log
exec 7< b/log
sleep 600 &
exec 7<&-
lacks deleted lunfs locks a
rm a/log
for name in a b; do soon says "b +$! +sleep " lunfs locks "$name"; done
kill $!
soon lacks deleted lunfs locks a
lunfs umount a
lunfs umount b
