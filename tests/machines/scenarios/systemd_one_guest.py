"""Under systemd, no service takes the mount with it, and a disk that is later than the boot's timeout is mounted."""

from launcher import Guest, Lab, host, wait_until

from ._systemd import LABELS, WRITER, acknowledged, attach_disks, make_guests, remove_disks

SET_UP = f"""
echo 'LABEL=mydata /mydata lunfs _netdev,x-systemd.device-timeout=5 0 2' >> /etc/fstab
echo 'LABEL=media /media lunfs _netdev,nofail,x-systemd.device-timeout=5 0 0' >> /etc/fstab
mkdir /manual
{WRITER}
"""
# Each kind of call by a `lunfs-disk@` service fails the first time, as when systemd is too busy to reply.
BUSY_SYSTEMD = """
cat > /usr/local/sbin/systemctl <<'END'
#!/bin/sh
if [ -n "$RUNTIME_DIRECTORY" ] && mkdir "$RUNTIME_DIRECTORY/$1" 2>/dev/null; then
    echo "Failed to get properties: Connection timed out" >&2
    exit 1
fi
exec /usr/bin/systemctl "$@"
END
chmod +x /usr/local/sbin/systemctl
"""


def wait_for_disk_services(node: Guest) -> None:
    wait_until("nothing is left to start", lambda: not node.run("systemctl list-units --no-legend 'lunfs-disk@*'"))


def check_fstab(lab: Lab, node: Guest) -> None:
    node.attempt("systemctl is-system-running --wait")
    lab.check(not node.run("ls /mydata; pgrep writer || :"), "the boot has given up, and the writer has not started")
    node.run(BUSY_SYSTEMD)
    attach_disks(node)
    wait_until("the writer starts", lambda: acknowledged(node), 180)
    lab.check(True, "the late disks are mounted, and the writer starts although calls of systemctl fail")
    wait_for_disk_services(node)
    node.run("ln -sf /usr/bin/systemctl /usr/local/sbin/systemctl")
    remove_disks(node)
    # A change of the mount table makes systemd examine the sources of all mounts.
    node.run("mount -t tmpfs other /mnt; umount /mnt; sleep 15")
    count = len(acknowledged(node))
    attach_disks(node, LABELS[::-1])
    wait_until("the writer continues", lambda: len(acknowledged(node)) > count + 1, 180)
    lab.check(True, "the disks return under other names, and the writer continues")
    wait_for_disk_services(node)
    node.run("mount -a; systemctl restart writer")
    node.run("systemctl stop writer media.mount")
    remove_disks(node)
    wait_until("the mount waits", lambda: "waits for a new daemon" in node.attempt("lunfs status /mydata").stdout, 120)
    attach_disks(node)
    wait_until("the volume works", lambda: node.attempt("touch /mydata/file").status == 0, 120)
    wait_for_disk_services(node)
    states = node.attempt("systemctl is-active writer media.mount").stdout.split()
    lab.check(states == ["inactive", "inactive"], "the disk's return leaves alone what the operator has stopped")


def check_services(lab: Lab, node: Guest) -> None:
    node.run("mount -t lunfs -o services LABEL=media /manual; systemctl start systemd-networkd")
    for unit in "manual.mount mydata.mount systemd-networkd system.slice sysinit.target remote-fs.target".split():
        refusal = node.attempt(f"lunfs service add /manual wrong --unit={unit}")
        lab.check(refusal.status != 0 and "never starts or stops" in refusal.stderr, refusal.stderr.strip())
    node.run("lunfs service add /manual hog -- sh -c 'until rm /run/leak; do sleep 1; done; exec tail /dev/zero'")
    node.run("touch /run/leak")
    wait_until("the kernel kills the service", lambda: "Killed process" in node.log(), 180)
    wait_until("the service runs again", lambda: node.attempt("pgrep -f '^sh -c until rm'").status == 0, 120)
    lab.check(node.attempt("mountpoint /manual").status == 0, "a service without memory leaves the volume mounted")


def run(lab: Lab) -> None:
    [node] = make_guests(lab, host.suite(), 1, SET_UP)
    node.boot()
    check_fstab(lab, node)
    check_services(lab, node)
