"""The manual's advice on containers, NFS, Samba, updatedb, OCFS2 and LUKS works with those programs."""

import json
import os
import shlex

from launcher import Guest, Hardware, Lab, concurrently, wait_until

from ._systemd import attach_disks, make_guests

PACKAGES = ("acl", "attr", "crun", "cryptsetup", "ctdb", "nfs-kernel-server", "ocfs2-tools", "plocate", "podman",
            "rsync", "samba", "smbclient", "systemd-cryptsetup")
MEDIA = "/dev/disk/by-id/scsi-0QEMU_QEMU_HARDDISK_media"
SET_UP = """
echo 'LABEL=mydata /mydata lunfs _netdev 0 2' >> /etc/fstab
systemctl disable nfs-server smbd nmbd samba-ad-dc ctdb o2cb ocfs2 plocate-updatedb.timer
"""
# A container whose programs are those of its host.
PODMAN = "podman run --rm --rootfs -v /usr:/usr:ro -v /usr/lib:/lib:ro -v /usr/lib64:/lib64:ro -v /usr/sbin:/sbin:ro"
OVERLAY = "mount -t overlay -o lowerdir=/srv/lower,upperdir=/mydata/upper,workdir=/mydata/work overlay /mnt"
# It takes a lock without waiting, and then runs a command.
LOCK = "python3 -c 'import fcntl, os, sys; f = open(sys.argv[1], \"a\"); fcntl.lockf(f, 6); os.system(sys.argv[2])'"
NFS_EVENTS = {
    "a new mount": "systemctl stop nfs-server; umount /mydata; mount /mydata; systemctl start nfs-server",
    "a new daemon": "lunfs restart /mydata",
}
CTDB = """
printf '10.77.0.1\\n10.77.0.2\\n' > /etc/ctdb/nodes
printf '[cluster]\\ncluster lock = /mydata/ctdb.lock\\n' > /etc/ctdb/ctdb.conf
cat > /etc/samba/smb.conf <<END
[global]
clustering = yes
netbios name = files
map to guest = bad user
vfs objects = fileid
fileid:algorithm = fsname
kernel oplocks = no
[share]
path = /mydata/share
guest ok = yes
read only = no
END
mkdir -p -m 777 /mydata/share; systemctl start ctdb
"""
SMBCLIENT = "smbclient -N -t 120 //localhost/share"
OCFS2 = f"""
mkfs.ocfs2 -q -F -M local {MEDIA} <<END
y
END
mount -t ocfs2 -o acl {MEDIA} /mnt; cd /mnt
mkdir directory; seq 9999 > directory/file; ln directory/file link; ln -s link symbolic; truncate -s 1G sparse
chown 12:34 link; setfacl -m u:56:r link; setfacl -d -m g:78:rx directory; setfattr -n user.name -v value link
cd /; umount /mnt
"""
LISTING = ("find . -printf '%p %y %m %U %G %T@ %l\\n' -type f -printf '%p %n %s\\n' | sort; "
           "getfattr -d -m - link directory")
OPEN_LUKS = """
echo "secure UUID=$(cryptsetup luksUUID {disk}) /root/secure.key luks,_netdev" >> /etc/crypttab
echo '/dev/mapper/secure /secure lunfs _netdev 0 2' >> /etc/fstab
mkdir /secure; udevadm trigger --settle {disk}; systemctl daemon-reload
systemctl start systemd-cryptsetup@secure
"""


