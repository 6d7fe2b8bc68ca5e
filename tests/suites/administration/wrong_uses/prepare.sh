# shellcheck shell=bash
# Makes the images and directories that the cases use. Usage: prepare.sh DIRECTORY

set -eu
cd "$1"
mkdir mnt folder busy ext4mnt
bin/mkfs.lunfs -q -j 1 -J 8M good.img 64M
cp good.img secret.img; chmod 600 secret.img
cp good.img half.img; truncate -s 30M half.img
cp good.img head.img; truncate -s 100K head.img
cp good.img mounted.img; cp good.img busy.img; cp good.img readonly.img
cp good.img not.vhdx
bin/mkfs.lunfs -q --dynamic grows.vhdx 200M
truncate -s 64M zeroes.img; : > empty.img
truncate -s 64M ext4.img; mkfs.ext4 -q -F ext4.img
cp ext4.img ext4mounted.img
# What the superblock says while fsck.gfs2 repairs.
cp good.img repaired.img
printf 'fsck_lunfs\0' | dd of=repaired.img bs=1 seek=$((65536 + 96)) conv=notrunc status=none
