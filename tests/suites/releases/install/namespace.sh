# shellcheck shell=bash
# Unmounts a volume that another mount namespace still has.

set -eu

# The prelude sets these.
: "${here:?}" "${lunfs:?}"

"$lunfs" install --prefix "$here/prefix"
mkfs.lunfs -q -j 1 -J 8M volume.img 300M
mount -t lunfs -o single volume.img mnt
mkfifo here go
unshare --mount --propagation private sh -c 'echo > here; read line < go; cat mnt/late' > late &
read -r < here
echo late > mnt/late
umount mnt 2> said
grep -q 'mounted elsewhere' said
# The daemon goes on serving the other mount, and ends with it.
daemon=$(pgrep --exact lunfs)
echo > go
wait
test "$(cat late)" = late
while test -e "/proc/$daemon"; do sleep 0.01; done
fsck.gfs2 -n volume.img > said 2> complaints
test ! -s complaints
