# shellcheck shell=bash
# Checks the events of new nodes, and forgets a node.

set -eu

# The prelude sets these.
: "${here:?}"

program 755 "#!/bin/sh\necho \$LUNFS_EVENT \$LUNFS_EVENT_NODE >> $here/kinds\n"
for name in a b; do node $name services; done
for round in 1 2 3 4 5 6; do
    node c$round services
    lunfs standby b c$round
    lunfs unstandby a c$round
    lunfs umount c$round
done
lacks "node_joined [0-9]" cat kinds
node c services
lunfs service add a app --nodes a,b,c -- sleep 600
lunfs service move a app c
lunfs standby a c
lunfs umount c
soon says "lunfs service set $here/a app --nodes a,b$" lunfs forget a c
lacks "standby|moved to" lunfs service list b
for name in a b; do lunfs umount $name; done
