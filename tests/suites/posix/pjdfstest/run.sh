# shellcheck shell=bash
# The test replaces the two placeholders below by the options of mkfs and of the mount.

set -eu

# The prelude sets these.
: "${here:?}" "${lunfs:?}"

chmod 755 .
"$lunfs" install --prefix "$here/prefix"
mkdir ext4 second
truncate -s 200M ext4.img; mkfs.ext4 -q -F ext4.img; mount -o loop ext4.img ext4
mount -t tmpfs second second
mkfs.lunfs -q -j 2 -J 8M MKFS volume.img 300M
options=OPTIONS
if [[ $options != single* ]]; then
    mkdir peer
    mount -t lunfs -o node=peer volume.img peer
fi
mount -t lunfs -o $options volume.img mnt
for fs in ext4 mnt; do
    for config in plain remount; do
        which=; [ $config = plain ] || which=erofs
        # What failed, and where, is compared afterwards.
        pjdfstest -c $config.toml -s second -p $fs $which > $fs.$config 2>&1 || true
    done
done
umount mnt
[[ $options == single* ]] || umount peer
