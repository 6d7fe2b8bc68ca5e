# shellcheck shell=bash
# Kills the daemon after lunfs sync, while a mapping is in use.

set -eu

# The prelude sets these.
: "${device:?}"

mkfifo ready
for start in node old_kernel_node; do
    $start a "$device"
    head -c 8M /dev/zero > a/mapped
    python3 -c 'import mmap, os, signal
pages = mmap.mmap(os.open("a/mapped", os.O_RDWR), 0); pages[:] = b"x" * len(pages)
open("ready", "w").close(); signal.pause()' &
    cat ready
    fill a/$start
    lunfs sync "$device"
    crash a
    kill $!
    intact a/$start
    test "$(tr -cd x < a/mapped | wc -c)" = $((8 << 20))
    umount.lunfs a
done
