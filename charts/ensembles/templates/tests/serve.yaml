{{- $name := printf "%s-test" (include "ensembles.fullname" .) }}
{{- $model := .Files.Get "files/test/double.onnx" }}
{{- $target := .Values.watchNamespaces | default list | first | default .Release.Namespace }}
{{- $hasWebhook := include "ensembles.hasEvictionWebhook" . | eq "true" }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels: {{- include "ensembles.labels" . | nindent 4 }}
  {{- include "ensembles.hook" "-5" }}
automountServiceAccountToken: false
{{- range $hasWebhook | ternary .Release.Namespace $target | list $target | uniq }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}
  namespace: {{ . | quote }}
  labels: {{- include "ensembles.labels" $ | nindent 4 }}
  {{- include "ensembles.hook" "-5" }}
rules:
  {{- if eq . $target }}
  - apiGroups: [ensembles.dev]
    resources: [inferenceensembles]
    verbs: [create, get, delete]
  {{- end }}
  {{- if and $hasWebhook (eq . $.Release.Namespace) }}
  # The leader reports the state of the webhook on its pod.
  - apiGroups: [""]
    resources: [pods]
    verbs: [list]
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}
  namespace: {{ . | quote }}
  labels: {{- include "ensembles.labels" $ | nindent 4 }}
  {{- include "ensembles.hook" "-5" }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ $name }}
subjects:
  - kind: ServiceAccount
    name: {{ $name }}
    namespace: {{ $.Release.Namespace }}
{{- end }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels: {{- include "ensembles.labels" . | nindent 4 }}
  {{- include "ensembles.hook" "-5" }}
data:
  serve.py: |
    {{- .Files.Get "files/test/serve.py" | nindent 4 }}
  webhook.py: |
    {{- .Files.Get "files/test/webhook.py" | nindent 4 }}
binaryData:
  double.onnx: {{ $model | b64enc }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels: {{- include "ensembles.labels" . | nindent 4 }}
  {{- include "ensembles.hook" "-5" }}
spec:
  selector:
    ensembles.dev/test: {{ .Release.Name }}
  ports:
    - name: model
      port: 8080
---
apiVersion: v1
kind: Pod
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels:
    ensembles.dev/test: {{ .Release.Name }}
    app.kubernetes.io/part-of: ensembles
  {{- /* The GPU test is read with `helm test --logs`, which fails if any test's pod is gone. */}}
  {{- include (((.Values.tests).gpu).enabled | default false | ternary "ensembles.hookWithLogs" "ensembles.hook") "0" }}
spec:
  restartPolicy: Never
  serviceAccountName: {{ $name }}
  automountServiceAccountToken: true
  {{- include "ensembles.pullSecrets" . | nindent 2 }}
  securityContext: {{- include "ensembles.podSecurityContext" . | nindent 4 }}
  {{- with .Values.nodeSelector }}
  nodeSelector: {{- toYaml . | nindent 4 }}
  {{- end }}
  {{- with .Values.tolerations }}
  tolerations: {{- toYaml . | nindent 4 }}
  {{- end }}
  containers:
    - name: test
      image: {{ include "ensembles.image" (dict "root" . "image" .Values.image) }}
      imagePullPolicy: {{ .Values.image.pullPolicy }}
      command: [python, /model/serve.py]
      env:
        - name: NAMESPACE
          value: {{ $target | quote }}
        - name: ENSEMBLE
          value: {{ $name }}-double # must differ from the name of the Service that serves the model file
        - name: SECONDS
          value: "240"
        - name: MODEL_URI
          value: http://{{ $name }}.{{ .Release.Namespace }}.svc:8080/double.onnx
        - name: MODEL_SHA256
          value: {{ sha256sum $model }}
        {{- if $hasWebhook }}
        - name: OPERATOR_NAMESPACE
          value: {{ .Release.Namespace | quote }}
        - name: OPERATOR_SELECTOR
          value: app.kubernetes.io/name=ensemble-operator,app.kubernetes.io/instance={{ .Release.Name }}
        {{- end }}
      resources:
        requests: {cpu: 50m, memory: 128Mi}
        limits: {memory: 256Mi}
      securityContext: {{- include "ensembles.containerSecurityContext" . | nindent 8 }}
      volumeMounts:
        - name: model
          mountPath: /model
          readOnly: true
  volumes:
    - name: model
      configMap:
        name: {{ $name }}
