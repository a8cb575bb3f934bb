{{- if .Values.podDisruptionBudget.enabled }}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "ensembles.fullname" . }}
  namespace: {{ .Release.Namespace }}
  labels: {{- include "ensembles.labels" . | nindent 4 }}
spec:
  maxUnavailable: {{ max 0 (sub (include "ensembles.replicas" . | int) 1) }}
  selector:
    matchLabels: {{- include "ensembles.selectorLabels" . | nindent 6 }}
{{- end }}
