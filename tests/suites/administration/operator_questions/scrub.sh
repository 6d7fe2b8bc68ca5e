# shellcheck shell=bash
# Checks the record of the last scrub.

set -eu
node a
says "last scrub +none" lunfs status a
node b metrics=127.0.0.1:9745
lunfs install --destdir root --prefix /run/installed > /dev/null
cp -a root/run/installed /run
timer() { eval "$(sed -n "s|%f|$1|; s/^ExecStart=//p" /run/installed/lib/systemd/system/lunfs-scrub@.service)"; }
says "state +finished" timer a
says "state +skipped" timer b
soon says 'lunfs_last_scrub_timestamp_seconds.* [1-9][0-9]{9}' curl -s --noproxy '*' http://127.0.0.1:9745/metrics
for name in a b; do lunfs umount $name; done
node c
says "last scrub +20.* on a, 0 bad blocks" lunfs status c
says "state +finished" lunfs scrub --older-than 0 c
says "last scrub +20.* on c, 0 bad blocks" lunfs status c
lunfs umount c
