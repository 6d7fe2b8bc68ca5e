# shellcheck shell=bash
# Runs the Pacemaker agent under ocf-tester, and as a clone on two nodes.

set -eu

# The prelude sets these.
: "${here:?}" "${source:?}"

# ocf-tester also runs the agent as the user nobody.
install -m 755 "$source/packaging/ocf/Filesystem" agent
chmod a+rx .
lunfs mkfs -q -j 2 -J 8M volume.img 256M
ocf-tester -n data -o "device=$here/volume.img" -o "directory=$here/mnt" "$here/agent"

export OCF_ROOT=/usr/lib/ocf OCF_RESKEY_device=$here/volume.img HA_LOGFACILITY=none
export OCF_RESKEY_CRM_meta_clone_max=2 OCF_RESKEY_CRM_meta_timeout=60000
agent() { OCF_RESKEY_directory="$here/node $1/" OCF_RESKEY_options=${options:-node=$1} ./agent "$2"; }
options=single exits 6 agent a start
agent a start
agent b start
echo shared > "node a/file"
test "$(cat "node b/file")" = shared
OCF_RESKEY_device=$here/other.img exits 1 agent a monitor

lunfs freeze "node a"
agent b monitor
lunfs thaw "node a"

# Stop ends the users of its own mount, even one that ignores SIGTERM, and no other process.
mkdir "node a2"
(trap '' TERM; touch ready; exec sleep 600) < "node a/file" & user=$!
(cd "node a2"; exec sleep 600) & bystander=$!
until [ -e ready ]; do sleep 0.05; done
OCF_RESKEY_CRM_meta_timeout=2000 OCF_RESKEY_force_unmount=false exits 1 agent a stop
agent a stop
exits 137 wait $user
kill $bystander
exits 7 agent a monitor
agent b stop

# It also ends users in slave mount namespaces, as units with PrivateTmp= have, wherever they see the volume.
mount --make-rshared /
agent a start
sandbox() {
    rm -f ready
    unshare --mount --propagation slave sh -ec "$1; touch '$here/ready'; exec sleep 600" &
    until [ -e ready ]; do kill -0 $!; sleep 0.05; done
}
sandbox 'cd "node a"'; user=$!
sandbox 'mount --bind "node a" "node a2"; exec < "node a2/file"'; elsewhere=$!
sandbox 'mount --make-rprivate /; umount -i "node a"; mount -t tmpfs other "node a"; cd "node a"'; bystander=$!
OCF_RESKEY_CRM_meta_timeout=30000 agent a stop
exits 143 wait $user
exits 143 wait $elsewhere
kill -KILL $bystander
exits 137 wait $bystander

# Mounting again would not repair a corrupt file.
agent a start
inode=$(stat -c %i "node a/file")
agent a stop
cp --sparse=always volume.img intact.img
dd if=/dev/zero of=volume.img bs=4k seek="$inode" count=1 conv=notrunc
agent a start
lunfs scrub "node a" || until [[ $(lunfs status "node a") = *CORRUPT* ]]; do sleep 0.1; done
agent a monitor
agent a stop
mv intact.img volume.img

# A fault of one node must not be fatal on all.
ln -s "node a" "node link"
exits 2 agent link start

# A daemon in the foreground is not replaced.
lunfs mount -o foreground volume.img "node a" & daemon=$!
until agent a monitor; do sleep 0.1; done
kill -KILL $daemon
OCF_RESKEY_CRM_meta_timeout=2000 exits 1 agent a monitor
agent a stop
agent a start
test "$(cat "node a/file")" = shared
agent a stop
lunfs fsck -n -f volume.img