def check_containers(lab: Lab, one: Guest, two: Guest) -> None:
    one.run(f"mkdir -p /srv/root /mydata/app; {PODMAN} --network none -v /mydata/app:/data /srv/root "
            "/usr/bin/sh -c 'echo inside > /data/file'")
    lab.check(two.run("cat /mydata/app/file") == "inside\n", "node2 reads what a container on node1 has written")
    for node in one, two:
        node.run("mkdir -p /mydata/upper /mydata/work /srv/lower/old")
        node.run("echo lower | tee /srv/lower/file /srv/lower/old/file")
    one.run(f"{OVERLAY}; echo upper >> /mnt/file; rm -r /mnt/old; mkdir /mnt/old; umount /mnt")
    merged = two.run(f"{OVERLAY}; cat /mnt/file; ls /mnt/old; umount /mnt")
    lab.check(merged == "lower\nupper\n", "the upper directory of an overlay moves from node1 to node2")
    one.run("mount -t lunfs LABEL=media /media; echo host > /media/file")
    daemon = f"lunfs mount -o noidmap {two.run(f'realpath {MEDIA}').strip()} /mnt; cat /mnt/file; umount /mnt"
    inside = two.run(f"mkdir -p /srv/root/mnt; {PODMAN} --privileged --network host --hostname node2 "
                     f"-v /etc/machine-id:/etc/machine-id:ro /srv/root /usr/bin/sh -ec '{daemon}'", 300)
    lab.check(inside == "host\n", "a daemon in a container joins the cluster")
    one.run("umount /media")


def check_nfs(lab: Lab, server: Guest, client: Guest) -> None:
    server.run("mkdir /mydata/export")
    server.run(f"echo '/mydata/export {client.address}(rw,fsid=1,no_root_squash)' > /etc/exports\n"
               "printf '[nfsd]\\ngrace-time=10\\nlease-time=10\\n' > /etc/nfs.conf.d/grace.conf\n"
               "sysctl fs.leases-enable=0; systemctl start nfs-server", 300)
    mount = f"mount -t nfs {server.address}:/mydata/export /mnt -o"
    client.run(f"{mount} vers=4.2; echo first > /mnt/file", 300)
    lab.check(client.run("cat /mydata/export/file") == "first\n", "node2 reads what it has written through NFS")
    held = client.run(f"{LOCK} /mnt/file 'cat /proc/locks'")
    refused = client.run(f"{LOCK} /mydata/export/file {shlex.quote(f'{LOCK} /mnt/file true || echo refused')}")
    lab.check(held and refused == "refused\n", "a lock through NFSv4 works, and conflicts with one on another node")
    # A direct read reaches the server with the handle of the open file.
    client.run("exec 3< /mnt/file; sleep 900 & echo $! > /run/reader")
    for event, command in NFS_EVENTS.items():
        server.run(f"{command}; echo '{event}' > /mydata/export/file", 300)
        seen = client.run("dd if=/proc/$(cat /run/reader)/fd/3 iflag=direct status=none", 300)
        lab.check(seen == f"{event}\n", f"the file handle of the client survives {event}")
    client.run("kill $(cat /run/reader); until umount /mnt; do sleep 1; done", 300)
    client.run(f"{mount} vers=3", 300)
    lock = client.attempt(f"{LOCK} /mnt/file true", 300)
    lab.check("No locks available" in lock.stderr, "a lock through NFSv3 is refused")
    client.run("umount /mnt")
    server.run("systemctl stop nfs-server")


def check_samba(lab: Lab, one: Guest, two: Guest) -> None:
    concurrently(lambda node: node.run(CTDB, 300), [one, two])
    for node in one, two:
        wait_until("CTDB is healthy", lambda: node.attempt("ctdb nodestatus all").status == 0, 300, 5)  # noqa: B023
        node.run("systemctl start smbd", 300)
    one.run(f"{SMBCLIENT} -c 'put /etc/hostname file'", 300)
    lab.check("node1" in two.run(f"{SMBCLIENT} -c 'get file -'", 300), "Samba on node2 serves a file put on node1")
    holder = one.start(f"(echo 'open file'; until [ -e /run/close ]; do sleep 1; done) | {SMBCLIENT}")
    wait_until("the file is open", lambda: " file " in one.run("smbstatus --locks"), 120, 2)
    removal = two.attempt(f"{SMBCLIENT} -c 'del file' 2>&1", 300).stdout
    lab.check("SHARING_VIOLATION" in removal, f"a share mode applies across nodes: {removal.strip()}")
    one.run("touch /run/close")
    holder.succeed(120)
    concurrently(lambda node: node.run("systemctl stop smbd ctdb", 300), [one, two])


