"""The API resources that the operator reads or writes."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any


@dataclass(frozen=True, slots=True)
class Resource:
    """An API resource: group, version, plural and kind."""

    group: str
    version: str
    plural: str
    kind: str
    namespaced: bool = True

    @property
    def api_version(self) -> str:
        """The value of `apiVersion`."""
        return f"{self.group}/{self.version}" if self.group else self.version

    @property
    def root(self) -> str:
        """The URL path of the group and version."""
        return f"/apis/{self.api_version}" if self.group else f"/api/{self.version}"

    def build_object(self, metadata: Mapping[str, Any], **fields: Any) -> dict[str, Any]:
        """Return an object of this kind with further top-level `fields`."""
        return {"apiVersion": self.api_version, "kind": self.kind, "metadata": metadata, **fields}

    def path(self, namespace: str = "", name: str = "", sub: str = "") -> str:
        """Return the URL path of a collection, object or subresource. An empty namespace selects all."""
        parts = [f"namespaces/{namespace}"] if namespace and self.namespaced else []
        return "/".join([self.root, *parts, self.plural, *filter(None, (name, sub))])


ENSEMBLES = Resource("ensembles.dev", "v1alpha1", "inferenceensembles", "InferenceEnsemble")
PROFILES = Resource("ensembles.dev", "v1alpha1", "modelprofiles", "ModelProfile")
NODES = Resource("", "v1", "nodes", "Node", namespaced=False)
PODS = Resource("", "v1", "pods", "Pod")
VOLUMES = Resource("", "v1", "persistentvolumes", "PersistentVolume", namespaced=False)
SLICES = Resource("resource.k8s.io", "v1", "resourceslices", "ResourceSlice", namespaced=False)
CLAIMS = Resource("resource.k8s.io", "v1", "resourceclaims", "ResourceClaim")
TEMPLATES = Resource("resource.k8s.io", "v1", "resourceclaimtemplates", "ResourceClaimTemplate")
TAINT_RULES = tuple(
    Resource("resource.k8s.io", version, "devicetaintrules", "DeviceTaintRule", namespaced=False)
    for version in ("v1", "v1beta2", "v1alpha3")
)
"""The versions of DeviceTaintRule, newest first. The operator watches the first one that is served."""
PRIORITY_CLASSES = Resource("scheduling.k8s.io", "v1", "priorityclasses", "PriorityClass", namespaced=False)
CONFIG_MAPS = Resource("", "v1", "configmaps", "ConfigMap")
SERVICES = Resource("", "v1", "services", "Service")
BUDGETS = Resource("policy", "v1", "poddisruptionbudgets", "PodDisruptionBudget")
POLICIES = Resource("networking.k8s.io", "v1", "networkpolicies", "NetworkPolicy")
SECRETS = Resource("", "v1", "secrets", "Secret")
REVISIONS = Resource("apps", "v1", "controllerrevisions", "ControllerRevision")
LIMIT_RANGES = Resource("", "v1", "limitranges", "LimitRange")
QUOTAS = Resource("", "v1", "resourcequotas", "ResourceQuota")
HPAS = Resource("autoscaling", "v2", "horizontalpodautoscalers", "HorizontalPodAutoscaler")
LEASES = Resource("coordination.k8s.io", "v1", "leases", "Lease")
WEBHOOKS = Resource(
    "admissionregistration.k8s.io",
    "v1",
    "validatingwebhookconfigurations",
    "ValidatingWebhookConfiguration",
    namespaced=False,
)
EVENTS = Resource("", "v1", "events", "Event")

CHILDREN = (PODS, CONFIG_MAPS, SERVICES, BUDGETS, POLICIES, SECRETS, CLAIMS, TEMPLATES)
"""The resources that an ensemble can own."""
ADOPTABLE = frozenset({PODS, CONFIG_MAPS, SERVICES, BUDGETS, POLICIES, TEMPLATES, REVISIONS})
"""The resources whose objects an ensemble adopts if they have lost their owner."""

BY_KIND = {
    resource.kind: resource
    for resource in (ENSEMBLES, PROFILES, NODES, VOLUMES, SLICES, EVENTS, LEASES, REVISIONS, WEBHOOKS, *CHILDREN)
}
