# shellcheck shell=bash
# Checks that no process of a mount dumps core, with and without CAP_SYS_PTRACE.

set -eu

ulimit -c unlimited
for capability in +sys_ptrace -sys_ptrace; do
    rm -rf volume.img /run/lunfs
    lunfs mkfs -q -j 1 -J 8M volume.img 128M
    mkdir -p a
    setpriv --bounding-set "$capability" python3 - << 'END'
import ctypes, os, pathlib, signal, subprocess

# The processes of the mount become children of this one, so it gets their exit status.
PR_SET_CHILD_SUBREAPER = 36
assert ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0) == 0
control = os.spawnlp(os.P_NOWAIT, "sh", "sh", "-c", "kill -ABRT $$")
if not os.WCOREDUMP(os.waitpid(control, 0)[1]):
    print("not checked: this host writes no core dumps")
subprocess.run("lunfs mount volume.img a -o addr=127.0.0.1,services,metrics=127.0.0.1:9745".split(), check=True)
program = os.path.realpath("/run/bin/lunfs")
pids = [int(exe.parent.name) for exe in pathlib.Path("/proc").glob("[0-9]*/exe") if os.path.realpath(exe) == program]
assert len(pids) >= 3, pids
for pid in pids:
    os.kill(pid, signal.SIGSTOP)
# Parents come first, so that each process is a child of this one when it ends.
for pid in sorted(pids):
    os.kill(pid, signal.SIGABRT)
    os.kill(pid, signal.SIGCONT)
    status = os.waitpid(pid, 0)[1]
    assert not os.WCOREDUMP(status), f"process {pid} has dumped core"
END
    umount --internal-only --lazy a
done
