{{- $name := include "ensembles.fullname" . }}
{{- $scoped := eq .Values.scope "Namespace" }}
{{- $inventory := include "ensembles.staticInventory" . }}
{{- if and $scoped (not $inventory) }}
{{- fail "scope: Namespace cannot read nodes; list them in inventory.static, or name a ConfigMap in inventory.existingConfigMap" }}
{{- end }}
{{- if and $scoped .Values.inventory.pools }}
{{- fail "inventory.pools: scope Namespace cannot observe new nodes; remove the pools, or set scope: Cluster" }}
{{- end }}
{{- if and $scoped .Values.watchNamespaces }}
{{- fail "watchNamespaces: scope Namespace manages only the release's namespace; remove the list, or set scope: Cluster" }}
{{- end }}

{{- /* A role and its binding to the operator. Takes {root, name, namespace, rules}; without a namespace it is cluster-wide. */}}
{{- define "ensembles.role" }}
{{- $kind := empty .namespace | ternary "ClusterRole" "Role" }}
{{- $metadata := dict "name" .name "labels" (include "ensembles.labels" .root | fromYaml) }}
{{- with .namespace }}{{ $_ := set $metadata "namespace" . }}{{ end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ $kind }}
metadata: {{- toYaml $metadata | nindent 2 }}
rules: {{- .rules | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ $kind }}Binding
metadata: {{- toYaml $metadata | nindent 2 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: {{ $kind }}
  name: {{ .name }}
subjects:
  - kind: ServiceAccount
    name: {{ include "ensembles.serviceAccountName" .root }}
    namespace: {{ .root.Release.Namespace | quote }}
{{- end }}

{{- if .Values.rbac.create }}
{{- $objects := include "ensembles.rules.objects" . }}
{{- if .Values.runtime.autoUpgrade }}
{{- $objects = printf "%s\n%s" $objects (include "ensembles.rules.upgrades" .) }}
{{- end }}
{{- $cluster := include "ensembles.rules.cluster" . }}
{{- $webhook := include "ensembles.hasEvictionWebhook" . }}
{{- if $webhook }}
{{- $cluster = printf "%s\n%s" $cluster (include "ensembles.rules.webhook" (printf "%s-evictions" $name)) }}
{{- end }}
{{- if $scoped }}
{{- include "ensembles.role" (dict "root" . "name" $name "namespace" .Release.Namespace "rules" $objects) }}
{{- else if .Values.watchNamespaces }}
{{- include "ensembles.role" (dict "root" . "name" $name "rules" $cluster) }}
{{- range .Values.watchNamespaces }}
{{- include "ensembles.role" (dict "root" $ "name" $name "namespace" . "rules" $objects) }}
{{- end }}
{{- if $webhook }}
{{- $rules := include "ensembles.rules.leader" . }}
{{- include "ensembles.role" (dict "root" . "name" (printf "%s-leader" $name) "namespace" .Release.Namespace "rules" $rules) }}
{{- end }}
{{- if $inventory }}
{{- $rules := include "ensembles.rules.inventory" $inventory }}
{{- include "ensembles.role" (dict "root" . "name" (printf "%s-inventory" $name) "namespace" .Release.Namespace "rules" $rules) }}
{{- end }}
{{- else }}
{{- include "ensembles.role" (dict "root" . "name" $name "rules" (printf "%s\n%s" $objects $cluster)) }}
{{- end }}
{{- end }}
