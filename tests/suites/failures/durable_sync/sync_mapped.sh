# shellcheck shell=bash
# Kills the daemon after a sync(2) of many mappings.

set -eu

# The prelude sets these.
: "${device:?}"

node a "$device"
python3 -c 'import mmap, os, sys
maps, daemon = [], int(sys.argv[1])
for name in range(40):
    file = os.open(f"a/{name}", os.O_RDWR | os.O_CREAT)
    os.write(file, bytes(32768))
    maps.append(mmap.mmap(file, 0))
os.sync()
for pages in maps:
    pages[:] = b"x" * len(pages)
os.sync()
os.kill(daemon, 9)' "$(daemon a)"
test "$(cat a/* | tr -cd x | wc -c)" = $((40 * 32768))
umount.lunfs a
