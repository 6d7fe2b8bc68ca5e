"""Apache on a bind mount and Debian's PostgreSQL return unaided after two minutes without the disk, and an upgrade."""

import time

from launcher import Guest, Lab, concurrently, host, programs, wait_until

from ._systemd import attach_disks, make_guests, remove_disks

OUTAGE_S = 120
SET_UP = """
echo 'LABEL=mydata /mydata lunfs _netdev 0 2' >> /etc/fstab
mkdir -p /etc/systemd/system.conf.d
printf '[Manager]\\nRuntimeWatchdogSec=30\\n' > /etc/systemd/system.conf.d/watchdog.conf
"""
WEB = """
mkdir -p /mydata/www/html /etc/systemd/system/apache2.service.d; echo page > /mydata/www/html/index.html
rm -r /var/www/html
echo '/mydata/www /var/www none bind,_netdev 0 0' >> /etc/fstab
printf '[Unit]\\nRequiresMountsFor=/var/www\\n' > /etc/systemd/system/apache2.service.d/volume.conf
sed -i 's|${APACHE_LOG_DIR}/access.log|/var/www/access.log|' /etc/apache2/sites-available/000-default.conf
lunfs sync /mydata; systemctl daemon-reload; systemctl start apache2
"""
DATABASE = """
mkdir /mydata/postgresql; mv /var/lib/postgresql/* /mydata/postgresql; chown postgres: /mydata/postgresql
echo '/mydata/postgresql /var/lib/postgresql none bind,_netdev 0 0' >> /etc/fstab
lunfs sync /mydata; systemctl daemon-reload; systemctl enable --now postgresql
"""
# It copies the numbers of the committed rows to the host.
CLIENT = """cd /; while sleep 2; do
    curl --silent --max-time 5 localhost >/dev/null || :
    runuser -u postgres -- psql -qtAc 'insert into commits default values returning number' >> /out/commits || :
done"""
# What the upgrade of systemd or libc does, and that of lunfs.
UPGRADE = "systemctl daemon-reexec; systemctl restart systemd-journald systemd-logind; dpkg -i /host/packages/*.deb"
# The changes of the directories that the mounts cover.
LOCAL_FILES = "mount --bind / /mnt; (cd /mnt; find mydata var/www var/lib/postgresql -newer /run/began); umount /mnt"


def query(node: Guest, statement: str) -> str:
    return node.run(f"cd /; runuser -u postgres -- psql -qtAc '{statement}'")


def commits(node: Guest) -> list[str]:
    path = node.directory / "commits"
    return path.read_text().split() if path.exists() else []


def serves_page(node: Guest) -> bool:
    return node.attempt("curl --silent --fail --max-time 10 localhost").stdout == "page\n"


def check_outage(lab: Lab, nodes: list[Guest]) -> None:
    database = nodes[0]
    boots = [node.run("touch /run/began; cat /proc/sys/kernel/random/boot_id") for node in nodes]
    concurrently(remove_disks, nodes)
    began = time.monotonic()
    for moment_s in 5, OUTAGE_S - 40:
        time.sleep(max(0.0, began + moment_s - time.monotonic()))
        concurrently(lambda node: node.run(f"{UPGRADE}; findmnt /mydata; findmnt /var/www", 300), nodes)
        lab.check(True, f"an upgrade from second {moment_s} of the outage ends at {time.monotonic() - began:.0f}")
    time.sleep(max(0.0, began + OUTAGE_S - time.monotonic()))
    count = len(commits(database))
    concurrently(attach_disks, nodes)
    returned = time.monotonic()
    for node in nodes:
        wait_until(f"Apache serves on {node.name}", lambda: serves_page(node), 300)  # noqa: B023
    wait_until("PostgreSQL commits", lambda: len(commits(database)) > count + 1, 300)
    lab.check(True, f"both servers are back {time.monotonic() - returned:.0f} s after the disk")
    acknowledged = set(commits(database))
    lab.check(acknowledged <= set(query(database, "select * from commits").split()), "no commit is lost")
    for node, boot in zip(nodes, boots, strict=True):
        lab.check(node.run("cat /proc/sys/kernel/random/boot_id") == boot, f"{node.name} was not reset")
        lab.check(not node.run(LOCAL_FILES), f"nothing was written to the local disk of {node.name}")


def check_reboot_test(lab: Lab, tester: Guest, victim: Guest) -> None:
    tester.start(f"lunfs fence test --yes /mydata {victim.name} > /out/test 2>&1; touch /out/tested")
    victim.wait_off(120)
    victim.boot()
    attach_disks(victim)
    wait_until("the test ends", (tester.directory / "tested").exists, 300)
    result = " ".join((tester.directory / "test").read_text().split())
    lab.check("method reboot" in result, f"lunfs fence test proves the watchdog: {result}")


def run(lab: Lab) -> None:
    nodes = make_guests(lab, "trixie", 2, SET_UP)
    concurrently(Guest.boot, nodes)
    concurrently(attach_disks, nodes)
    for node in nodes:
        wait_until("the volume is mounted", lambda: node.attempt("mountpoint /mydata").status == 0, 300)  # noqa: B023
        node.run(WEB, 300)
    nodes[0].run(DATABASE, 600)
    query(nodes[0], "create table commits (number serial)")
    nodes[0].start(CLIENT)
    wait_until("PostgreSQL commits", lambda: len(commits(nodes[0])) > 2, 120)
    check_outage(lab, nodes)
    check_reboot_test(lab, nodes[0], nodes[1])
    for node in nodes:
        node.start("systemctl poweroff")
        node.wait_off(300)
    host.run(programs.lunfs(), "fsck", "-n", "-f", lab.directory / "mydata.img")
