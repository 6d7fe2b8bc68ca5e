"""Under enforcing SELinux, the manual's web server survives a failover, a crash and a restart without a denial."""

import json
import shlex

from launcher import Guest, Hardware, Lab, concurrently, host, wait_until

from ._systemd import attach_disks, make_guests, remove_disks
from ._web_server import ADDRESS
from .fence_agent import Controller, write_configuration

PACKAGES = ("fence-agents-redfish", "policycoreutils", "rpm", "selinux-policy-default")
ROOT = "/var/www/html"
LOGIN = "unconfined_u:unconfined_r:unconfined_t:s0-s0:c0.c1023"
CONTEXT = "context=system_u:object_r:httpd_sys_content_t:s0"
# The modules, the log and the output of commands are on 9p, which has no labels. Even without lunfs, Debian's policy
# denies lvm2-monitor a device, systemd-tmpfiles the label of /root, and journald and udev their credentials.
SET_UP = f"""
mount --bind / /mnt; cp -r /lib/modules/* /mnt/usr/lib/modules; umount --lazy /mnt /lib/modules
sed -i 's/^SELINUX=.*/SELINUX=enforcing/' /etc/selinux/config
echo '(allow unlabeled_t self (filesystem (associate)))' > /tmp/shares.cil; semodule --install /tmp/shares.cil
ln -s /dev/null /etc/tmpfiles.d/provision.conf
printf '[Service]\\nImportCredential=\\n' | systemctl edit --stdin systemd-journald
systemctl mask lvm2-monitor.service systemd-udev-load-credentials.service
install -D -m 600 /host/agent.toml /root/agent.toml
echo 'LABEL=mydata {ROOT} lunfs _netdev,services,{CONTEXT} 0 2' >> /etc/fstab
setfiles -F -e /host -e /out /etc/selinux/default/contexts/files/file_contexts /
chcon system_u:object_r:bin_t:s0 /usr/bin/journalctl
"""


def as_root(node: Guest, command: str, timeout: float = 300) -> str:
    """Runs a command in the domain of a login, and with a pipe for its output."""
    script = shlex.quote(f"{{ {command}; }} 2>&1 </dev/null | cat")
    return node.run(f"runcon {LOGIN} bash -e -o pipefail -c {script}", timeout)


def denials(node: Guest) -> list[str]:
    return [line for line in as_root(node, "dmesg").splitlines() if "avc:  denied" in line or "SELINUX_ERR" in line]


def boot(node: Guest) -> None:
    node.boot()
    attach_disks(node)
    wait_until(f"{node.name} has mounted", lambda: ROOT in node.run("cat /proc/mounts"), 300)


def has_page(node: Guest, address: str = ADDRESS) -> bool:
    return node.attempt(f"curl --silent --fail --max-time 5 {address}").stdout == "hello\n"


def check_site(lab: Lab, owner: Guest, nodes: list[Guest], event: str) -> None:
    wait_until(f"{owner.name} serves {event}", lambda: has_page(owner, "localhost") and has_page(owner), 300)
    domains = set(owner.run("ps -o label= -C apache2").split())
    lab.check(domains == {"system_u:system_r:httpd_t:s0"}, f"a confined Apache serves on {owner.name} {event}")
    found = [line for node in nodes for line in denials(node)]
    lab.check(not found, "\n".join(["nothing was denied", *found[:20]]))


