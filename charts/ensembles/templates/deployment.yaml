apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ include "ensembles.fullname" . }}
  namespace: {{ .Release.Namespace }}
  labels: {{- include "ensembles.labels" . | nindent 4 }}
spec:
  {{- $replicas := include "ensembles.replicas" . | int }}
  replicas: {{ $replicas }}
  strategy:
    {{- if gt $replicas 1 }}
    type: RollingUpdate
    rollingUpdate: {maxSurge: 0, maxUnavailable: 1}
    {{- else }}
    type: Recreate
    {{- end }}
  selector:
    matchLabels: {{- include "ensembles.selectorLabels" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "ensembles.selectorLabels" . | nindent 8 }}
        app.kubernetes.io/part-of: ensembles
        {{- with .Values.podLabels }}{{ toYaml . | nindent 8 }}{{- end }}
      {{- with .Values.podAnnotations }}
      annotations: {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      serviceAccountName: {{ include "ensembles.serviceAccountName" . }}
      automountServiceAccountToken: true
      {{- include "ensembles.pullSecrets" . | nindent 6 }}
      securityContext: {{- include "ensembles.podSecurityContext" . | nindent 8 }}
      {{- with .Values.priorityClassName }}
      priorityClassName: {{ . }}
      {{- end }}
      {{- with .Values.nodeSelector }}
      nodeSelector: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.tolerations }}
      tolerations: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.affinity }}
      affinity: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- if gt $replicas 1 }}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {{- include "ensembles.selectorLabels" . | nindent 14 }}
      {{- end }}
      containers:
        - name: operator
          image: {{ include "ensembles.image" (dict "root" . "image" .Values.image) }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          env:
            - name: ENSEMBLES_NAMESPACE
              value: {{ ternary .Release.Namespace "" (eq .Values.scope "Namespace") | quote }}
            - name: ENSEMBLES_WATCH_NAMESPACES
              value: {{ join "," .Values.watchNamespaces | quote }}
            - name: ENSEMBLES_INSTALLATION
              value: {{ printf "%s/%s" .Release.Namespace .Release.Name | quote }}
            - name: ENSEMBLES_CROSS_NAMESPACE_PREEMPTION
              value: {{ .Values.crossNamespacePreemption | default "PriorityClass" }}
            {{- if hasKey .Values "defaultCpuDevices" }}
            - name: ENSEMBLES_DEFAULT_CPU_DEVICES
              value: {{ .Values.defaultCpuDevices | quote }}
            {{- end }}
            - name: ENSEMBLES_ALLOW_CUSTOM_CODE
              value: {{ .Values.allowCustomCode | default false | quote }}
            - name: ENSEMBLES_CUSTOM_CODE_NAMESPACES
              value: {{ join "," .Values.customCodeNamespaces | quote }}
            - name: ENSEMBLES_ALLOW_PICKLE
              value: {{ hasKey .Values "allowPickle" | ternary .Values.allowPickle true | quote }}
            - name: ENSEMBLES_PLACEMENT_ENV
              value: {{ join "," (.Values.placementPolicy).env | quote }}
            - name: ENSEMBLES_PLACEMENT_MOUNT_PATHS
              value: {{ join "," (.Values.placementPolicy).mountPaths | quote }}
            - name: ENSEMBLES_PLACEMENT_SECRETS
              value: {{ join "," (.Values.placementPolicy).secrets | quote }}
            - name: ENSEMBLES_PLACEMENT_SECRET_NAMESPACES
              value: {{ join "," (.Values.placementPolicy).secretNamespaces | quote }}
            - name: ENSEMBLES_PLACEMENT_WRITABLE_CLAIMS
              value: {{ join "," (.Values.placementPolicy).writableClaims | quote }}
            - name: ENSEMBLES_PLACEMENT_CSI_DRIVERS
              value: {{ join "," (.Values.placementPolicy).csiDrivers | quote }}
            - name: ENSEMBLES_ENSEMBLE_DEFAULTS
              value: {{ if .Values.ensembleDefaults | default dict | values | compact }}{{ toJson .Values.ensembleDefaults | quote }}{{ else }}""{{ end }}
            - name: ENSEMBLES_RUNTIME_CA_CERTIFICATES
              value: {{ .Values.runtime.caCertificates | default "" | quote }}
            - name: ENSEMBLES_RUNTIME_HTTP_PROXY
              value: {{ (.Values.runtime.proxy).http | default "" | quote }}
            - name: ENSEMBLES_RUNTIME_HTTPS_PROXY
              value: {{ (.Values.runtime.proxy).https | default "" | quote }}
            - name: ENSEMBLES_RUNTIME_NO_PROXY
              value: {{ join "," (.Values.runtime.proxy).noProxy | quote }}
            - name: ENSEMBLES_RUNTIME_IMAGE_ONNX
              value: {{ include "ensembles.image" (dict "root" . "image" .Values.runtime.onnx "suffix" "-onnx") }}
            - name: ENSEMBLES_RUNTIME_IMAGE_FULL
              value: {{ include "ensembles.image" (dict "root" . "image" .Values.runtime.full "suffix" "-full") }}
            {{- if (.Values.runtime.cuda12).enabled }}
            - name: ENSEMBLES_RUNTIME_IMAGE_CUDA12
              value: {{ include "ensembles.image" (dict "root" . "image" .Values.runtime.cuda12 "suffix" "-cuda12") }}
            {{- end }}
            - name: ENSEMBLES_RUNTIME_VERSIONS
              value: {{ .Values.runtime.versions | default list | toJson | quote }}
            - name: ENSEMBLES_MATCH_GPUS
              value: {{ hasKey .Values.runtime "matchGpus" | ternary .Values.runtime.matchGpus true | quote }}
            - name: ENSEMBLES_UPGRADE_RUNTIMES
              value: {{ .Values.runtime.autoUpgrade | default false | quote }}
            - name: ENSEMBLES_MAX_RUNTIME_UPGRADES
              value: {{ .Values.runtime.maxConcurrentUpgrades | default 2 | quote }}
            - name: ENSEMBLES_IMAGE_PULL_POLICY
              value: {{ .Values.runtime.pullPolicy }}
            - name: ENSEMBLES_RUNTIME_PLATFORMS
              value: {{ join "," .Values.runtime.platforms | quote }}
            - name: ENSEMBLES_USER_IDS
              value: {{ include "ensembles.userIds" . }}
            - name: ENSEMBLES_STATIC_INVENTORY
              value: {{ include "ensembles.staticInventory" . | quote }}
            - name: ENSEMBLES_STATIC_NAMESPACE
              value: {{ .Release.Namespace }}
            - name: ENSEMBLES_MODEL_CACHE_CLAIM
              value: {{ .Values.modelCache.claimName | quote }}
            - name: ENSEMBLES_MODEL_CACHE_MIB
              value: {{ .Values.modelCache.maxMib | quote }}
            - name: ENSEMBLES_NETWORK_PEERS
              value: {{ if (.Values.networkPolicy.ensembles).enabled }}{{ include "ensembles.networkPeers" . | quote }}{{ else }}""{{ end }}
            - name: ENSEMBLES_EVICTION_WEBHOOK
              value: {{ if include "ensembles.hasEvictionWebhook" . }}{{ .Release.Namespace }}/{{ include "ensembles.fullname" . }}-evictions{{ else }}""{{ end }}
            {{- if hasKey (.Values.evictionWebhook | default dict) "maxHoldSeconds" }}
            - name: ENSEMBLES_MAX_EVICTION_HOLD_SECONDS
              value: {{ .Values.evictionWebhook.maxHoldSeconds | quote }}
            {{- end }}
            - name: ENSEMBLES_HAS_STANDBY
              value: {{ gt $replicas 1 | quote }}
            - name: ENSEMBLES_WEBHOOK_PORT
              value: {{ include "ensembles.webhookPort" . | quote }}
            - name: ENSEMBLES_LIVENESS_PORT
              value: {{ .Values.ports.liveness | quote }}
            - name: ENSEMBLES_METRICS_PORT
              value: {{ .Values.ports.metrics | quote }}
            {{- range $name, $value := .Values.settings }}
            - name: ENSEMBLES_{{ $name | snakecase | upper }}
              value: {{ $value | quote }}
            {{- end }}
            {{- with .Values.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - name: health
              containerPort: {{ .Values.ports.liveness }}
            - name: metrics
              containerPort: {{ .Values.ports.metrics }}
            - name: webhook
              containerPort: {{ include "ensembles.webhookPort" . }}
          # /healthz responds before leader election, and fails only if the reconcile loop stalls for three minutes.
          startupProbe:
            httpGet: {path: /healthz, port: health}
            periodSeconds: 1
            failureThreshold: 60
          livenessProbe:
            httpGet: {path: /healthz, port: health}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 3
          readinessProbe:
            httpGet: {path: /healthz, port: health}
            periodSeconds: 5
          resources: {{- toYaml .Values.resources | nindent 12 }}
          securityContext: {{- include "ensembles.containerSecurityContext" . | nindent 12 }}
          terminationMessagePolicy: FallbackToLogsOnError
          volumeMounts:
            - name: tmp
              mountPath: /tmp
            {{- with .Values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        - name: tmp
          emptyDir: {}
        {{- with .Values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
