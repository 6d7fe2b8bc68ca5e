{{- define "lunfs.rules.openshift" }}
{{- if .Values.openshift }}
- apiGroups: [security.openshift.io]
  resources: [securitycontextconstraints]
  resourceNames: [privileged]
  verbs: [use]
{{- end }}
{{- end }}

{{- define "lunfs.rules.node.Role" }}
{{- include "lunfs.rules.openshift" . }}
- {apiGroups: [""], resources: [configmaps], resourceNames: [{{ .Release.Name }}-state], verbs: [get, patch]}
{{- end }}

{{- define "lunfs.rules.node.ClusterRole" }}
- {apiGroups: [""], resources: [nodes], verbs: [get]}
{{- if .Values.format }}
- {apiGroups: [coordination.k8s.io], resources: [leases], resourceNames: [lunfs-format], verbs: [get, create, update]}
{{- end }}
{{- end }}

{{- /* The controller's rules are those of its sidecars. The plugin itself does not use the API. */}}
{{- define "lunfs.rules.controller.Role" }}
{{- include "lunfs.rules.openshift" . }}
- {apiGroups: [coordination.k8s.io], resources: [leases], verbs: [get, create, update]}
{{- end }}

{{- define "lunfs.rules.controller.ClusterRole" }}
- {apiGroups: [""], resources: [persistentvolumes], verbs: [get, list, watch, create, patch, delete]}
- {apiGroups: [""], resources: [persistentvolumeclaims], verbs: [get, list, watch, update]}
- {apiGroups: [""], resources: [persistentvolumeclaims/status], verbs: [patch]}
- {apiGroups: [""], resources: [events], verbs: [create, update, patch]}
- {apiGroups: [""], resources: [nodes], verbs: [get, list, watch]}
- {apiGroups: [storage.k8s.io], resources: [storageclasses, csinodes, volumeattributesclasses], verbs: [get, list, watch]}
{{- if .Values.snapshots }}
- {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotclasses], verbs: [get, list, watch]}
{{- /* The provisioner adds a finalizer, which keeps a snapshot until its restore has ended. */}}
- {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshots], verbs: [get, list, watch, update]}
- {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotcontents], verbs: [get, list, watch, update, patch]}
- {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotcontents/status], verbs: [update, patch]}
{{- end }}
{{- end }}

{{- range $component := list "node" "controller" }}
{{- $account := printf "%s-%s" $.Release.Name $component }}
{{- $role := printf "%s:%s" (include "lunfs.driver" $) $component }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $account }}
  namespace: {{ quote $.Release.Namespace }}
  labels: {{- include "lunfs.labels" $ | nindent 4 }}
{{- range $kind := list "Role" "ClusterRole" }}
{{- $metadata := dict "name" $role "labels" (include "lunfs.labels" $ | fromYaml) }}
{{- if eq $kind "Role" }}{{ $_ := set $metadata "namespace" $.Release.Namespace }}{{ end }}
{{- with include (printf "lunfs.rules.%s.%s" $component $kind) $ }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ $kind }}
metadata: {{- toYaml $metadata | nindent 2 }}
rules: {{- . }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ $kind }}Binding
metadata: {{- toYaml $metadata | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: {{ $kind }}, name: {{ quote $role }}}
subjects:
  - {kind: ServiceAccount, name: {{ $account }}, namespace: {{ quote $.Release.Namespace }}}
{{- end }}
{{- end }}
{{- end }}
