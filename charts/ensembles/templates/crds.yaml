{{- if .Values.crds.install }}
{{- range $path, $_ := .Files.Glob "files/crds/*.yaml" }}
{{- $crd := $.Files.Get $path | fromYaml }}
{{- /* A namespaced release does not take over the CRDs of another release. */}}
{{- $there := eq $.Values.scope "Namespace" | ternary (lookup "apiextensions.k8s.io/v1" "CustomResourceDefinition" "" $crd.metadata.name) dict }}
{{- $owner := printf "%s/%s" (dig "metadata" "annotations" "meta.helm.sh/release-namespace" "" $there) (dig "metadata" "annotations" "meta.helm.sh/release-name" "" $there) }}
{{- if has $owner (list "/" (printf "%s/%s" $.Release.Namespace $.Release.Name)) }}
{{- $_ := set $crd.metadata "labels" (include "ensembles.labels" $ | fromYaml) }}
{{- if $.Values.crds.keep }}
{{- $_ := set $crd.metadata "annotations" (dict "helm.sh/resource-policy" "keep" "argocd.argoproj.io/sync-options" "Prune=false,Delete=false") }}
{{- end }}
---
{{ toYaml $crd }}
{{- end }}
{{- end }}
{{- end }}
