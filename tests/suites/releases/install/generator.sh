# shellcheck shell=bash
# Checks the units that the systemd generator writes for fstab.

set -eu

# The prelude sets these.
: "${here:?}" "${lunfs:?}"

"$lunfs" install --prefix "$here/odd prefix"
cat > fstab <<END
    LABEL=short /my\040data lunfs _netdev 0 2
    LABEL=long /long lunfs _netdev,noauto,x-systemd.mount-timeout=5 0 2
    LABEL=single /single lunfs single 0 2
    LABEL=other /other ext4 _netdev 0 2
END
mkdir units
LIBMOUNT_FSTAB=fstab "odd prefix/lib/systemd/system-generators/lunfs" units early late
cd units
grep -x TimeoutSec=900 'my\x20data.mount.d'/*.conf
grep -x After=watchdog-mux.service 'my\x20data.mount.d'/*.conf
grep -x JobRunningTimeoutSec=900 'dev-disk-by\x2dlabel-short.device.d'/*.conf
grep -F "ExecStart=\"$here/odd prefix/sbin/lunfs\"" 'dev-disk-by\x2dlabel-short.device.wants'/*.service
# The options of a line prevail.
test "$(grep -c TimeoutSec long.mount.d/*.conf)" = 0
test "$(readlink lunfs-boot-disks/*)" = /dev/disk/by-label/short
test -z "$(find . -name '*single*' -o -name '*other*')"
