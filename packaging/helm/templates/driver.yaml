apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata:
  name: {{ include "lunfs.driver" . }}
  labels: {{- include "lunfs.labels" . | nindent 4 }}
spec:
  attachRequired: false
  # The driver applies fsGroup itself.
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
{{- with .Values.storageClass.parameters }}
parameters:
  {{- range $name, $value := . }}
  {{ $name }}: {{ kindIs "float64" $value | ternary (int64 $value) $value | quote }}
  {{- end }}
{{- end }}
{{- end }}
{{- if .Values.snapshots }}
{{- $name := .Values.storageClass.name | default .Release.Name }}
{{- $isDefault := "snapshot.storage.kubernetes.io/is-default-class" }}
{{- /* With two default classes for a driver, a snapshot without a class name fails. */}}
{{- $hasOther := false }}
{{- range (lookup "snapshot.storage.k8s.io/v1" "VolumeSnapshotClass" "" "").items }}
{{- if and (eq .driver (include "lunfs.driver" $)) (ne .metadata.name $name) }}
{{- $hasOther = or $hasOther (eq (dig "annotations" $isDefault "" .metadata) "true") }}
{{- end }}
{{- end }}
---
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshotClass
metadata:
  name: {{ quote $name }}
  labels: {{- include "lunfs.labels" . | nindent 4 }}
  annotations:
    {{ $isDefault }}: {{ not $hasOther | quote }}
driver: {{ include "lunfs.driver" . }}
deletionPolicy: Delete
{{- end }}
{{- if .Values.priorityQuota }}
---
apiVersion: v1
kind: ResourceQuota
metadata:
  name: {{ .Release.Name }}-critical-pods
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "lunfs.labels" . | nindent 4 }}
spec:
  hard: {pods: "10000"}
  scopeSelector:
    matchExpressions:
      - {scopeName: PriorityClass, operator: In, values: [system-node-critical, system-cluster-critical]}
{{- end }}
{{- if .Values.metricsPort }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-metrics
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "lunfs.labels" . | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "lunfs.labels" . | nindent 4 }}
    app.kubernetes.io/component: node
  ports:
    - {name: metrics, port: {{ .Values.metricsPort }}}
{{- end }}