def check_web_server(lab: Lab, one: Guest, two: Guest) -> None:
    nodes = [one, two]
    for node in nodes:
        lab.require(as_root(node, "getenforce") == "Enforcing\n", f"{node.name} enforces")
        as_root(node, f"lunfs fence set {ROOT} agent=/root/agent.toml")
    as_root(one, f"echo hello > {ROOT}/index.html; lunfs sync {ROOT}; lunfs service add {ROOT} web --unit apache2 "
                 f"--nodes node1,node2 --address {ADDRESS}/24 --check http://{ADDRESS}/")
    check_site(lab, one, nodes, "after a boot by fstab")
    as_root(one, f"lunfs restart {ROOT}")
    check_site(lab, one, nodes, "after lunfs restart")
    daemon = one.run("cat /run/lunfs/*.json")
    one.run(f"kill -KILL {json.loads(daemon)['pid']}")
    wait_until("a new daemon serves", lambda: one.attempt("cat /run/lunfs/*.json").stdout not in ("", daemon), 120)
    check_site(lab, one, nodes, "after a crash of its daemon")
    result = json.loads(as_root(two, f"lunfs fence test {ROOT} node1 --yes --json"))
    lab.check(result["method"] == "fence agent" and not one.running, "the agent powers node1 off")
    check_site(lab, two, [two], "after a failover")
    boot(one)
    check_site(lab, one, nodes, "after its return")
    remove_disks(two)
    wait_until("node2 waits", lambda: "waits for a new daemon" in two.attempt(f"lunfs status {ROOT}").stdout, 120)
    as_root(two, "systemctl daemon-reload")
    attach_disks(two)
    wait_until("node2 reads again", lambda: two.attempt(f"cat {ROOT}/index.html").status == 0, 180)
    as_root(two, f"systemctl start --wait lunfs-scrub@var-www-html; mount -o remount {ROOT}")
    check_site(lab, one, nodes, "after a disk outage and a scrub on node2")


def findings(node: Guest) -> str:
    report = json.loads(as_root(node, f"lunfs doctor --json {ROOT} || :"))
    return json.dumps([it for it in report["findings"] if it["check"] == "selinux" and it["result"] != "ok"])


def check_doctor(lab: Lab, node: Guest) -> None:
    """A mount by hand without a context. It also shows that this scenario sees a denial."""
    as_root(node, f"umount {ROOT}; mount -t lunfs -o services LABEL=mydata {ROOT}")
    lab.check(findings(node) == "[]" and not denials(node), "a mount by hand is denied nothing, and doctor agrees")
    as_root(node, f"lunfs service rm {ROOT} web; lunfs service add {ROOT} web --unit apache2 --nodes {node.name}")
    lab.check(not has_page(node, "localhost") and denials(node), "without a context, Apache is denied the volume")
    found = findings(node)
    lab.check(CONTEXT in found and "setsebool -P httpd_use_fusefs 1" in found, f"doctor names the remedies: {found}")
    # The boolean does not allow mmap(2), after whose denial Apache falls back to read(2).
    as_root(node, "echo EnableMMAP Off >> /etc/apache2/apache2.conf; setsebool httpd_use_fusefs 1")
    as_root(node, f"lunfs service restart {ROOT} web")
    lab.check(has_page(node, "localhost") and findings(node) == "[]", "the boolean satisfies Apache and doctor")


def check_packages(lab: Lab, node: Guest) -> None:
    def state() -> list[bool]:
        text = as_root(node, "semodule --list-modules; ls -Z /usr/sbin/lunfs /usr/lib/systemd/system-generators || :")
        return ["\nlunfs\n" in text, text.count("lunfs_exec_t") == 2]

    node.run("cp /host/packages/*.deb /host/packages/*.rpm /root")
    as_root(node, "dpkg --remove lunfs", 600)
    lab.check(state() == [False, False], "the removal of the .deb removes the module")
    # rpm's plugin would run the scripts in a domain that Debian's policy lacks.
    rpm = "rpm --nodeps --noplugins"
    for install, remove in ("dpkg --install /root/*.deb", "dpkg --purge"), (f"{rpm} -i /root/*.rpm", f"{rpm} -e"):
        as_root(node, install, 600)
        lab.check(state() == [True, True], f"'{install}' adds the module and the labels")
        as_root(node, f"{remove} lunfs", 600)
        lab.check(state() == [False, False], f"'{remove}' removes them")


def run(lab: Lab) -> None:
    host.install_packages(("rpm",))
    controller = Controller(lab)
    write_configuration(lab, *lab.serve(controller))
    nodes = make_guests(lab, "trixie", 2, SET_UP, PACKAGES, Hardware(selinux=True, memory_mib=1024))
    controller.guests = {node.name: node for node in nodes}
    concurrently(boot, nodes)
    check_web_server(lab, *nodes)
    check_doctor(lab, nodes[1])
    check_packages(lab, nodes[0])
