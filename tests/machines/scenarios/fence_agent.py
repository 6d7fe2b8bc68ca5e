"""On a virtio disk, Debian's fence_redfish powers off a node through a mock management controller."""

import base64
import json
import ssl
import time
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from launcher import Cluster, Guest, Lab, host, wait_until

PASSWORD = "correct-horse-battery"


class Controller(ThreadingHTTPServer):
    """Serves each guest as the Redfish system /NAME. ForceOff kills its QEMU; On is only recorded."""

    def __init__(self, lab: Lab) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.guests: dict[str, Guest] = {}
        self.resets: list[tuple[str, str]] = []
        identity = lab.directory / "controller.pem"
        host.run("openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", "/CN=controller",
                 "-keyout", identity, "-out", identity)
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(identity)
        self.socket = context.wrap_socket(self.socket, server_side=True, do_handshake_on_connect=False)

    def is_on(self, name: str) -> bool:
        return self.guests[name].running or self.resets[-1:] == [(name, "On")]


class Handler(BaseHTTPRequestHandler):
    server: Controller

    def do_GET(self) -> None:
        if name := self.system():
            self.reply({"PowerState": "On" if self.server.is_on(name) else "Off",
                        "Actions": {"#ComputerSystem.Reset": {"target": self.path}}})

    def do_POST(self) -> None:
        kind = json.loads(self.rfile.read(int(self.headers["Content-Length"])))["ResetType"]
        if name := self.system():
            if kind == "ForceOff":
                self.server.guests[name].power_off()
            self.server.resets.append((name, kind))
            self.reply({})

    def system(self) -> str | None:
        if self.headers["Authorization"] == "Basic " + base64.b64encode(f"fence:{PASSWORD}".encode()).decode():
            return self.path.strip("/")
        self.send_error(HTTPStatus.UNAUTHORIZED)
        return None

    def reply(self, document: object) -> None:
        body = json.dumps(document).encode()
        self.send_response(HTTPStatus.OK)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, format: str, *args: object) -> None:
        pass


def check_refusals(lab: Lab, cluster: Cluster, node: Guest) -> None:
    """These mounts only read the agent's metadata."""
    for agent, reason in ("fence_ipmilan", "ignores plug"), ("fence_brocade", "fabric"), ("fence_none", "not in PATH"):
        output = node.run(f"mount -t lunfs -o fence=agent:{agent} {cluster.device} /mydata 2>&1 || echo status $?")
        lab.check(reason in output and "status 32" in output, f"mount(8) refuses {agent}: {reason}")


def write_configuration(lab: Lab, address: str, port: int) -> None:
    (lab.share / "agent.toml").write_text(f"""
        [agent]
        program = "fence_redfish"
        options.ip = "{address}"
        options.ipport = {port}
        options.ssl_insecure = true
        options.username = "fence"
        options.password = "{PASSWORD}"
        nodes.node1.systems_uri = "/node1"
        nodes.node2.systems_uri = "/node2"
    """)


def run(lab: Lab) -> None:
    controller = Controller(lab)
    address, port = lab.serve(controller)
    cluster = Cluster(lab, 2, "virtio")
    one, two = cluster.nodes
    controller.guests = {node.name: node for node in cluster.nodes}
    write_configuration(lab, address, port)
    cluster.format()
    check_refusals(lab, cluster, one)
    for node in cluster.nodes:
        cluster.mount(node)
    for node in cluster.nodes:
        node.run("install -m 600 /host/agent.toml /root; lunfs fence set /mydata agent=/root/agent.toml")
    wait_until("status is healthy", lambda: "HEALTHY" in one.run("lunfs status /mydata"), 120, 2)

    two.run("echo synced > /mydata/file; sync /mydata/file /mydata")
    result = json.loads(one.run("lunfs fence test /mydata node2 --yes --json", 200))
    lab.check(result["method"] == "fence agent" and not two.running, f"lunfs fence test powers off node2: {result}")
    lab.check(one.run("cat /mydata/file") == "synced\n", "node1 reads fsynced data")
    wait_until("the agent has powered node2 on", lambda: ("node2", "On") in controller.resets)
    lab.check(controller.resets == [("node2", "ForceOff"), ("node2", "On")], "node1 was left alone")

    two.boot()
    two.run("install -m 600 /host/agent.toml /root; "
            f"lunfs fence set {cluster.device} agent=/root/agent.toml")
    cluster.mount(two)
    two.run("echo again > /mydata/file; sync /mydata/file")
    controller.resets.clear()
    two.pause()
    started = time.monotonic()
    content = one.run("cat /mydata/file")
    lab.check(content == "again\n" and not two.running,
              f"a paused node is powered off and taken over after {time.monotonic() - started:.1f} s")
    lab.check(all(PASSWORD not in node.log() for node in cluster.nodes), "the password is in no log")
    one.shut_down()
    cluster.check_volume()
