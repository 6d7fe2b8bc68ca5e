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
# Their usual taints. Any other taint makes a node leave the pool once no pod needs it there.
tolerations: []

# If either is set, they replace the pool's fencing policy.
fencing:
  # Arguments of `lunfs fence set`, such as [watchdog=/dev/watchdog] or [no-reservation].
  methods: []
  # A Secret whose key agent.toml configures a fence agent. The agent's program must be installed on the hosts.
  agentSecret: ""
# Accept the taint node.kubernetes.io/out-of-service as confirmation that a failed node is powered off.
fenceOnTaint: true
# Kill the pods that have lost unsynced changes, file locks or a ReadWriteOnce volume.
restartOnLoss: true

storageClass:
  create: true
  # The default is the name of the release.
  name: ""
  default: false
  reclaimPolicy: Delete
  # uid, gid, mode, directoryName, onDelete and pointInTime, as strings. They cannot change in an existing class.
  parameters: {}

# Run the snapshotter, and create the driver's default VolumeSnapshotClass. It needs the snapshot CRDs and controller.
snapshots: false

controllerReplicas: 2
# Serve /metrics on this port of each node from its next mount, behind the Service RELEASE-metrics. 0: do not.
metricsPort: 0
# Overrides fields of the plugins' liveness probes, such as {periodSeconds: 60}.
livenessProbe: {}

# Let both service accounts use OpenShift's security context constraint "privileged".
openshift: false
# Create the ResourceQuota without which GKE refuses the driver's priority classes outside kube-system.
priorityQuota: false

kubeletDir: /var/lib/kubelet
# STATEDIR/RELEASE on each host holds the program and the pool's mount point. It must allow execution.
stateDir: /var/lib/lunfs

sidecars:
  provisioner: registry.k8s.io/sig-storage/csi-provisioner:v6.4.1
  resizer: registry.k8s.io/sig-storage/csi-resizer:v2.3.1
  snapshotter: registry.k8s.io/sig-storage/csi-snapshotter:v8.7.1

# For each container. The pool's daemon runs outside the pods.
resources:
  requests:
    cpu: 10m
    memory: 32Mi
