{{- define "ensembles.fullname" -}}
{{- $name := .Release.Name -}}
{{- if not (contains .Chart.Name $name) -}}{{- $name = printf "%s-%s" $name .Chart.Name -}}{{- end -}}
{{- $name | trunc 50 | trimSuffix "-" -}}
{{- end -}}

{{- define "ensembles.serviceAccountName" -}}
{{- if .Values.serviceAccount.create -}}
{{- .Values.serviceAccount.name | default (include "ensembles.fullname" .) -}}
{{- else -}}
{{- .Values.serviceAccount.name | required "serviceAccount.name: required if serviceAccount.create is false" -}}
{{- end -}}
{{- end -}}

{{- define "ensembles.selectorLabels" -}}
app.kubernetes.io/name: ensemble-operator
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end -}}

{{- define "ensembles.labels" -}}
{{ include "ensembles.selectorLabels" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/part-of: ensembles
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ printf "%s-%s" .Chart.Name .Chart.Version | replace "+" "_" | trunc 63 | trimSuffix "-" }}
{{- end -}}

{{/* An image's full name. Takes {root, image, suffix}: the suffix belongs to the default tag. */}}
{{- define "ensembles.image" -}}
{{- $registry := .image.registry | default .root.Values.global.imageRegistry -}}
{{- $name := .image.repository -}}
{{- if $registry -}}{{- $name = printf "%s/%s" $registry $name -}}{{- end -}}
{{- if .image.digest -}}
{{- printf "%s@%s" $name .image.digest -}}
{{- else -}}
{{- printf "%s:%s" $name (.image.tag | default (printf "%s%s" .root.Chart.AppVersion (.suffix | default ""))) -}}
{{- end -}}
{{- end -}}

{{- define "ensembles.pullSecrets" -}}
{{- with .Values.global.imagePullSecrets }}
imagePullSecrets:
{{- range . }}
  - name: {{ if kindIs "string" . }}{{ . }}{{ else }}{{ .name }}{{ end }}
{{- end }}
{{- end }}
{{- end -}}

{{/* The name of the static inventory's ConfigMap, or an empty string. */}}
{{- define "ensembles.staticInventory" -}}
{{- $stated := or .Values.inventory.static .Values.inventory.pools -}}
{{- if and $stated .Values.inventory.existingConfigMap -}}
{{- fail "inventory: static or pools and existingConfigMap exclude each other; remove one" -}}
{{- end -}}
{{- if $stated -}}
{{- printf "%s-inventory" (include "ensembles.fullname" .) -}}
{{- else -}}
{{- .Values.inventory.existingConfigMap -}}
{{- end -}}
{{- end -}}

{{/* The number of operator pods. `helm upgrade --reuse-values` omits values that an older chart lacked. */}}
{{- define "ensembles.replicas" -}}
{{- hasKey .Values "replicaCount" | ternary .Values.replicaCount 1 -}}
{{- end -}}

{{/* "true" or an empty string. A webhook's configuration is cluster-scoped. */}}
{{- define "ensembles.hasEvictionWebhook" -}}
{{- if and (eq .Values.scope "Cluster") (dig "evictionWebhook" "enabled" true .Values.AsMap) }}true{{ end -}}
{{- end -}}

{{- define "ensembles.webhookPort" -}}
{{- .Values.ports.webhook | default 10250 -}}
{{- end -}}

{{/* Fixed or Assigned. OpenShift rejects users and groups outside the range that it has given a namespace. */}}
{{- define "ensembles.userIds" -}}
{{- $assigned := .Capabilities.APIVersions.Has "security.openshift.io/v1" | ternary "Assigned" "Fixed" -}}
{{- eq .Values.userIds "Auto" | ternary $assigned .Values.userIds -}}
{{- end -}}

{{/* The security context that the restricted Pod Security Standard requires. */}}
{{- define "ensembles.podSecurityContext" -}}
runAsNonRoot: true
{{- if eq (include "ensembles.userIds" .) "Fixed" }}
runAsUser: 65532
runAsGroup: 65532
fsGroup: 65532
{{- end }}
seccompProfile:
  type: RuntimeDefault
{{- end -}}

{{- define "ensembles.containerSecurityContext" -}}
allowPrivilegeEscalation: false
readOnlyRootFilesystem: true
capabilities:
  drop: [ALL]
{{- end -}}

{{/* The peers of the ensembles' NetworkPolicies, in JSON. They always include the operator and the pod of `helm test`. */}}
{{- define "ensembles.networkPeers" -}}
{{- $values := .Values.networkPolicy.ensembles -}}
{{- $namespace := dict "matchLabels" (dict "kubernetes.io/metadata.name" .Release.Namespace) -}}
{{- $monitors := $values.metricsFrom | default .Values.networkPolicy.metricsFrom | default list -}}
{{- range list (include "ensembles.selectorLabels" . | fromYaml) (dict "ensembles.dev/test" .Release.Name) -}}
{{- $monitors = append $monitors (dict "namespaceSelector" $namespace "podSelector" (dict "matchLabels" .)) -}}
{{- end -}}
{{- $clients := hasKey $values "clientsFrom" | ternary $values.clientsFrom (list (dict "podSelector" dict)) -}}
{{- dict "clients" $clients "monitors" $monitors | toJson -}}
{{- end -}}

{{/* Target labels for the metrics of an ensemble's pod. */}}
{{- define "ensembles.podTargetLabels" -}}
- sourceLabels: [__meta_kubernetes_pod_label_ensembles_dev_ensemble]
  targetLabel: ensemble
- sourceLabels: [__meta_kubernetes_pod_label_ensembles_dev_copy]
  targetLabel: copy
- sourceLabels: [__meta_kubernetes_pod_node_name]
  targetLabel: node
{{- end -}}

{{/* The annotations of an object of `helm test`. Takes its weight. */}}
{{- define "ensembles.hook" }}
  annotations:
    helm.sh/hook: test
    helm.sh/hook-weight: {{ . | quote }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
{{- end }}

{{/* The same for a pod that stays until the next test, so that `helm test --logs` can read it. */}}
{{- define "ensembles.hookWithLogs" }}
  annotations:
    helm.sh/hook: test
    helm.sh/hook-weight: {{ . | quote }}
    helm.sh/hook-delete-policy: before-hook-creation
{{- end }}
