# Required: the image built from packaging/Containerfile, with its tag.
image: ""
imagePullPolicy: IfNotPresent
imagePullSecrets: []

# Required: the shared disk, under a path that is the same on all nodes, such as /dev/disk/by-id/wwn-0x6001405...
device: ""
# Format the disk if it is blank.
format: false
# TCP and UDP port between the nodes. Each release needs its own.
port: 7450
# Mount options of the pool, such as [noatime, cache=1G]. A change applies at a node's next mount.
mountOptions: []

# The nodes that have the disk.
nodeSelector:
  kubernetes.io/os: linux
tolerations: []

# Accept the taint node.kubernetes.io/out-of-service as confirmation that a failed node is powered off.
fenceOnTaint: true
# After a node has lost unsynced changes or file locks, kill its pods that have a volume of the pool.
restartOnLoss: true

storageClass:
  create: true
  # The default is the name of the release.
  name: ""
  default: false
  reclaimPolicy: Delete

kubeletDir: /var/lib/kubelet
# STATEDIR/RELEASE on each host holds the program and the pool's mount point. It must allow execution.
stateDir: /var/lib/lunfs

sidecars:
  provisioner: registry.k8s.io/sig-storage/csi-provisioner:v5.3.0
  resizer: registry.k8s.io/sig-storage/csi-resizer:v1.14.0

# For each container. The pool's daemon runs outside the pods.
resources:
  requests:
    cpu: 10m
    memory: 32Mi
