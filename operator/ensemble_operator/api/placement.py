"""Scheduling constraints and pod settings of an ensemble."""

from __future__ import annotations

import re
from collections.abc import Iterable
from pathlib import PurePosixPath
from typing import Annotated, Literal, Self

from pydantic import Field, StringConstraints, model_validator

from ensemble_operator.api.contradiction import distinct, refuse
from ensemble_operator.api.pod_fields import EnvVar, Quantity, Volume, VolumeMount
from ensemble_operator.api.schema import SET, keyed_list
from ensemble_runtime.config import ObjectName, Schema
from ensemble_runtime.config.base import Choice, optional

MAX_SELECTORS = 32
MAX_TOLERATIONS = 32
MAX_PULL_SECRETS = 16
MAX_LABELS = 32
MAX_RESOURCES = 16
MAX_TERMS = 16
MAX_VARIABLES = 64
MAX_VOLUMES = 16
OWN_LABELS = tuple(f"app.kubernetes.io/{name}" for name in ("name", "instance", "component", "managed-by", "part-of"))
"""The labels that select pods, in addition to those under ensembles.dev."""
_DEVICE_RESOURCES = ("nvidia.com/gpu", "nvidia.com/mig-", "deviceclass.resource.kubernetes.io/")
"""Prefixes of the extended resources that can allocate GPUs."""

LabelKey = Annotated[
    str, StringConstraints(pattern=r"^([a-z0-9][-a-z0-9.]*/)?[A-Za-z0-9]([-A-Za-z0-9_.]*[A-Za-z0-9])?$", max_length=317)
]
LabelValue = Annotated[str, StringConstraints(pattern=r"^([A-Za-z0-9]([-A-Za-z0-9_.]*[A-Za-z0-9])?)?$", max_length=63)]

AnnotationValue = Annotated[str, StringConstraints(max_length=4096)]
Resources = dict[LabelKey, Quantity]
Image = Annotated[str, StringConstraints(pattern=r"^[A-Za-z0-9][-A-Za-z0-9._:/@]*$", max_length=512)]


class DevicePinning(Choice):
    """Whether a pod may get a different device of the planned type."""

    PREFER = "Prefer"
    STRICT = "Strict"


class Spot(Choice):
    """Whether pods may run on spot nodes, which can be reclaimed at short notice."""

    ALLOWED = "Allowed"
    NEVER = "Never"
    ONLY = "Only"


class TolerationOperator(Choice):
    """The comparison between a toleration and a taint."""

    EXISTS = "Exists"
    EQUAL = "Equal"


class TaintEffect(Choice):
    """The effect of a taint on pods that do not tolerate it."""

    NO_SCHEDULE = "NoSchedule"
    PREFER_NO_SCHEDULE = "PreferNoSchedule"
    NO_EXECUTE = "NoExecute"


class Toleration(Schema):
    """A taint that the pods tolerate, as in Kubernetes."""

    key: LabelKey | None = Field(None, description="Taint key. If omitted, all keys match.")
    operator: TolerationOperator = Field(
        TolerationOperator.EQUAL, description="Equal matches key and value. Exists matches any value."
    )
    value: LabelValue | None = Field(None, description="Value of the taint, for operator Equal.")
    effect: TaintEffect | None = Field(None, description="Taint effect. If omitted, all effects match.")
    toleration_seconds: int | None = Field(
        None,
        ge=0,
        le=2**31 - 1,
        description=(
            "Seconds for which a pod stays on a node with this taint; requires effect NoExecute. Kubernetes defaults "
            "to 300 for node.kubernetes.io/not-ready and node.kubernetes.io/unreachable, and to no limit for others."
        ),
    )

    @model_validator(mode="after")
    def _check_operands(self) -> Self:
        if self.operator is TolerationOperator.EXISTS:
            refuse([(("value",), "operator Exists takes no value")] if self.value is not None else [])
        else:
            refuse([(("key",), "missing; operator Equal needs it")] if self.key is None else [])
        if self.toleration_seconds is not None and self.effect is not TaintEffect.NO_EXECUTE:
            refuse([(("tolerationSeconds",), "requires effect NoExecute; set the effect, or remove this field")])
        return self


