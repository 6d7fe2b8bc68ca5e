# shellcheck shell=bash
# Usage: [LIMIT=BYTES] fill.sh DIRECTORY

set -eu
cd "$1"; mkdir -p tree/sub; echo content > tree/file; echo more > tree/sub/file
ln -s file tree/link; ln tree/file tree/hard
python3 - <<'END'
import os, hashlib
limit = int(os.environ.get("LIMIT", 65536))
def value(size): return (hashlib.sha256(str(size).encode()).digest() * (size // 32 + 1))[:size]
for path in "tree", "tree/file", "tree/sub/file":
    for size in 0, 1, 100, 400, 487, 488, 489, 900, 3000, 4054, 4055, 4056, 4057, 20000, limit:
        if size <= limit: os.setxattr(path, "user.size-%d" % size, value(size))
    for number in range(60): os.setxattr(path, "user.many-%d" % number, value(number * 3))
    os.setxattr(path, "trusted.t", b"\0\xff"); os.setxattr(path, "user.\xe4\xf6\xfc \"=", b"odd")
os.setxattr("tree/link", "trusted.on-a-link", b"x", follow_symlinks=False)
os.setxattr("tree/file", "security.s", b"module\0")
END
setfacl -m u:1001:rw tree/file; setfacl -d -m g:50:rx tree/sub; setfacl -m g:50:rwx tree/sub
# rsync compares whole seconds: it leaves the time of a directory that it has just filled if that is in the
# source's second.
find tree -exec touch -h -d '2001-02-03 04:05:06.789012345' {} +
