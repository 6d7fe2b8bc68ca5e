{{- $sidecars := omit .Values.sidecars "snapshotter" }}
{{- if .Values.snapshots }}
{{- $_ := required "upgrade with --reset-then-reuse-values" .Values.sidecars.snapshotter | set $sidecars "snapshotter" }}
{{- end }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ .Release.Name }}-controller
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "lunfs.labels" . | nindent 4 }}
spec:
  replicas: {{ hasKey .Values "controllerReplicas" | ternary .Values.controllerReplicas 2 }}
  strategy:
    rollingUpdate: {maxUnavailable: 100%, maxSurge: 0}
  selector:
    matchLabels: {{- include "lunfs.labels" . | nindent 6 }}
      app.kubernetes.io/component: controller
  template:
    metadata:
      labels: {{- include "lunfs.labels" . | nindent 8 }}
        app.kubernetes.io/component: controller
      annotations:
        kubectl.kubernetes.io/default-container: plugin
    spec:
      {{- include "lunfs.pod" . | nindent 6 }}
      tolerations:
        {{- range .Values.tolerations }}
        - {{ toJson . }}
        {{- end }}
        # Instead of 300 s, which a single replica would wait.
        - {key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute, tolerationSeconds: 0}
        - {key: node.kubernetes.io/not-ready, operator: Exists, effect: NoExecute, tolerationSeconds: 0}
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms:
              - matchExpressions: [{key: {{ include "lunfs.driver" . }}/attached, operator: Exists}]
        # Strictly, or all replicas would start on the first node that gets the label.
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {{- include "lunfs.labels" . | nindent 18 }}
                  app.kubernetes.io/component: controller
      serviceAccountName: {{ .Release.Name }}-controller
      priorityClassName: system-cluster-critical
      securityContext:
        # The plugin uses directories of the host, and its socket admits only root.
        runAsUser: 0
        seLinuxOptions: {type: spc_t}
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: plugin
          {{- include "lunfs.container" . | nindent 10 }}
          command: [lunfs, csi, controller]
          args:
            - --driver-name={{ include "lunfs.driver" . }}
            - --pool={{ include "lunfs.stateDir" . }}/mount
            - --socket=/csi/csi.sock
          {{- include "lunfs.livenessProbe" (list .Values "/csi/csi.sock") | nindent 10 }}
          securityContext:
            readOnlyRootFilesystem: true
            # To set quotas and owners, and to remove the files of any user.
            capabilities: {drop: [ALL], add: [SYS_ADMIN, DAC_OVERRIDE, FOWNER, CHOWN, FSETID]}
          volumeMounts:
            {{- include "lunfs.poolMounts" . | nindent 12 }}
            - {name: socket, mountPath: /csi}
        {{- range $name, $image := $sidecars }}
        - name: {{ $name }}
          image: {{ quote $image }}
          imagePullPolicy: {{ $.Values.imagePullPolicy }}
          resources: {{ toJson $.Values.resources }}
          args:
            - --csi-address=/csi/csi.sock
            - --leader-election
            # For copies. The plugin replies before that time, and after 20 s if the pool is blocked.
            - --timeout=20m
            {{- if eq $name "provisioner" }}
            - --extra-create-metadata
            {{- else if eq $name "resizer" }}
            # Expansion is online, so the resizer need not watch all pods.
            - --handle-volume-inuse-error=false
            {{- else }}
            # The driver has no group snapshots, and its account may not list them.
            - --feature-gates=CSIVolumeGroupSnapshot=false
            {{- end }}
          securityContext:
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: socket, mountPath: /csi}
        {{- end }}
      volumes:
        {{- include "lunfs.poolVolumes" . | nindent 8 }}
        - name: socket
          emptyDir: {}
