{{/* The operator's permissions in each managed namespace. A test compares them with the audit log. */}}
{{- define "ensembles.rules.objects" -}}
- apiGroups: [ensembles.dev]
  resources: [inferenceensembles]
  verbs: [list, watch]
- apiGroups: [ensembles.dev]
  resources: [inferenceensembles/status]
  verbs: [patch]
# Server-side apply needs patch, and create for new objects.
- apiGroups: [ensembles.dev]
  resources: [modelprofiles]
  verbs: [list, watch, create, patch]
- apiGroups: [""]
  resources: [pods, configmaps, services]
  verbs: [list, watch, create, patch, delete]
# Preemption across namespaces honours disruption budgets.
- apiGroups: [""]
  resources: [pods/eviction]
  verbs: [create]
- apiGroups: [""]
  resources: [limitranges, resourcequotas]
  verbs: [list, watch]
# The built-in autoscaler yields to a HorizontalPodAutoscaler.
- apiGroups: [autoscaling]
  resources: [horizontalpodautoscalers]
  verbs: [list, watch]
- apiGroups: [apps]
  resources: [controllerrevisions]
  verbs: [list, watch, create, patch, delete]
- apiGroups: [networking.k8s.io]
  resources: [networkpolicies]
  verbs: [list, watch, create, patch, delete]
# The token of a multi-node replica is created once, and never read.
- apiGroups: [""]
  resources: [secrets]
  verbs: [create]
- apiGroups: [resource.k8s.io]
  resources: [resourceclaimtemplates]
  verbs: [list, watch, create, patch, delete]
# The claim of a shared GPU is owned by its pods, so the garbage collector deletes it. Adding an owner needs delete
# where the admission plugin OwnerReferencesPermissionEnforcement runs, as on OpenShift.
- apiGroups: [resource.k8s.io]
  resources: [resourceclaims]
  verbs: [create, patch, delete]
- apiGroups: [policy]
  resources: [poddisruptionbudgets]
  verbs: [list, watch, create, patch, delete]
# Only an Event shows why a pod cannot mount a volume.
- apiGroups: [""]
  resources: [events]
  verbs: [list, create, patch]
# Leader election.
- apiGroups: [coordination.k8s.io]
  resources: [leases]
  resourceNames: [ensemble-operator, ensemble-operator-cluster]
  verbs: [list, create, patch]
{{- end -}}

{{/* With runtime.autoUpgrade, the operator sets spec.restartedAt. */}}
{{- define "ensembles.rules.upgrades" -}}
- apiGroups: [ensembles.dev]
  resources: [inferenceensembles]
  verbs: [patch]
{{- end -}}

{{/* Read access to the cluster's inventory. */}}
{{- define "ensembles.rules.cluster" -}}
- apiGroups: [""]
  resources: [nodes, persistentvolumes]
  verbs: [list, watch]
- apiGroups: [scheduling.k8s.io]
  resources: [priorityclasses]
  verbs: [list, watch]
- apiGroups: [resource.k8s.io]
  resources: [resourceslices, resourceclaims, devicetaintrules]
  verbs: [list, watch]
- apiGroups: [""]
  resources: [pods]
  verbs: [list, watch]
{{- end -}}

{{/* Access to the static inventory, and to the stored node shapes of its pools. Takes the inventory's name. */}}
{{- define "ensembles.rules.inventory" -}}
- apiGroups: [""]
  resources: [configmaps]
  verbs: [list, watch]
- apiGroups: [""]
  resources: [configmaps]
  resourceNames: [{{ . }}-learnt]
  verbs: [create, patch]
{{- end -}}

{{/* The leader writes its certificate into the eviction webhook's configuration. Takes the name of that. */}}
{{- define "ensembles.rules.webhook" -}}
- apiGroups: [admissionregistration.k8s.io]
  resources: [validatingwebhookconfigurations]
  resourceNames: [{{ . }}]
  verbs: [list, patch]
{{- end -}}

{{/* The leader labels its own pod for the webhook's Service. */}}
{{- define "ensembles.rules.leader" -}}
- apiGroups: [""]
  resources: [pods]
  verbs: [patch]
{{- end -}}
