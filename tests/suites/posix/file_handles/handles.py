"""File handles, as nfsd(7) uses them: `handles.py make DIR FILE` notes a handle for each inode below DIR, `open DIR FILE`
opens them all, `forge DIR BLOCKS` tries one for each number. One line for each, on standard output."""
import ctypes, os, stat, struct, sys

libc = ctypes.CDLL(None, use_errno=True)
# struct file_handle: length, type, and up to 128 bytes.
ROOM = 128

def checked(result):
    if result < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result

def handle_of(path):
    buffer = ctypes.create_string_buffer(struct.pack("Ii", ROOM, 0), 8 + ROOM)
    mount = ctypes.c_int()
    checked(libc.name_to_handle_at(-100, os.fsencode(path), buffer, ctypes.byref(mount), 0))
    return buffer.raw[:8 + struct.unpack_from("I", buffer)[0]]

def opened(mount, handle, flags):
    return checked(libc.open_by_handle_at(mount, ctypes.create_string_buffer(handle, len(handle)), flags))

def content(mount, handle):
    path = opened(mount, handle, os.O_PATH)
    mode = os.fstat(path).st_mode
    if stat.S_ISLNK(mode):
        return "link " + os.readlink("", dir_fd=path)
    if stat.S_ISDIR(mode):
        directory = opened(mount, handle, os.O_RDONLY | os.O_DIRECTORY)
        above = os.stat("..", dir_fd=directory).st_ino
        return f"directory {sorted(os.listdir(directory))} below {above}"
    with open(opened(mount, handle, os.O_RDONLY), "rb") as file:
        return "file " + file.read().hex()

def main():
    verb, top, argument = sys.argv[1:]
    mount = os.open(top, os.O_RDONLY)
    if verb == "make":
        lines = []
        for folder, folders, files in os.walk(top):
            for name in sorted(folders + files):
                path = os.path.join(folder, name)
                handle = handle_of(path)
                lines.append(f"{os.path.relpath(path, top)} {handle.hex()}\n")
                print(os.path.relpath(path, top), os.lstat(path).st_ino, content(mount, handle))
        open(argument, "w").writelines(lines)
    elif verb == "open":
        for line in open(argument):
            name, handle = line.split()
            try:
                handle = bytes.fromhex(handle)
                number = os.fstat(opened(mount, handle, os.O_PATH)).st_ino
                print(name, number, content(mount, handle))
            except OSError as error:
                print(name, os.strerror(error.errno))
    elif verb == "forge":
        said = {}
        for number in [*range(int(argument)), 1 << 32, (1 << 63) - 1, (1 << 64) - 1]:
            for generation in (0, 1, 0xffffffff):
                handle = struct.pack("IiIII", 12, 0x81, number >> 32, number & 0xffffffff, generation)
                try:
                    os.close(opened(mount, handle, os.O_PATH))
                    said["opened"] = said.get("opened", []) + [number]
                except OSError as error:
                    said[os.strerror(error.errno)] = said.get(os.strerror(error.errno), 0) + 1
        print(said)

main()
