"""What a user does where there is no space for him: each operation once.

grow.py prepare DIR       makes what the operations work on, in DIR
grow.py takes DIR FIRST   does those that take space, beginning with number FIRST
grow.py free DIR          does those that take none

A line for each: its name, its errno or "ok", and what it has changed, all between tabs.
"""
import ctypes, errno, hashlib, mmap, os, signal, stat, sys

LIBC = ctypes.CDLL(None, use_errno=True)
BLOCK = 4096
PIECE = b"a piece of data " * 256  # a block


def call(name, *args):
    if getattr(LIBC, name)(*args) < 0:
        raise OSError(ctypes.get_errno(), name)


def write(path, at, data):
    fd = os.open(path, os.O_WRONLY)
    try:
        # What does not fit is written in part; the next byte is then refused.
        while data:
            done = os.pwrite(fd, data, at)
            at, data = at + done, data[done:]
    finally:
        os.close(fd)


def fallocate(path, mode, at, length):
    fd = os.open(path, os.O_RDWR)
    try:
        call("fallocate", fd, mode, ctypes.c_long(at), ctypes.c_long(length))
    finally:
        os.close(fd)


def copy(source, target):
    source, target = os.open(source, os.O_RDONLY), os.open(target, os.O_RDWR)
    left = 20 * BLOCK
    try:
        while left:
            left -= os.copy_file_range(source, target, left)
    finally:
        os.close(source)
        os.close(target)


def mapped(path):
    # A full volume raises SIGBUS, so a child makes the store.
    if (child := os.fork()) == 0:
        try:
            with mmap.mmap(os.open(path, os.O_RDWR), 20 * BLOCK) as memory:
                memory[10 * BLOCK] = 1
                memory.flush()
        except OSError as error:
            os._exit(error.errno)
        os._exit(0)
    if status := os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]):
        raise OSError(errno.ENOSPC if status == -signal.SIGBUS else status, "map")


def file(path, size=0, at=0):
    with open(path, "wb") as out:
        out.seek(at)
        out.write(PIECE[:1] * size)


def many_names(path):
    """A directory to which a name can be added only in a new block."""
    os.mkdir(path)
    for number in range(13):
        file(f"{path}/{'n' * 240}{number}")


# Name: what it takes before, what it does. Each takes at least one new block.
TAKES = {
    "create": (None, lambda: os.close(os.open("new", os.O_CREAT | os.O_EXCL | os.O_WRONLY))),
    "mkdir": (None, lambda: os.mkdir("new")),
    "symlink": (None, lambda: os.symlink("target", "new")),
    "mkfifo": (None, lambda: os.mkfifo("new")),
    "append": (lambda: file("f", BLOCK), lambda: write("f", BLOCK, PIECE)),
    "write beyond the inode": (lambda: file("f", 100), lambda: write("f", 100, PIECE[:3900])),
    "write into a hole": (lambda: file("f", 1, 90 * BLOCK), lambda: write("f", 9 * BLOCK, PIECE)),
    "write far away": (lambda: file("f", 100), lambda: write("f", 1 << 40, b"x")),
    "map a hole": (lambda: file("f", 1, 90 * BLOCK), lambda: mapped("f")),
    "truncate out of the inode": (lambda: file("f", 100), lambda: os.truncate("f", 1 << 20)),
    "fallocate": (lambda: file("f", BLOCK), lambda: fallocate("f", 0, 0, 40 * BLOCK)),
    "fallocate keep size": (lambda: file("f", BLOCK), lambda: fallocate("f", 1, BLOCK, 40 * BLOCK)),
    "zero range": (lambda: file("f", BLOCK), lambda: fallocate("f", 16, BLOCK, 40 * BLOCK)),
    "copy": (lambda: (file("f", 30 * BLOCK), file("g", 10)), lambda: copy("f", "g")),
    "attribute": (lambda: file("f", 10), lambda: os.setxattr("f", "user.a", b"value")),
    "large attribute": (
        lambda: (file("f", 10), os.setxattr("f", "user.a", b"value")),
        lambda: os.setxattr("f", "user.a", bytes(40000)),
    ),
    "access list": (
        lambda: file("f", 10),
        # rw for the owner, r for user 1001, the group, the mask and others.
        lambda: os.setxattr("f", "system.posix_acl_access", bytes.fromhex(
            "02000000" "01000600ffffffff" "02000400e9030000" "04000400ffffffff" "10000400ffffffff" "20000400ffffffff")),
    ),
    "link in a full directory": (lambda: (many_names("d"), file("f")), lambda: os.link("f", "d/" + "m" * 250)),
    "rename into a full directory": (lambda: (many_names("d"), file("f")), lambda: os.rename("f", "d/" + "m" * 250)),
}

