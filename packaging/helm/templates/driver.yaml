apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata:
  name: {{ include "lunfs.driver" . }}
  labels: {{- include "lunfs.labels" . | nindent 4 }}
spec:
  attachRequired: false
  # The driver applies fsGroup itself, to the top directory only.
  fsGroupPolicy: File
  # Replaces the dead mounts of running pods after the pool had to be mounted again.
  requiresRepublish: true
---
# The agents write its data.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}-state
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "lunfs.labels" . | nindent 4 }}
{{- if .Values.storageClass.create }}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: {{ .Values.storageClass.name | default .Release.Name | quote }}
  labels: {{- include "lunfs.labels" . | nindent 4 }}
  annotations:
    storageclass.kubernetes.io/is-default-class: {{ quote .Values.storageClass.default }}
provisioner: {{ include "lunfs.driver" . }}
reclaimPolicy: {{ .Values.storageClass.reclaimPolicy }}
allowVolumeExpansion: true
{{- end }}
