{{- if include "ensembles.hasEvictionWebhook" . }}
{{- $name := printf "%s-evictions" (include "ensembles.fullname" .) }}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels: {{- include "ensembles.labels" . | nindent 4 }}
spec:
  selector:
    {{- include "ensembles.selectorLabels" . | nindent 4 }}
    ensembles.dev/leader: "true"
  ports:
    - name: https
      port: 443
      targetPort: webhook
---
# The operator adds its certificate and the path.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingWebhookConfiguration
metadata:
  name: {{ $name }}
  labels: {{- include "ensembles.labels" . | nindent 4 }}
  annotations:
    # Otherwise AKS edits the namespaceSelector, and the next `helm upgrade` conflicts with that.
    admissions.enforcer/disabled: "true"
webhooks:
  - name: evictions.ensembles.dev
    admissionReviewVersions: [v1]
    clientConfig:
      service:
        name: {{ $name }}
        namespace: {{ .Release.Namespace }}
    rules:
      - apiGroups: [""]
        apiVersions: [v1]
        operations: [CREATE]
        resources: [pods/eviction]
        scope: Namespaced
    # An objectSelector would see the Eviction, which lacks the labels of its pod.
    namespaceSelector:
      matchExpressions:
        - key: kubernetes.io/metadata.name
          {{- if .Values.watchNamespaces }}
          operator: In
          values: {{ append .Values.watchNamespaces .Release.Namespace | uniq | toJson }}
          {{- else }}
          operator: NotIn
          values: [kube-system, kube-node-lease]
          {{- end }}
        {{- /* Helm may not remove what the platform has added, as AKS has to a webhook without the annotation. */}}
        {{- $present := lookup "admissionregistration.k8s.io/v1" "ValidatingWebhookConfiguration" "" $name }}
        {{- $webhook := $present.webhooks | default list | first | default dict }}
        {{- range dig "namespaceSelector" "matchExpressions" list $webhook }}
        {{- if ne .key "kubernetes.io/metadata.name" }}
        - {{ toJson . }}
        {{- end }}
        {{- end }}
    failurePolicy: Ignore
    sideEffects: NoneOnDryRun
    timeoutSeconds: 5
---
# RBAC cannot limit a patch to certain fields. With other rules, the operator could read every write in the cluster.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: {{ $name }}
  labels: {{- include "ensembles.labels" . | nindent 4 }}
spec:
  matchConstraints:
    # The API server treats this field as one value, so a GitOps tool would report omitted defaults as drift.
    matchPolicy: Equivalent
    namespaceSelector: {}
    objectSelector: {}
    resourceRules:
      - apiGroups: [admissionregistration.k8s.io]
        apiVersions: ["*"]
        operations: [UPDATE]
        resources: [validatingwebhookconfigurations]
        resourceNames: [{{ $name }}]
        scope: "*"
  matchConditions:
    - name: operator
      expression: request.userInfo.username == 'system:serviceaccount:{{ .Release.Namespace }}:{{ include "ensembles.serviceAccountName" . }}'
  validations:
    - expression: >-
        object.webhooks.all(webhook,
          webhook.rules == oldObject.webhooks[0].rules &&
          webhook.namespaceSelector == oldObject.webhooks[0].namespaceSelector &&
          webhook.failurePolicy == oldObject.webhooks[0].failurePolicy)
      message: the operator may not change the rules, the namespaces or the failure policy of its webhook
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: {{ $name }}
  labels: {{- include "ensembles.labels" . | nindent 4 }}
spec:
  policyName: {{ $name }}
  validationActions: [Deny]
{{- end }}
