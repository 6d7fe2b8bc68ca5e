# shellcheck shell=bash
# Mounts a device by a link, which then moves.

set -eu

# The prelude sets these.
: "${here:?}" "${lunfs:?}"

"$lunfs" install --prefix "$here/prefix"
mkfs.lunfs -q -j 2 -J 8M volume.img 300M
loop=$(losetup --find --show volume.img); blockdev --setrw "$loop"
link=/dev/lunfstest-${loop#/dev/}
trap 'umount -l mnt || true; rm -f "$link"; losetup -d "$loop"' EXIT
ln -sf "$loop" "$link"
export LIBMOUNT_FSTAB=$here/fstab
echo "$link $here/mnt lunfs _netdev 0 2" > fstab
mount -a; mount -a
# mount(8) recognizes a fuseblk mount by its device number, and calls the helper for others.
mount.lunfs "$loop" mnt -o _netdev
test "$(findmnt --noheadings --output SOURCE mnt)" = "$link"
findmnt --noheadings --mtab --output OPTIONS mnt | grep _netdev
# udev moves a link to another disk that has the same label.
ln -sf /dev/null "$link"
"$lunfs" sync "$loop"
if "$lunfs" umount /dev/null; then exit 1; fi
"$lunfs" umount "$loop"
test -z "$(findmnt mnt)"
