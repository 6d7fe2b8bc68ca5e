# shellcheck shell=bash
# Checks what doctor says about lines of fstab.

set -eu

# The prelude sets these.
: "${here:?}"

says "no volume" lunfs doctor
line() { echo "$here/volume.img $here/a $1 _netdev,x-systemd.mount-timeout=900,$2 0 2" > fstab; }
line lunfs services
says "ok +fstab" lunfs doctor
for options in servces dead-after=30 lease=never single,services metrics_token=/none fence=agent:x,password=hidden; do
    line lunfs $options
    fails "PROBLEM +fstab" lunfs doctor
    lacks hidden echo "${said:?}"
done
line gfs2 rw
says "WARNING +fstab .*type gfs2" lunfs doctor volume.img
line lunfs cache=500T
says "WARNING +fstab .*memory" lunfs doctor
mkdir a
says "warning: cache=" lunfs mount -f -o cache=500T volume.img a
node a
says "\"volumes\":\{\"$here/a\":" lunfs doctor --json
lunfs umount a