def check_updatedb(lab: Lab, node: Guest) -> None:
    search = "updatedb; plocate /mydata/app || :"
    before = node.run(search, 300)
    after = node.run(f"sed -i 's/^PRUNEFS=\"/&fuse.lunfs fuseblk.lunfs /' /etc/updatedb.conf; {search}", 300)
    lab.check(before and not after, "PRUNEFS keeps updatedb out of the volume")


def check_ocfs2(lab: Lab, one: Guest, two: Guest) -> None:
    one.run(f"wipefs -aq {MEDIA}; {OCFS2}", 300)
    old = one.run(f"mount -t ocfs2 -o ro {MEDIA} /mnt; rsync -aHAXS --numeric-ids --delete /mnt/ /mydata/moved/\n"
                  f"lunfs sync /mydata >&2; rmdir /mydata/moved/lost+found; touch -r /mnt /mydata/moved\n"
                  f"(cd /mnt; {LISTING}) | grep -v lost+found; umount /mnt", 300)
    lab.check(two.run(f"cd /mydata/moved; {LISTING}") == old, "a copy from OCFS2 keeps links, ACLs and attributes")
    lab.check(int(two.run("du -k /mydata/moved/sparse").split()[0]) < 1024, "it keeps holes")


def check_luks(lab: Lab, one: Guest, two: Guest) -> None:
    (lab.share / "secure.key").write_bytes(os.urandom(64))
    for node in one, two:
        node.run("install -m 600 /host/secure.key /root")
    # The default derivation of the key takes minutes under emulation.
    one.run(f"wipefs -aq {MEDIA}; cryptsetup luksFormat -q --pbkdf pbkdf2 --pbkdf-force-iterations 1000 {MEDIA} "
            f"/root/secure.key\n{OPEN_LUKS.format(disk=MEDIA)}\nmkfs.lunfs -q -j 2 -J 8 /dev/mapper/secure", 300)
    two.run(OPEN_LUKS.format(disk=MEDIA), 300)
    for node in one, two:
        node.run("systemctl start secure.mount", 300)
    one.run("echo a-plain-secret > /secure/file; sync /secure/file /secure")
    one.power_off()
    for volume in "/secure", "/mydata":
        evict = f"lunfs evict {volume} node1 --confirm-dead"
        wait_until("the eviction succeeds", lambda: two.attempt(evict).status == 0, 120, 5)  # noqa: B023
    lab.check(two.run("cat /secure/file") == "a-plain-secret\n", "above LUKS, node2 recovers what node1 has synced")
    lab.check(b"a-plain-secret" not in (lab.directory / "media.img").read_bytes(), "the disk does not show it")
    findings = json.loads(two.attempt("lunfs doctor --json /secure").stdout)["findings"]
    storage = [it["detail"] for it in findings if it["check"] == "storage"]
    lab.check(storage and all("is a virtual disk" in it for it in storage), f"doctor accepts the layer: {storage}")


def run(lab: Lab) -> None:
    nodes = make_guests(lab, "trixie", 2, SET_UP, PACKAGES, Hardware(memory_mib=1024))
    concurrently(Guest.boot, nodes)
    concurrently(attach_disks, nodes)
    for node in nodes:
        wait_until("the volume is mounted", lambda: node.attempt("mountpoint /mydata").status == 0, 300)  # noqa: B023
    check_containers(lab, *nodes)
    check_updatedb(lab, nodes[0])
    for check in check_nfs, check_samba, check_ocfs2, check_luks:
        check(lab, *nodes)
