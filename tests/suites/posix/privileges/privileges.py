"""Changes the content of setuid files in each way, by each user, and says what modes and capabilities are left."""
import ctypes, errno, mmap, os, shutil, subprocess, sys

LIBC = ctypes.CDLL(None, use_errno=True)
ALIGNED = mmap.mmap(-1, 4096)  # memory that begins where a page does
USERS = {"root": 0, "user": 1000}


def checked(result):
    if result < 0:
        raise OSError(ctypes.get_errno(), "")


def opened(path, flags, work):
    fd = os.open(path, flags)
    try:
        work(fd)
    finally:
        os.close(fd)


def copied(path):
    source = os.open("source", os.O_RDONLY)
    opened(path, os.O_WRONLY, lambda fd: os.copy_file_range(source, fd, 100))
    os.close(source)


CHANGES = {
    "write": lambda path: opened(path, os.O_WRONLY, lambda fd: os.write(fd, b"x")),
    "append": lambda path: opened(path, os.O_WRONLY | os.O_APPEND, lambda fd: os.write(fd, b"x")),
    "direct write": lambda path: opened(path, os.O_WRONLY | os.O_DIRECT, lambda fd: os.writev(fd, [ALIGNED])),
    "twice": lambda path: opened(path, os.O_WRONLY, lambda fd: (os.write(fd, b"x"), os.write(fd, b"y"))),
    "open with O_TRUNC": lambda path: opened(path, os.O_WRONLY | os.O_TRUNC, lambda fd: None),
    "truncate": lambda path: os.truncate(path, 1),
    "ftruncate": lambda path: opened(path, os.O_WRONLY, lambda fd: os.ftruncate(fd, 5000)),
    "fallocate": lambda path: opened(path, os.O_WRONLY, lambda fd: checked(
        LIBC.fallocate(fd, 0, ctypes.c_long(0), ctypes.c_long(9000)))),
    "copy": copied,
    "nothing": lambda path: opened(path, os.O_WRONLY, lambda fd: None),
}


def as_user(uid, work, *args):
    """Does it in a process of its own."""
    pid = os.fork()
    if pid == 0:
        told = 0
        try:
            os.setgroups([])
            os.setresgid(uid, uid, uid)
            os.setresuid(uid, uid, uid)
            work(*args)
        except OSError as error:
            told = error.errno
        os._exit(told)
    status = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    return "ok" if status == 0 else errno.errorcode[status]


with open("source", "wb") as source:
    source.write(b"content" * 100)
# From Linux 6.2, ext4 also clears setgid without group execute if the user is not in the group.
CLEARS_FOR_OUTSIDERS = [int(part) for part in os.uname().release.split(".")[:2]] >= [6, 2]
for mode in (0o4777, 0o2777, 0o6777, 0o777) + (0o2767,) * CLEARS_FOR_OUTSIDERS:
    for user, uid in USERS.items():
        for name, change in CHANGES.items():
            with open("file", "wb") as file:
                file.write(b"x" * 100)
            os.chmod("file", mode)
            os.stat("file")
            told = as_user(uid, change, "file")
            print(f"{mode:o} {user} {name}: {told} {os.stat('file').st_mode & 0o7777:o}")
            os.unlink("file")

# A program that runs with its owner's rights, until somebody else has changed it.
shutil.copy("/usr/bin/id", "program")
os.chmod("program", 0o4777)
run = lambda: subprocess.run(["setpriv", "--reuid=1000", "--clear-groups", "./program", "-u"], capture_output=True, text=True).stdout.strip()
print("before", run(), run())
print(as_user(1000, CHANGES["append"], "program"))
print("after", run(), run())

# Capabilities go with any change, whoever makes it.
for user, uid in USERS.items():
    for name, change in CHANGES.items():
        shutil.copy("/usr/bin/id", "capable")
        os.chmod("capable", 0o777)
        as_user(0, CHANGES["append"], "capable")
        subprocess.run(["setcap", "cap_net_raw+ep", "capable"], check=True)
        told = as_user(uid, change, "capable")
        print(user, name, told, "security.capability" in os.listxattr("capable"))
        os.unlink("capable")
for name in ("source", "program"):
    os.unlink(name)
