{{- with .Values.metrics.serviceMonitor }}
{{- if .enabled }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ include "ensembles.fullname" $ }}
  namespace: {{ $.Release.Namespace }}
  labels:
    {{- include "ensembles.labels" $ | nindent 4 }}
    {{- with .labels }}{{ toYaml . | nindent 4 }}{{- end }}
spec:
  selector:
    matchLabels: {{- include "ensembles.selectorLabels" $ | nindent 6 }}
  endpoints:
    - port: metrics
      interval: {{ .interval }}
      # The series of an ensemble keep its namespace instead of the operator's.
      honorLabels: true
{{- end }}
{{- end }}
{{- with .Values.metrics.podMonitor }}
{{- if .enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ include "ensembles.fullname" $ }}-shards
  namespace: {{ $.Release.Namespace }}
  labels:
    {{- include "ensembles.labels" $ | nindent 4 }}
    {{- with .labels }}{{ toYaml . | nindent 4 }}{{- end }}
spec:
  {{- if $.Values.watchNamespaces }}
  namespaceSelector:
    matchNames: {{ toJson $.Values.watchNamespaces }}
  {{- else if eq $.Values.scope "Cluster" }}
  namespaceSelector:
    any: true
  {{- end }}
  selector:
    matchLabels:
      app.kubernetes.io/managed-by: ensemble-operator
      app.kubernetes.io/component: shard
  podMetricsEndpoints:
    - port: http
      path: /metrics
      interval: {{ .interval }}
      relabelings:
        # The next endpoint scrapes these pods.
        - sourceLabels: [__meta_kubernetes_pod_label_ensembles_dev_metrics_port]
          regex: .+
          action: drop
        {{- include "ensembles.podTargetLabels" . | nindent 8 }}
    # For pods with a separate metrics port.
    - port: metrics
      path: /metrics
      interval: {{ .interval }}
      relabelings:
        {{- include "ensembles.podTargetLabels" . | nindent 8 }}
{{- end }}
{{- end }}
{{- with .Values.metrics.prometheusRule }}
{{- if .enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ include "ensembles.fullname" $ }}
  namespace: {{ $.Release.Namespace }}
  labels:
    {{- include "ensembles.labels" $ | nindent 4 }}
    {{- with .labels }}{{ toYaml . | nindent 4 }}{{- end }}
spec:
  {{- $alerts := $.Files.Get "files/alerts.yaml" | fromYaml }}
  {{- $recordings := $.Files.Get "files/recording-rules.yaml" | fromYaml }}
  groups: {{- concat $alerts.groups $recordings.groups | toYaml | nindent 4 }}
{{- end }}
{{- end }}
