{{- if .Values.networkPolicy.enabled }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "ensembles.fullname" . }}
  namespace: {{ .Release.Namespace }}
  labels: {{- include "ensembles.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- include "ensembles.selectorLabels" . | nindent 6 }}
  policyTypes: [Ingress, Egress]
  ingress:
    # An ambient mesh delivers all traffic to port 15008. Policies do not apply to the kubelet's probes.
    - ports:
        - port: metrics
        - port: 15008
      {{- with .Values.networkPolicy.metricsFrom }}
      from: {{- toYaml . | nindent 8 }}
      {{- end }}
    {{- if include "ensembles.hasEvictionWebhook" . }}
    # The API server, by port only, because its address differs between clusters.
    - ports:
        - port: webhook
    {{- end }}
  egress:
    # DNS.
    - ports:
        {{- range .Values.networkPolicy.dnsPorts }}
        - {port: {{ . }}, protocol: UDP}
        - {port: {{ . }}, protocol: TCP}
        {{- end }}
    # The API server, by port only, because its address differs between clusters.
    - ports:
        {{- range .Values.networkPolicy.apiServerPorts }}
        - {port: {{ . }}, protocol: TCP}
        {{- end }}
    # Statistics of the ensembles' pods.
    - to:
        - {{ if eq .Values.scope "Cluster" }}namespaceSelector: {}
          {{ end }}podSelector:
            matchLabels:
              app.kubernetes.io/managed-by: ensemble-operator
      ports:
        - {port: 8000, protocol: TCP}
        - {port: metrics, protocol: TCP}
        - {port: 15008, protocol: TCP}
{{- end }}
