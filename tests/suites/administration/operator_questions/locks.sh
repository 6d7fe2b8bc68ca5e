# shellcheck shell=bash
# Checks that each node names the holders and waiters of a lock.

set -eu

# The prelude sets these.
: "${here:?}"

for name in a b c; do node $name; done
mkdir a/many
# More locks than a reply lists, on inodes that sort first.
(for number in $(seq 300); do exec {file}> "b/many/$number"; flock $file; done; touch taken; exec sleep 600) & many=$!
soon test -e taken
flock -o b/nightly.lock sh -c 'touch held; until [ -e release ]; do sleep 0.1; done' & holder=$!
soon test -e held
flock a/nightly.lock true & waiter=$!
soon says "a +$waiter +flock +waits +exclusive flock +$here/a/nightly.lock" lunfs locks a
says "b +$holder +flock +holds +exclusive flock +$here/a/nightly.lock" lunfs locks a
says "left out +102 " lunfs locks a
says "b +$holder +flock +holds .*/c/nightly.lock" lunfs locks --path c/nightly.lock
says "a +$waiter +flock +waits" lunfs locks --path c/nightly.lock
lacks many lunfs locks --path c/nightly.lock
install -m 755 "$2" /run/copy
chmod a+rx .
says "b +$holder +- +holds +exclusive flock +inode " setpriv --reuid 65534 /run/copy locks a
daemon=$(grep -l '/b"' /run/lunfs/*.json | xargs grep -o '"pid":[0-9]*' | cut -d: -f2)
kill -STOP "$daemon"
says "no reply from +b " lunfs locks a
kill -CONT "$daemon"
touch release
kill $many
wait
for name in a b c; do lunfs umount $name; done
