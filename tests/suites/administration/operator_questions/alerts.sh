# shellcheck shell=bash
# Checks what status says about the event program.

set -eu

# The prelude sets these.
: "${here:?}"

node a
program 644 '#!/bin/sh\n'
fails "chmod \+x" lunfs status --check a
rm "$LUNFS_NOTIFY"
ln -s "$here/a/notify" "$LUNFS_NOTIFY"
fails "on a lunfs volume" lunfs status --check a
rm "$LUNFS_NOTIFY"
program 755 '#!/bin/sh\r\n'
fails CRLF lunfs doctor a
program 755 "#!/bin/sh\necho \$LUNFS_EVENT >> $here/kinds\necho hidden >&2\ntest \$LUNFS_EVENT != volume_frozen\n"
lunfs status --check a
lunfs scrub a
lunfs freeze a
lunfs thaw a
soon grep -q volume_thawed kinds
grep -q scrub_finished kinds
lacks fault cat kinds
fails "has failed for the event volume_frozen: exit status: 1" lunfs status --check a
lacks hidden lunfs status a
lunfs clear a
lunfs status --check a
lunfs umount a