# What takes none goes on.
FREE = {
    "overwrite": (lambda: file("f", 10 * BLOCK), lambda: write("f", BLOCK, PIECE)),
    "overwrite in the inode": (lambda: file("f", 100), lambda: write("f", 0, b"other")),
    "truncate in a hole": (lambda: file("f", 2 * BLOCK), lambda: os.truncate("f", 1 << 30)),
    "shrink": (lambda: file("f", 10 * BLOCK), lambda: os.truncate("f", BLOCK)),
    "chmod": (lambda: file("f"), lambda: os.chmod("f", 0o600)),
    "utimes": (lambda: file("f"), lambda: os.utime("f", (1, 2))),
    "link": (lambda: file("f"), lambda: os.link("f", "g")),
    "rename": (lambda: file("f"), lambda: os.rename("f", "g")),
    "rename over another": (lambda: (file("f"), file("g", 9 * BLOCK)), lambda: os.rename("f", "g")),
    "punch": (lambda: file("f", 20 * BLOCK), lambda: fallocate("f", 3, BLOCK, 9 * BLOCK)),
    "fallocate what is there": (lambda: file("f", 20 * BLOCK), lambda: fallocate("f", 0, 0, 20 * BLOCK)),
    "remove an attribute": (
        lambda: (file("f"), os.setxattr("f", "user.a", bytes(40000))),
        lambda: os.removexattr("f", "user.a"),
    ),
    "fsync": (lambda: file("f", BLOCK), lambda: os.fsync(os.open("f", os.O_RDWR))),
    "rmdir": (lambda: os.mkdir("d"), lambda: os.rmdir("d")),
    "unlink": (lambda: file("f", 100 * BLOCK), lambda: os.unlink("f")),
}


def look(top):
    """All that there is below a folder, by path."""
    seen = {}
    for folder, folders, files in os.walk(top):
        for path in [folder] + [os.path.join(folder, name) for name in files]:
            info = os.lstat(path)
            entry = {name: getattr(info, "st_" + name) for name in
                     ("mode", "uid", "gid", "nlink", "size", "blocks", "mtime_ns", "ctime_ns")}
            if not stat.S_ISLNK(info.st_mode):
                entry["attributes"] = [(name, os.getxattr(path, name)) for name in sorted(os.listxattr(path))]
            if stat.S_ISREG(info.st_mode) and info.st_size < 1 << 24:
                with open(path, "rb") as content:
                    entry["content"] = hashlib.sha1(content.read()).hexdigest()
            seen[path] = entry
    return seen


def changes(before, after):
    for path in sorted(before.keys() | after.keys()):
        old, new = before.get(path), after.get(path)
        if old is None or new is None:
            yield f"{path} {'came' if old is None else 'went'}"
        else:
            yield from (f"{path} {name} {old[name]} {new[name]}" for name in new if old.get(name) != new[name])


def run(name, operation):
    os.chdir(name)
    before, told = look("."), "ok"
    try:
        operation()
    except OSError as error:
        told = errno.errorcode[error.errno]
    after = look(".")
    if name == "map a hole" and told != "ok":
        # The kernel keeps the page that it could not write, until it needs the memory.
        for seen in before, after:
            del seen["./f"]["content"]
    print(name, told, "; ".join(changes(before, after)), sep="\t")
    os.chdir("..")


command, folder = sys.argv[1:3]
os.chdir(folder)
if command == "prepare":
    for name, (before, _) in {**TAKES, **FREE}.items():
        os.mkdir(name)
        os.chdir(name)
        if before:
            before()
        os.chdir("..")
elif command == "takes":
    names = list(TAKES)
    first = int(sys.argv[3]) % len(names)
    for name in names[first:] + names[:first]:
        run(name, TAKES[name][1])
else:
    for name, (_, operation) in FREE.items():
        run(name, operation)
