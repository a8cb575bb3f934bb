{{- if ((.Values.tests).gpu).enabled }}
{{- /* All objects have the pod's name, because `helm test --logs` in Helm 3 reads a pod for every hook. */}}
{{- $name := printf "%s-test-gpu" (include "ensembles.fullname" .) }}
{{- $deployment := include (print .Template.BasePath "/deployment.yaml") . | fromYaml }}
{{- $operator := first $deployment.spec.template.spec.containers }}
{{- $inventory := include "ensembles.staticInventory" . }}
{{- $placement := .Values.tests.gpu.placement | default dict | deepCopy }}
{{- $secrets := $placement.imagePullSecrets | default list }}
{{- range (include "ensembles.pullSecrets" . | fromYaml).imagePullSecrets }}
{{- $secrets = append $secrets .name }}
{{- end }}
{{- $_ := set $placement "imagePullSecrets" (uniq $secrets) }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels: {{- include "ensembles.labels" . | nindent 4 }}
  {{- include "ensembles.hook" "5" }}
automountServiceAccountToken: false
{{- range eq .Values.scope "Cluster" | ternary (list "Role" "ClusterRole") (list "Role") }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ . }}
metadata:
  name: {{ $name }}
  {{- if eq . "Role" }}
  namespace: {{ $.Release.Namespace }}
  {{- end }}
  labels: {{- include "ensembles.labels" $ | nindent 4 }}
  {{- include "ensembles.hook" "5" }}
rules:
  {{- if eq . "Role" }}
  - apiGroups: [""]
    resources: [pods]
    verbs: [create, get, delete]
  - apiGroups: [""]
    resources: [pods/log]
    verbs: [get]
  - apiGroups: [resource.k8s.io]
    resources: [resourceclaimtemplates]
    verbs: [create, get]
  {{- else }}
  - apiGroups: [""]
    resources: [nodes]
    verbs: [list]
  - apiGroups: [resource.k8s.io]
    resources: [resourceslices]
    verbs: [list]
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ . }}Binding
metadata:
  name: {{ $name }}
  {{- if eq . "Role" }}
  namespace: {{ $.Release.Namespace }}
  {{- end }}
  labels: {{- include "ensembles.labels" $ | nindent 4 }}
  {{- include "ensembles.hook" "6" }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: {{ . }}
  name: {{ $name }}
subjects:
  - kind: ServiceAccount
    name: {{ $name }}
    namespace: {{ $.Release.Namespace }}
{{- end }}
---
apiVersion: v1
kind: Pod
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels:
    app.kubernetes.io/component: gpu-test
    app.kubernetes.io/part-of: ensembles
  {{- include "ensembles.hookWithLogs" "10" }}
spec:
  restartPolicy: Never
  terminationGracePeriodSeconds: 1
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
      image: {{ $operator.image }}
      imagePullPolicy: {{ $operator.imagePullPolicy }}
      command: [python, -u, -m, ensemblectl.cli.gpu_test]
      env:
        {{- toYaml $operator.env | nindent 8 }}
        - name: TEST_NAMESPACE
          value: {{ .Release.Namespace | quote }}
        - name: TEST_POD_NAME
          value: {{ $name }}
        - name: TEST_POD_UID
          valueFrom:
            fieldRef: {fieldPath: metadata.uid}
        - name: TEST_PLACEMENT
          value: {{ toJson $placement | quote }}
        - name: TEST_TIMEOUT_SECONDS
          value: {{ .Values.tests.gpu.timeoutSeconds | default 900 | int | quote }}
        {{- if $inventory }}
        - name: TEST_INVENTORY
          value: /inventory
        {{- end }}
      resources:
        requests: {cpu: 50m, memory: 128Mi}
        limits: {memory: 1Gi}
      securityContext: {{- include "ensembles.containerSecurityContext" . | nindent 8 }}
  {{- with $inventory }}
      volumeMounts:
        - name: inventory
          mountPath: /inventory
          readOnly: true
  volumes:
    - name: inventory
      configMap:
        name: {{ . }}
  {{- end }}
{{- end }}
