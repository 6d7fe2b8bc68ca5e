"""The situations that the manual shows. Each starts with three new machines and an empty disk."""

from __future__ import annotations

import json
import os

from nodes import Node, on_host
from session import Session

# Stands in for the agent of a hypervisor. It switches nothing: the file /run/off-NODE says that a machine is off.
AGENT = r"""#!/bin/sh
while IFS== read -r key value; do case $key in action) action=$value ;; plug) plug=$value ;; esac; done
case $action in
metadata) printf '<resource-agent><parameter name="plug"/>%s</resource-agent>' \
    "$(printf '<action name="%s"/>' on off status monitor)" ;;
status) [ ! -e "/run/off-$plug" ] || exit 2 ;;
esac
"""
IMPORTER = r"""#!/usr/bin/perl
open my $log, ">>", "/mydata/import.log" or die;
select undef, undef, undef, 0.01 while syswrite $log, "x" x 200;
"""


def mount(nodes: list[Node], options: str = "_netdev") -> None:
    for node in nodes:
        node.write("/etc/fstab", f"LABEL=mydata /mydata lunfs {options} 0 2\n")
        node.must("mount /mydata")


def fenced_cluster(nodes: list[Node], options: str = "_netdev") -> None:
    nodes[0].must("mkfs.lunfs -L mydata /dev/sdb")
    for node in nodes:
        node.write("/usr/local/sbin/fence_pve", AGENT, 0o755)
        node.write("/root/agent.toml", '[agent]\nprogram = "/usr/local/sbin/fence_pve"\n', 0o600)
        node.must("lunfs fence set /dev/sdb agent=/root/agent.toml")
    mount(nodes, options)
    for node in nodes:
        node.wait_for("lunfs status --check")


def add_web_service(node: Node, owners: str) -> None:
    node.must(f"lunfs service add /mydata web --nodes {owners} --address 192.0.2.80/24 -- sleep infinity")


def kill_daemon(node: Node) -> None:
    (record,) = node.path("/run/lunfs").glob("*.json")
    node.must(f"kill -KILL {json.loads(record.read_text())['pid']}")


def first_cluster(session: Session) -> None:
    """Two nodes without fencing, of which one loses power."""
    node1, node2, node3 = session.nodes
    session.show("first-cluster.md#2-format")
    mount([node1, node2])
    session.show("first-cluster.md#4-check-the-cluster")
    session.show("doctor.md#checking-a-cluster-lunfs-doctor")

    node2.power_off()
    node1.wait_for("{ lunfs status || true; } | grep BLOCKED")
    session.show("troubleshooting.md#a-node-lost-power-and-programs-hang")

    node1.power_off()
    node3.write("/etc/fstab", "LABEL=mydata /mydata lunfs _netdev 0 2\n")
    session.show("troubleshooting.md#mount-fails")


def daemon_crash(session: Session) -> None:
    """The daemon is killed under Debian's unit of PostgreSQL, which has extended a table and not synced it."""
    node1, node2, _ = session.nodes
    # The periodic commit must not save the change that the crash has to lose.
    fenced_cluster([node1, node2], "_netdev,commit=3600")
    version = max(os.listdir("/usr/lib/postgresql"), key=int)
    settings = "-o autovacuum=off -o wal_writer_delay=10s"
    node1.must(f"pg_createcluster {version} shop --datadir /mydata/postgresql {settings} -- --no-sync --auth=trust")
    node1.start_systemd()
    node1.must("cp /lib/systemd/system/postgresql{,@}.service /run/systemd/system")
    node1.must(f"systemctl start postgresql postgresql@{version}-shop")
    node1.must("psql -U postgres -c 'create table orders (id int)' -c checkpoint; lunfs sync /mydata")
    # A sync of the WAL would commit that change too.
    wal_writer = node1.must("pgrep --full '^postgres: .*walwriter'")
    node1.must(f"kill -STOP {wal_writer}; psql -U postgres -c begin -c 'insert into orders values (1)'")
    kill_daemon(node1)
    node1.wait_for("{ lunfs status || true; } | grep 'refuses changes'")
    session.show("administration.md#when-the-daemon-fails", 1, 2)
    node1.must(f"kill -CONT {wal_writer}")
    session.show("administration.md#when-the-daemon-fails", 3, 4, 5)
    session.show("monitoring.md#the-log")


