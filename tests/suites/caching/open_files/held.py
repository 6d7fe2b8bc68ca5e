"""Has a file open, as the user with number UID, and does with it what it reads, one word and numbers in each line; says what comes of it."""
import ctypes, errno, mmap, os, platform, struct, sys

path, flags, uid = sys.argv[1], sys.argv[2], int(sys.argv[3])
LIBC = ctypes.CDLL(None, use_errno=True)
SETUP, SUBMIT, GET = {"x86_64": (206, 209, 208), "aarch64": (0, 2, 4)}[platform.machine()]
READ, WRITE = 0, 1
# An access control list (its version, then kind, permissions and number of each entry): the owner rwx, the group and others nothing.
LIST = struct.pack("<I", 2) + b"".join(struct.pack("<HHI", *entry) for entry in [(1, 7, 2**32 - 1), (4, 0, 2**32 - 1), (32, 0, 2**32 - 1)])

os.setgroups([])
os.setresgid(uid, uid, uid)
os.setresuid(uid, uid, uid)
fd = os.open(path, sum(getattr(os, "O_" + flag) for flag in flags.split("|")))


def called(*arguments):
    result = LIBC.syscall(*arguments)
    if result < 0:
        raise OSError(ctypes.get_errno(), "")
    return result


def asynchronous(opcode, offset, length):
    """By the kernel's asynchronous calls, which no library here has: io_submit(2)."""
    memory, context, event = mmap.mmap(-1, length), ctypes.c_ulong(0), ctypes.create_string_buffer(32)
    memory.write(b"a" * length)
    called(SETUP, 1, ctypes.byref(context))
    at = ctypes.addressof(ctypes.c_char.from_buffer(memory))
    request = ctypes.create_string_buffer(struct.pack("<QIIHhIQQqQII", 0, 0, 0, opcode, 0, fd, at, length, offset, 0, 0, 0))
    called(SUBMIT, context, 1, ctypes.byref(ctypes.pointer(request)))
    called(GET, context, 1, 1, event, None)
    result = struct.unpack("<QQqq", event.raw)[2]
    if result < 0:
        raise OSError(-result, "")
    return result


COMMANDS = {
    "read": lambda offset, length: asynchronous(READ, offset, length),
    "write": lambda offset, length: asynchronous(WRITE, offset, length),
    "size": lambda: os.fstat(fd).st_size,
    "mode": lambda mode: os.fchmod(fd, mode),
    "owner": lambda new: os.fchown(fd, new, -1),
    "group": lambda new: os.fchown(fd, -1, new),
    "times": lambda seconds: os.utime(fd, (seconds, seconds)),
    "touch": lambda: os.utime(fd),
    "list": lambda: os.setxattr(fd, "system.posix_acl_access", LIST),
}
print("open", flush=True)
for line in sys.stdin:
    word, *numbers = line.split()
    try:
        result = COMMANDS[word](*map(int, numbers))
        print("ok" if result is None else result, flush=True)
    except OSError as error:
        print(errno.errorcode[error.errno], flush=True)