class LabelRequirement(Schema):
    """A condition on a label of a node."""

    key: LabelKey = Field(description="Label key.")
    operator: Literal["In", "NotIn", "Exists", "DoesNotExist", "Gt", "Lt"] = Field(description="Comparison.")
    values: tuple[LabelValue, ...] | None = optional("Values to compare with.", max_length=64)

    @model_validator(mode="after")
    def _check_values(self) -> Self:
        values = self.values or ()
        if self.operator in ("In", "NotIn"):
            is_valid, expected = bool(values), "at least one value"
        elif self.operator in ("Gt", "Lt"):
            is_valid, expected = re.fullmatch(r"[0-9]{1,18}", ",".join(values)) is not None, "one integer"
        else:
            is_valid, expected = not values, "no value"
        if not is_valid:
            refuse([(("values",), f"got {list(values)}, expected {expected} for operator {self.operator}")])
        return self


class FieldRequirement(Schema):
    """A condition on the name of a node."""

    key: Literal["metadata.name"] = Field(description="Field of the node.")
    operator: Literal["In", "NotIn"] = Field(description="Comparison.")
    values: tuple[ObjectName, ...] = Field(min_length=1, max_length=1, description="Name of the node.")


class NodeSelectorTerm(Schema):
    """Conditions that a node must all meet."""

    match_expressions: tuple[LabelRequirement, ...] | None = optional("Conditions on labels.", max_length=MAX_TERMS)
    match_fields: tuple[FieldRequirement, ...] | None = optional("Conditions on the name.", max_length=MAX_TERMS)

    @model_validator(mode="after")
    def _check_not_empty(self) -> Self:
        if not self.match_expressions and not self.match_fields:
            refuse([(("matchExpressions",), "missing; an empty term matches no node")])
        return self


class RequiredNodes(Schema):
    """The nodes that pods may run on."""

    node_selector_terms: tuple[NodeSelectorTerm, ...] = Field(
        min_length=1, max_length=MAX_TERMS, description="A node must match one of these terms."
    )


class PreferredNodes(Schema):
    """Nodes that are chosen before others."""

    weight: int = Field(ge=1, le=100, description="Added to the score of the nodes that match.")
    preference: NodeSelectorTerm = Field(description="The nodes.")


class NodeAffinitySpec(Schema):
    """Node affinity, as in Kubernetes."""

    required_during_scheduling_ignored_during_execution: RequiredNodes | None = optional("Nodes that pods may run on.")
    preferred_during_scheduling_ignored_during_execution: tuple[PreferredNodes, ...] | None = optional(
        "Nodes that new replicas prefer, if their devices are about as fast.", max_length=MAX_TERMS
    )


class Affinity(Schema):
    """The affinity of the pods. The planner spreads replicas itself, so there is no pod affinity."""

    node_affinity: NodeAffinitySpec = Field(description="Required and preferred nodes.")


class PodResources(Schema):
    """Container resources in addition to those that the plan requires, as in Kubernetes."""

    requests: Resources = Field(
        {}, max_length=MAX_RESOURCES, description="Resource requests, e.g. ephemeral-storage: 2Gi."
    )
    limits: Resources = Field({}, max_length=MAX_RESOURCES, description="Resource limits.")

    @model_validator(mode="after")
    def _check_no_devices(self) -> Self:
        refuse(
            ((side, name), "GPUs are requested according to the plan; remove it, and use spec.devices.max instead")
            for side, given in (("requests", self.requests), ("limits", self.limits))
            for name in given
            if name.startswith(_DEVICE_RESOURCES)
        )
        return self