def failover(session: Session) -> None:
    """The owner of a service loses power, and the agent fences it."""
    node1, node2, node3 = session.nodes
    fenced_cluster(session.nodes, "_netdev,services")
    add_web_service(node1, "node3,node1,node2")
    session.show("monitoring.md#status", 1)
    session.show("fencing.md#is-my-platform-fenced")

    session.show("monitoring.md#the-event-program", 1)
    node3.power_off()
    for node in node1, node2:
        node.write("/run/off-node3", "")
    node1.wait_for("lunfs status | grep -E 'web +running +node1'")
    session.show("monitoring.md#status", 2)
    session.show("monitoring.md#node-states")
    session.show("monitoring.md#events", 1)
    node1.wait_for("test -s /run/service_moved")
    session.show("monitoring.md#the-event-program", 2)


def administration(session: Session) -> None:
    """Routine tasks on a healthy cluster."""
    node1, node2, node3 = session.nodes
    fenced_cluster(session.nodes, "_netdev,services")
    on_host(f"truncate --size=20G $(losetup --noheadings --output=BACK-FILE {node1.disk})")
    on_host(f"losetup --set-capacity {node1.disk}; losetup --set-capacity {node2.disk}")
    session.show("administration.md#growing", 1)
    on_host(f"losetup --set-capacity {node3.disk}")
    session.show("administration.md#growing", 2)

    node1.must("mkdir /mydata/www; head -c 20M /dev/zero >/mydata/www/video; chown -R www-data: /mydata/www")
    session.show("administration.md#settings")
    session.show("administration.md#quotas")
    session.show("administration.md#directory-quotas")
    session.show("monitoring.md#events", 2)
    session.show("repair.md#scrubbing")
    session.show("network.md#rotating-the-key")
    session.show("upgrading.md#upgrading")

    add_web_service(node1, "node1,node2,node3")
    session.show("nodes.md#retiring-a-node")
    session.show("troubleshooting.md#inspecting-a-device")

    node1.start("backup.service", "flock /mydata/backup.lock sleep infinity")
    node1.wait_for("lunfs locks | grep holds")
    node2.start("backup.service", "flock /mydata/backup.lock true")
    node2.wait_for("lunfs locks | grep SETLKW")
    session.show("troubleshooting.md#programs-hang-and-no-node-has-failed", 1)
    node1.must("lunfs freeze /mydata")
    session.show("troubleshooting.md#programs-hang-and-no-node-has-failed", 2)


def maintenance(session: Session) -> None:
    """The operator stops the unit of a service, and hands it back."""
    node1, node2, _ = session.nodes
    node1.start_systemd()
    node1.write("/run/systemd/system/apache2.service", "[Service]\nExecStart=/bin/sleep infinity\n")
    fenced_cluster([node1, node2], "_netdev,services")
    node1.must("lunfs service add /mydata web --nodes node1 --unit apache2")
    session.show("services.md#maintenance")


def contention(session: Session) -> None:
    """A program appends to the same file on two nodes."""
    node1, node2, _ = session.nodes
    fenced_cluster([node1, node2])
    for node in node1, node2:
        node.write("/usr/local/sbin/importer", IMPORTER, 0o755)
        node.start("importer.service", "importer")
    # The shares in the table of contended files are averages, which take seconds to build up.
    node1.wait_for("find /mydata/import.log -size +300k | grep .")
    session.show("monitoring.md#finding-what-slows-a-volume")


def corruption(session: Session) -> None:
    """The inode of a file is overwritten with zeroes."""
    node1, node2, _ = session.nodes
    fenced_cluster([node1, node2])
    node1.must("mkdir /mydata/invoices; echo paid >/mydata/invoices/march")
    inode = node1.must("stat -c %i /mydata/invoices/march")
    for node in node1, node2:
        node.must("umount /mydata")
    node1.must(f"dd if=/dev/zero of=/dev/sdb bs=4096 seek={inode} count=1 oflag=direct")
    mount([node1, node2])
    node1.run("lunfs scrub /mydata")
    session.show("repair.md#checking-and-repairing")


def dead_mount(session: Session) -> None:
    """The daemon of a mount without a guardian is killed."""
    node1 = session.nodes[0]
    fenced_cluster([node1], "_netdev,single")
    kill_daemon(node1)
    node1.wait_for("! stat -f /mydata")
    session.show("troubleshooting.md#transport-endpoint-is-not-connected")


SITUATIONS = [first_cluster, daemon_crash, failover, administration, maintenance, contention, corruption, dead_mount]
