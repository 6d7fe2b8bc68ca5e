# shellcheck shell=bash
# Checks that a remount changes the settings of a node while a program has a file open.

set -eu

node a
lunfs service add a job -- sleep 600
exec 7> a/open
remount() { lunfs mount volume.img a -o "remount,$1"; }
remount services,metrics=127.0.0.1:9745,cache=64M,errors=remount-ro
soon says 'job +running' lunfs status a
soon says '^lunfs_' curl -s 127.0.0.1:9745/metrics
says 'cache +64' lunfs get a cache
remount noatime
says 'services +on ' lunfs get a
lunfs restart a
says 'metrics +127.0.0.1:9745 ' lunfs get a
remount noservices,nometrics,dead_after=100
soon fails '' curl -s 127.0.0.1:9745/metrics
lacks 'job +running' lunfs status a
says 'dead_after +100 ' lunfs get a
echo kept >&7
exec 7>&-
test "$(< a/open)" = kept
lunfs umount a
