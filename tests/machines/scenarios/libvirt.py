"""A guest of libvirt writes through migrations, a restart of lunfs, a snapshot, and the power loss of its host."""

import re
import shutil

from launcher import Guest, Hardware, Lab, concurrently, host, programs, wait_until

from ._systemd import attach_disks, make_guests

PACKAGES = ("libvirt-clients", "libvirt-daemon-system", "qemu-system-x86", "qemu-utils")
SET_UP = """
echo 'LABEL=mydata /mydata lunfs _netdev,direct_writes=parallel 0 2' >> /etc/fstab
echo 'auth_tcp = "none"' >> /etc/libvirt/libvirtd.conf
echo 'shared_filesystems = [ "/mydata" ]' >> /etc/libvirt/qemu.conf
systemctl enable libvirtd-tcp.socket; systemctl disable libvirt-guests
cp /host/nested.* /var/lib/libvirt/boot
"""
# The disk is that of docs/manual/virtual-machines.md.
DOMAIN = """
<domain type='qemu'>
  <name>vm</name>
  <uuid>6c756e66-7300-4000-8000-000000000001</uuid>
  <memory unit='MiB'>160</memory>
  <os>
    <type arch='x86_64' machine='pc'>hvm</type>
    <kernel>/var/lib/libvirt/boot/nested.kernel</kernel>
    <initrd>/var/lib/libvirt/boot/nested.initramfs</initrd>
    <cmdline>console=ttyS0 quiet rdinit=/nested-writer mitigations=off cryptomgr.notests no_timer_check nowatchdog
      rcupdate.rcu_cpu_stall_suppress=1 init_on_alloc=0 lpj=4000000</cmdline>
  </os>
  <devices>
    {disk}
    <serial type='file'><source path='/var/log/libvirt/vm.serial' append='on'/></serial>
    <controller type='usb' model='none'/>
    <memballoon model='none'/>
  </devices>
</domain>
"""
# The guest is emulated twice.
SLOW_SECONDS = 900


def prepare_guest(lab: Lab) -> None:
    page = (host.REPOSITORY / "docs/manual/virtual-machines.md").read_text()
    [disk] = re.findall(r"<disk .*?</disk>", page, re.DOTALL)
    (lab.share / "vm.xml").write_text(DOMAIN.format(disk=disk))
    shutil.copy(lab.kernel.image, lab.share / "nested.kernel")
    initramfs = shutil.copy(lab.kernel.initramfs, lab.share / "nested.initramfs")
    host.run("cpio", "--create", "--append", "--format=newc", "-O", initramfs, cwd=lab.share / "guest",
             stdin="nested-writer")


def console(node: Guest) -> str:
    path = node.directory / "serial"
    return path.read_text(errors="replace") if path.exists() else ""


def flushed(node: Guest) -> int:
    return max(map(int, re.findall(r"flushed (\d+)\s", console(node))), default=0)


def check_writes(lab: Lab, node: Guest, event: str) -> None:
    before = console(node).count("flushed")
    wait_until(f"the guest writes {event}", lambda: console(node).count("flushed") > before + 5, SLOW_SECONDS)
    lab.check("wrong" not in console(node), f"the guest writes and verifies on {node.name} {event}: {flushed(node)}")


def migrate(lab: Lab, source: Guest, target: Guest) -> None:
    uris = f"qemu+tcp://{target.address}/system tcp://{target.address}"
    source.run(f"virsh migrate --live --p2p vm {uris}", SLOW_SECONDS)
    check_writes(lab, target, "after a live migration")


def allocated_mib(node: Guest) -> int:
    return int(node.run("du -m /mydata/vm.raw").split()[0])


def check_running_guest(lab: Lab, one: Guest, two: Guest) -> None:
    one.run("qemu-img create -f raw /mydata/vm.raw 128M")
    one.run("yes | dd of=/mydata/vm.raw bs=1M seek=64 count=32 iflag=fullblock conv=notrunc,fsync")
    filled = allocated_mib(two)
    one.run("virsh create /host/vm.xml", SLOW_SECONDS)
    check_writes(lab, one, "after its start")
    lab.check(filled >= 32 > 4 > allocated_mib(two), f"its discard frees the {filled} MiB of the image")
    second = two.attempt("virsh create /host/vm.xml", SLOW_SECONDS)
    lab.check('Failed to get "write" lock' in second.stderr, f"node2 cannot start it too: {second.stderr[-200:]}")
    check_writes(lab, one, "after that attempt")
    for source, target in (one, two), (two, one):
        migrate(lab, source, target)
    one.run("lunfs restart /mydata")
    check_writes(lab, one, "after lunfs restart")
    one.run("virsh snapshot-create-as vm top --disk-only --no-metadata", SLOW_SECONDS)
    check_writes(lab, one, "above a snapshot")
    migrate(lab, one, two)
    two.run("virsh blockcommit vm vda --active --wait --pivot; rm /mydata/vm.top", SLOW_SECONDS)
    check_writes(lab, two, "after a block commit")


def check_power_loss(lab: Lab, victim: Guest, survivor: Guest) -> None:
    victim.power_off()
    evict = f"lunfs evict /mydata {victim.name} --confirm-dead"
    wait_until("the operator can evict the host", lambda: survivor.attempt(evict).status == 0, 120, 5)
    survivor.run("virsh create /host/vm.xml", SLOW_SECONDS)
    wait_until("the guest boots", lambda: len(re.findall(r"found \d+\s", console(survivor))) == 2, SLOW_SECONDS)
    found = int(re.findall(r"found (\d+)", console(survivor))[-1])
    lab.check(found >= flushed(victim), f"after a power loss it finds {found} of {flushed(victim)} flushed blocks")
    check_writes(lab, survivor, "again")


def run(lab: Lab) -> None:
    prepare_guest(lab)
    nodes = make_guests(lab, "trixie", 2, SET_UP, PACKAGES, Hardware(memory_mib=2048))
    concurrently(Guest.boot, nodes)
    concurrently(attach_disks, nodes)
    for node in nodes:
        wait_until("the volume is mounted", lambda: node.attempt("mountpoint /mydata").status == 0, 300)  # noqa: B023
        node.start("tail -F -n +1 -s 0.2 /var/log/libvirt/vm.serial > /out/serial")
    lab.note(" ".join(nodes[0].run("virsh version", SLOW_SECONDS).split()))
    one, two = nodes
    check_running_guest(lab, one, two)
    check_power_loss(lab, two, one)
    one.run("virsh destroy vm; umount /mydata", SLOW_SECONDS)
    host.run(programs.lunfs(), "fsck", "-n", "-f", lab.directory / "mydata.img")
