"""Calls the plugin and changes the API objects as external-provisioner and external-resizer do, with their account.

The messages come from the csi.proto that is compiled into the kubelet, so they share nothing with the driver's.
"""

import functools
import json
import os
import re
import zlib
from importlib import import_module
from pathlib import Path
from typing import Any

from kube import DRIVER, STATE, Failure, create, driver_pod, get, kubectl, rig, until

ACCOUNT = "--as=system:serviceaccount:lunfs:lunfs-controller"
READ_WRITE_MANY = {"mount": {}, "access_mode": {"mode": "MULTI_NODE_MULTI_WRITER"}}


@functools.cache
def protocol() -> Any:
    """gRPC and protobuf are imported late, because the first run installs them."""
    pool = import_module("google.protobuf.descriptor_pool").Default()
    for dependency in ("descriptor", "timestamp", "wrappers"):
        import_module(f"google.protobuf.{dependency}_pb2")
    kubelet = Path(os.environ["KUBE_TOOLS"], "bin/kubelet").read_bytes()
    for gzip in re.finditer(b"\x1f\x8b\x08\0\0\0\0\0", kubelet):
        try:
            descriptor = zlib.decompressobj(31).decompress(kubelet[gzip.start() : gzip.start() + 65536])
        except zlib.error:
            continue
        if b"csi.proto\x12\x06csi.v1" in descriptor:
            pool.AddSerializedFile(descriptor)
            return import_module("google.protobuf.message_factory").MessageFactory(pool)
    raise Failure("the kubelet contains no compressed csi.proto")


class Plugin:
    """A client of one socket of the driver."""

    def __init__(self, node: str, socket: str):
        self.node = node
        # The real path is too long for a socket address.
        self.link = STATE / f"{zlib.crc32((node + socket).encode())}.sock"
        self.link.unlink(missing_ok=True)
        self.link.symlink_to(STATE / node / "lib/kubelet" / socket)

    def call(self, name: str, /, **fields: Any) -> Any:
        grpc, json_format = import_module("grpc"), import_module("google.protobuf.json_format")
        service, _, method = name.partition("/")
        types = protocol().pool.FindServiceByName(f"csi.v1.{service}").methods_by_name[method]
        request = json_format.ParseDict(fields, protocol().GetPrototype(types.input_type)())
        options = [("grpc.default_authority", "localhost"), ("grpc.use_local_subchannel_pool", 1)]
        with grpc.insecure_channel(f"unix:{self.link}", options) as channel:
            try:
                reply = channel.unary_unary(f"/csi.v1.{name}")(request.SerializeToString(), timeout=30)
            except grpc.RpcError as error:
                raise Failure(f"{name}: {error.code().name}: {error.details()}") from None
        message = protocol().GetPrototype(types.output_type).FromString(reply)
        return json_format.MessageToDict(message, preserving_proto_field_name=True)

    def retry(self, name: str, /, **fields: Any) -> Any:
        return until(f"{name} succeeds", lambda: [self.call(name, **fields)])[0]


def controller() -> Plugin:
    pod = until("the controller exists", lambda: driver_pod("controller"))
    socket = f"pods/{pod['metadata']['uid']}/volumes/kubernetes.io~empty-dir/socket/csi.sock"
    return Plugin(pod["spec"]["nodeName"], socket)


def node_plugin(node: str) -> Plugin:
    return Plugin(node, f"plugins/{DRIVER}/csi.sock")


def creation(name: str, size: int) -> dict[str, Any]:
    return {"name": name, "capacity_range": {"required_bytes": size}, "volume_capabilities": [READ_WRITE_MANY]}


def create_claim(claim: str, size: int, storage_class: str, mode: str = "ReadWriteMany") -> None:
    spec = {"accessModes": [mode], "resources": {"requests": {"storage": size}}}
    create("PersistentVolumeClaim", claim, {**spec, "storageClassName": storage_class})


def bind(claim: str, handle: str, size: int, **more: Any) -> None:
    """Creates a PersistentVolume with the name of the claim."""
    spec = {
        "accessModes": get("pvc", claim)["spec"]["accessModes"],
        "capacity": {"storage": size},
        "claimRef": {"namespace": "default", "name": claim, "uid": get("pvc", claim)["metadata"]["uid"]},
        "csi": {"driver": DRIVER, "volumeHandle": handle},
        **more,
    }
    manifest = {"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": claim}, "spec": spec}
    rig("kubectl", ACCOUNT, "create", "-f", "-", stdin=json.dumps(manifest))
    until(f"claim {claim} is bound", lambda: get("pvc", claim)["status"]["phase"] == "Bound")


def provision(claim: str, size: int, mode: str = "ReadWriteMany", **fields: Any) -> None:
    create_claim(claim, size, "lunfs", mode)
    provide(claim, size, **fields)


def provide(claim: str, size: int, **fields: Any) -> None:
    """Creates the volume of an existing claim."""
    assert get(ACCOUNT, "storageclass", "lunfs")["provisioner"] == DRIVER
    [key] = until("node1 has the driver", lambda: get(ACCOUNT, "csinode", "node1")["spec"]["drivers"])[0][
        "topologyKeys"
    ]
    topology = [{"segments": {key: get(ACCOUNT, "node", "node1")["metadata"]["labels"][key]}}]
    request = creation(f"pvc-{get(ACCOUNT, 'pvc', claim)['metadata']['uid']}", size)
    names = {"csi.storage.k8s.io/pvc/name": claim, "csi.storage.k8s.io/pvc/namespace": "default"}
    request["parameters"] = get("storageclass", "lunfs").get("parameters", {}) | names
    request["accessibility_requirements"] = {"requisite": topology, "preferred": topology}
    volume = controller().retry("Controller/CreateVolume", **request, **fields)["volume"]
    term = {"key": key, "operator": "In", "values": [volume["accessible_topology"][0]["segments"][key]]}
    affinity = {"required": {"nodeSelectorTerms": [{"matchExpressions": [term]}]}}
    bind(claim, volume["volume_id"], int(volume["capacity_bytes"]), storageClassName="lunfs", nodeAffinity=affinity)


def handle_of(claim: str) -> str:
    return str(get("pv", claim)["spec"]["csi"]["volumeHandle"])


def expand(claim: str, size: int) -> None:
    kubectl("patch", "pvc", claim, "-p", json.dumps({"spec": {"resources": {"requests": {"storage": size}}}}))
    request = {"capacity_range": {"required_bytes": size}, "volume_capability": READ_WRITE_MANY}
    reply = controller().call("Controller/ControllerExpandVolume", volume_id=handle_of(claim), **request)
    assert reply == {"capacity_bytes": str(size)}, reply
    capacity = {"capacity": {"storage": size}}
    kubectl(ACCOUNT, "patch", "pv", claim, "-p", json.dumps({"spec": capacity}))
    # Unlike the resizer, kubectl reads the status before it patches it.
    kubectl(ACCOUNT, "auth", "can-i", "patch", "pvc", "--subresource=status")
    kubectl("patch", "pvc", claim, "--subresource=status", "-p", json.dumps({"status": capacity}))


def delete_all() -> None:
    """Deletes the application pods, their claims and their volumes."""
    kubectl("delete", "deployments,pods,pvc", "--all", "--timeout=180s")
    for volume in get("pv")["items"]:
        if volume["spec"].get("storageClassName"):
            controller().retry("Controller/DeleteVolume", volume_id=volume["spec"]["csi"]["volumeHandle"])
        kubectl(ACCOUNT, "delete", "pv", volume["metadata"]["name"])
