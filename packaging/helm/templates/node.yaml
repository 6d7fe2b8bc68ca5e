{{- $kubelet := clean .Values.kubeletDir }}
{{- $plugin := printf "%s/plugins/%s" $kubelet (include "lunfs.driver" .) }}
{{- $options := join "," .Values.mountOptions }}
{{- $fencing := .Values.fencing | default dict }}
{{- if regexMatch "(^|,) *(single|lockproto=lock_nolock|foreground|remount|node=|port=)" $options }}
{{- fail "mountOptions must not contain single, lockproto=lock_nolock, foreground, remount, node= or port=" }}
{{- end }}
{{- if eq (int .Values.metricsPort) (int .Values.port) }}{{ fail "metricsPort must differ from port" }}{{ end }}
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ .Release.Name }}-node
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "lunfs.labels" . | nindent 4 }}
spec:
  selector:
    matchLabels: {{- include "lunfs.labels" . | nindent 6 }}
      app.kubernetes.io/component: node
  template:
    metadata:
      labels: {{- include "lunfs.labels" . | nindent 8 }}
        app.kubernetes.io/component: node
      annotations:
        kubectl.kubernetes.io/default-container: agent
    spec:
      {{- include "lunfs.pod" . | nindent 6 }}
      # The kubelet needs the plugin to remove the pods that a taint evicts.
      tolerations: [{operator: Exists}]
      serviceAccountName: {{ .Release.Name }}-node
      priorityClassName: system-node-critical
      hostPID: true
      hostNetwork: true
      containers:
        - name: agent
          {{- include "lunfs.container" . | nindent 10 }}
          command: [lunfs, csi, agent]
          args:
            - {{ required "set device to the path of the shared disk" .Values.device | printf "--device=%s" | quote }}
            - --state-dir={{ include "lunfs.stateDir" . }}
            - --node=$(NODE_NAME)
            - --config-map={{ .Release.Name }}-state
            - --options=addr=$(NODE_IP),port={{ .Values.port }}
            {{- with .Values.metricsPort }}
            - --metrics-address=$(NODE_IP)
            - --metrics-port={{ . }}
            {{- end }}
            {{- with $options }}
            - {{ printf "--options=%s" . | quote }}
            {{- end }}
            {{- if .Values.format }}
            - --format
            - --format-lease-namespace=kube-system
            {{- end }}
            - --leave-when-drained
            {{- range .Values.tolerations }}
            - {{ .key | default "*" | quote }}
            {{- end }}
            {{- range $fencing.methods }}
            - {{ printf "--fence=%s" . | quote }}
            {{- end }}
            {{- if $fencing.agentSecret }}
            - --fence-agent=/run/fence/agent.toml
            {{- end }}
            {{- if .Values.fenceOnTaint }}
            - --fence-on-taint
            {{- end }}
            {{- if .Values.restartOnLoss }}
            - --restart-on-loss
            {{- end }}
          env:
            - {name: NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
            - {name: NODE_IP, valueFrom: {fieldRef: {fieldPath: status.hostIP}}}
            - {name: LUNFS_HOST_PROGRAM, value: "{{ include "lunfs.stateDir" . }}/lunfs"}
            - {name: LUNFS_LOG, value: "info,block=warn"}
          # Keeps a second release with the same port off the node.
          ports:
            - {name: locks, containerPort: {{ .Values.port }}, hostPort: {{ .Values.port }}}
          readinessProbe:
            exec: {command: [lunfs, csi, ready]}
            periodSeconds: 5
            timeoutSeconds: 5
          securityContext: {privileged: true, readOnlyRootFilesystem: true}
          # The default would be created in the host's /dev.
          terminationMessagePath: /termination-log
          volumeMounts:
            {{- include "lunfs.poolMounts" . | nindent 12 }}
            - {name: devices, mountPath: /dev}
            - {name: status, mountPath: /run/agent}
            {{- if $fencing.agentSecret }}
            - {name: fence, mountPath: /run/fence}
            {{- end }}
        - name: plugin
          {{- include "lunfs.container" . | nindent 10 }}
          command: [lunfs, csi, node]
          args:
            - --driver-name={{ include "lunfs.driver" . }}
            - --pool={{ include "lunfs.stateDir" . }}/mount
            - --socket={{ $plugin }}/csi.sock
            - --node=$(NODE_NAME)
            - --kubelet-dir={{ $kubelet }}
          env:
            - {name: NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
          {{- include "lunfs.livenessProbe" (list .Values (printf "%s/csi.sock" $plugin)) | nindent 10 }}
          securityContext: {privileged: true, readOnlyRootFilesystem: true}
          volumeMounts:
            {{- include "lunfs.poolMounts" . | nindent 12 }}
            - {name: pods, mountPath: "{{ $kubelet }}/pods", mountPropagation: Bidirectional}
            - {name: registry, mountPath: "{{ $kubelet }}/plugins_registry"}
            - {name: socket, mountPath: "{{ $plugin }}"}
      volumes:
        {{- include "lunfs.poolVolumes" . | nindent 8 }}
        - name: devices
          hostPath: {path: /dev, type: Directory}
        - name: status
          emptyDir: {medium: Memory}
        {{- with $fencing.agentSecret }}
        # Optional, because a missing Secret must not stop the plugin. The agent reports it.
        - name: fence
          secret: {secretName: {{ quote . }}, defaultMode: 0400, optional: true}
        {{- end }}
        - name: pods
          hostPath: {path: "{{ $kubelet }}/pods", type: Directory}
        - name: registry
          hostPath: {path: "{{ $kubelet }}/plugins_registry", type: Directory}
        - name: socket
          hostPath: {path: "{{ $plugin }}", type: DirectoryOrCreate}
