"""rpm(8) installs, upgrades and erases the package while a program writes to a volume."""

from launcher import Guest, Lab, host, programs, wait_until

from ._packages import LINTERS, check_packages
from ._systemd import WRITER, acknowledged, attach_disks, make_guests

# The database of rpm is empty on Debian, so it cannot find the dependencies.
RPM = "rpm --nodeps"
SET_UP = f"""
dpkg --purge lunfs
{RPM} --install /host/1/*.rpm
echo 'LABEL=mydata /mydata lunfs _netdev 0 2' >> /etc/fstab
echo 'LABEL=media /media lunfs _netdev 0 2' >> /etc/fstab
{WRITER}
"""
WRITER_PID = "systemctl show --value --property=MainPID writer"


def check_writer(lab: Lab, node: Guest, pid: str, event: str) -> None:
    count = len(acknowledged(node))
    wait_until("the writer writes", lambda: len(acknowledged(node)) > count + 1, 180)
    lab.check(node.run(WRITER_PID) == pid, f"the writer continues {event}")


def run(lab: Lab) -> None:
    host.install_packages(LINTERS)
    for version in "1", "2":
        build = host.REPOSITORY / "packaging/build"
        host.run(build, "--binary", programs.lunfs(), "--version", version, "--out", lab.share / version)
    check_packages(lab, lab.share / "2")
    [node] = make_guests(lab, "trixie", 1, SET_UP, ("rpm",))
    node.boot()
    attach_disks(node)
    wait_until("the boot starts the writer", lambda: acknowledged(node), 300)
    pid = node.run(WRITER_PID)
    node.run(f"{RPM} --upgrade /host/2/*.rpm; systemctl daemon-reload")
    check_writer(lab, node, pid, "after an upgrade")
    lab.check(node.run("rpm --query --queryformat '%{VERSION}' lunfs") == "2", "only the new version is installed")
    verified = node.attempt(f"{RPM} --verify lunfs")
    lab.check(verified.status == 0, f"its files are as packaged {verified.stdout}")
    node.run("lunfs restart /mydata")
    check_writer(lab, node, pid, "after lunfs restart")
    node.run("rpm --erase lunfs; systemctl daemon-reload")
    check_writer(lab, node, pid, "after the package is erased")
    left = node.run("find /etc /usr -xdev -name '*lunfs*'")
    lab.check(not left, f"no file of the package is left {left}")
    node.start("systemctl poweroff")
    node.wait_off(200)
    for label in "mydata", "media":
        status = host.run(programs.lunfs(), "status", lab.directory / f"{label}.img")
        lab.check("HEALTHY, not mounted" in status, f"the shutdown leaves {label} clean: {status.splitlines()[0]}")
