apiVersion: v2
name: lunfs
description: ReadWriteMany volumes on a shared disk. Each release serves one disk.
version: 0.6.0
appVersion: 0.6.0
kubeVersion: ">=1.28.0-0"