class Placement(Schema):
    """Node constraints and pod settings."""

    node_selector: dict[LabelKey, LabelValue] = Field(
        {}, max_length=MAX_SELECTORS, description="Labels that a node must have."
    )
    affinity: Affinity | None = optional("Node affinity, as in Kubernetes.")
    tolerations: tuple[Toleration, ...] = Field(
        (),
        max_length=MAX_TOLERATIONS,
        description="Tolerations of the pods. Those with GPUs also tolerate nvidia.com/gpu.",
    )
    spot: Spot = Field(
        Spot.ALLOWED,
        description=("Use of spot nodes, which can be reclaimed at short notice: Allowed, Never or Only."),
    )
    priority_class_name: ObjectName | None = Field(
        None,
        description=(
            "PriorityClass of the pods. It ranks the ensemble against those of other namespaces, and lets it use "
            "GPUs that other pods of lower priority hold."
        ),
    )
    runtime_class_name: ObjectName | None = Field(None, description="RuntimeClass of the pods, e.g. nvidia.")
    service_account_name: ObjectName | None = Field(
        None, description="ServiceAccount of the pods; its token is not mounted."
    )
    image: Image | None = optional(
        "Image of the serving and profiling pods, derived from a runtime image of the operator's version. It needs the "
        "Helm value `customCodeNamespaces` or `allowCustomCode`. Default: the smallest runtime image that fits."
    )
    image_variant: Literal["onnx", "full", "cuda12"] | None = optional(
        "The runtime image whose torch and CUDA the pods need: onnx (neither), full (CUDA 13) or cuda12. It describes "
        "`image`, or else selects one of the chart's images. GPUs that it does not support are skipped. "
        "`ensemblectl push` sets it."
    )
    image_pull_secrets: Annotated[tuple[ObjectName, ...], distinct()] = Field(
        (), max_length=MAX_PULL_SECRETS, description="Image pull Secrets of the pods.", json_schema_extra=SET
    )
    labels: dict[LabelKey, LabelValue] = Field(
        {},
        max_length=MAX_LABELS,
        description="Additional pod labels, e.g. kueue.x-k8s.io/queue-name.",
    )
    annotations: dict[LabelKey, AnnotationValue] = Field(
        {}, max_length=MAX_LABELS, description="Additional pod annotations."
    )
    scheduler_name: ObjectName | None = Field(
        None, description="Scheduler of the pods. Default: the cluster's scheduler."
    )
    resources: PodResources = Field(
        PodResources(),
        description="Requests and limits of every container. They override the planned values; GPUs are not allowed.",
    )
    env: Annotated[tuple[EnvVar, ...], Field(max_length=MAX_VARIABLES), distinct("name")] | None = optional(
        "Environment variables, as in Kubernetes. The Helm value `placementPolicy` limits them.",
        json_schema_extra=keyed_list("name"),
    )
    volumes: Annotated[tuple[Volume, ...], Field(max_length=MAX_VOLUMES), distinct("name")] | None = optional(
        "Volumes, as in Kubernetes: configMap, secret, persistentVolumeClaim, emptyDir or csi.",
        json_schema_extra=keyed_list("name"),
    )
    volume_mounts: tuple[VolumeMount, ...] | None = optional(
        "Mounts of the volumes, as in Kubernetes. The Helm value `placementPolicy` limits their paths.",
        max_length=MAX_VOLUMES,
        json_schema_extra=keyed_list("mountPath"),
    )
    device_pinning: DevicePinning = Field(
        DevicePinning.PREFER,
        description=(
            "Strict: use only GPUs that can be requested individually (ResourceSlices). Prefer: on other "
            "nodes, let the kubelet choose among GPUs of the same type."
        ),
    )

    @property
    def required_terms(self) -> tuple[NodeSelectorTerm, ...]:
        """The terms of the required node affinity."""
        if self.affinity is None:
            return ()
        required = self.affinity.node_affinity.required_during_scheduling_ignored_during_execution
        return () if required is None else required.node_selector_terms

    @property
    def preferred_terms(self) -> tuple[PreferredNodes, ...]:
        """The terms of the preferred node affinity."""
        if self.affinity is None:
            return ()
        return self.affinity.node_affinity.preferred_during_scheduling_ignored_during_execution or ()

    @property
    def claims(self) -> list[str]:
        """The PersistentVolumeClaims among the volumes."""
        sources = (volume.persistent_volume_claim for volume in self.volumes or ())
        return [source.claim_name for source in sources if source is not None]

    @model_validator(mode="after")
    def _check_mounts(self) -> Self:
        volumes = [volume.name for volume in self.volumes or ()]
        mounts = self.volume_mounts or ()
        paths = [PurePosixPath(mount.mount_path) for mount in mounts]
        for i, mount in enumerate(mounts):
            if mount.name not in volumes:
                refuse([(("volumeMounts", i, "name"), f"got '{mount.name}', expected an entry of `volumes`")])
            # A symbolic link in the outer volume could redirect the inner mount to any path of the container.
            if sum(map(paths[i].is_relative_to, paths)) > 1:
                message = f"got '{mount.mount_path}', which is inside another mount; use separate paths"
                refuse([(("volumeMounts", i, "mountPath"), message)])
        for i, name in enumerate(volumes):
            if all(mount.name != name for mount in mounts):
                refuse([(("volumes", i, "name"), f"'{name}' is not mounted; add it to `volumeMounts`, or remove it")])
        return self

    @model_validator(mode="after")
    def _check_reserved_keys(self) -> Self:
        check_reserved_keys(self.labels, self.annotations)
        return self


def check_reserved_keys(labels: Iterable[str], annotations: Iterable[str]) -> None:
    """Reject the keys with which the operator selects objects and records their state."""
    for field, given in (("labels", labels), ("annotations", annotations)):
        own = [key for key in given if key.startswith("ensembles.dev/") or key in OWN_LABELS]
        refuse(((field, key), "reserved for the operator; remove it") for key in own)
