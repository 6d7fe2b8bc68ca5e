# shellcheck shell=bash
# Mounts and unmounts with mount(8), umount(8) and fstab.

set -eu

# The prelude sets these.
: "${here:?}" "${lunfs:?}"

"$lunfs" install --prefix "$here/prefix"
for name in mkfs.lunfs {mount,umount}.{lunfs,fuse.lunfs,fuseblk.lunfs}; do
    test "$(realpath "/sbin/$name")" = "$here/prefix/sbin/lunfs"
done
mkfs.lunfs -q -j 1 -J 8M -L things volume.img 300M

# mount(8) and umount(8), which returns when the image is clean: at once, without a wait.
for round in 1 2 3; do
    mount -t lunfs -o single volume.img mnt
    findmnt -n -o FSTYPE,SOURCE mnt
    cp -a /usr/share/doc/bash "mnt/$round"
    dd if=/dev/zero of=mnt/big$round bs=1M count=30 status=none
    umount mnt
    fsck.gfs2 -n volume.img > said 2> complaints || { cat said complaints; exit 1; }
    test ! -s complaints || { cat complaints; exit 1; }
done

# A line of fstab, by path.
echo "$here/volume.img $here/mnt lunfs single,noatime,nofail,_netdev 0 0" > fstab
mount --fstab fstab "$here/mnt"
test -d mnt/1 -a -d mnt/3
diff -r /usr/share/doc/bash mnt/2
umount "$here/mnt"
fsck.gfs2 -n volume.img > said 2> complaints
test ! -s complaints

# By label, on a loop device.
loop=$(losetup --find --show volume.img); blockdev --setrw "$loop"
mount -t lunfs -o single LABEL=things mnt
test -d mnt/1
umount mnt
# Detached, lazily: what is open stays usable, and the daemon ends when it is closed.
mount -t lunfs -o single "$loop" mnt
exec 7> mnt/open
umount -l mnt
echo late >&7
exec 7>&-
losetup -d "$loop"
while losetup --associated volume.img | grep .; do sleep 0.02; done
mount -t lunfs -o single volume.img mnt
test "$(cat mnt/open)" = late
umount mnt

"$lunfs" install --prefix "$here/prefix" --uninstall
test ! -e /sbin/mount.lunfs -a ! -e "$here/prefix/sbin/lunfs"
left=$(find prefix -type f)
test -z "$left"
