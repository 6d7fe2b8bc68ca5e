{{- define "lunfs.driver" -}}
{{- if gt (len .Release.Name) 30 }}{{ fail "the release name is part of socket paths and may have 30 characters" }}{{ end -}}
{{ .Release.Name }}.csi.lunfs
{{- end }}

{{- define "lunfs.stateDir" -}}
{{ clean .Values.stateDir }}/{{ .Release.Name }}
{{- end }}

{{- define "lunfs.labels" -}}
app.kubernetes.io/name: lunfs
app.kubernetes.io/instance: {{ quote .Release.Name }}
{{- end }}

{{- define "lunfs.pod" -}}
nodeSelector:
  {{- range $label, $value := .Values.nodeSelector }}
  {{ quote $label }}: {{ quote $value }}
  {{- end }}
imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
{{- end }}

{{- define "lunfs.container" -}}
image: {{ required "set image to the image built from packaging/Containerfile" .Values.image | quote }}
imagePullPolicy: {{ .Values.imagePullPolicy }}
resources: {{ toJson .Values.resources }}
terminationMessagePolicy: FallbackToLogsOnError
{{- end }}

{{/* Takes the values and a socket. Each value that 0.2.0 lacks can be missing after --reuse-values. */}}
{{- define "lunfs.livenessProbe" -}}
{{- $exec := dict "command" (list "lunfs" "csi" "alive" (last .)) }}
{{- $defaults := dict "exec" $exec "periodSeconds" 20 "timeoutSeconds" 15 -}}
livenessProbe: {{ merge (dict) ((first .).livenessProbe | default dict) $defaults | toJson }}
{{- end }}

{{/* The parent of the mount point: a container can then start while the pool is blocked, and sees later mounts. */}}
{{- define "lunfs.poolVolumes" -}}
- name: state
  hostPath: {path: {{ include "lunfs.stateDir" . | quote }}, type: DirectoryOrCreate}
- name: control
  hostPath: {path: /run/lunfs, type: DirectoryOrCreate}
{{- end }}

{{- define "lunfs.poolMounts" -}}
- {name: state, mountPath: {{ include "lunfs.stateDir" . | quote }}, mountPropagation: HostToContainer}
- {name: control, mountPath: /run/lunfs}
{{- end }}
