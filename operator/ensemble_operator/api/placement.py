"""Where the pods of an ensemble may be scheduled, and with which settings they run."""

from __future__ import annotations

from typing import Annotated, Self

from pydantic import Field, StringConstraints, model_validator

from ensemble_operator.api.contradiction import distinct, refuse
from ensemble_operator.api.schema import SET
from ensemble_runtime.config import ObjectName, Schema
from ensemble_runtime.config.base import Choice

MAX_SELECTORS = 32
MAX_TOLERATIONS = 32
MAX_PULL_SECRETS = 16
MAX_LABELS = 32
MAX_RESOURCES = 16
OWN_LABELS = tuple(f"app.kubernetes.io/{name}" for name in ("name", "instance", "component", "managed-by", "part-of"))
"""By which pods are found, besides those of ensembles.dev."""

LabelKey = Annotated[
    str, StringConstraints(pattern=r"^([a-z0-9][-a-z0-9.]*/)?[A-Za-z0-9]([-A-Za-z0-9_.]*[A-Za-z0-9])?$", max_length=317)
]
LabelValue = Annotated[str, StringConstraints(pattern=r"^([A-Za-z0-9]([-A-Za-z0-9_.]*[A-Za-z0-9])?)?$", max_length=63)]

AnnotationValue = Annotated[str, StringConstraints(max_length=4096)]
Quantity = Annotated[str, StringConstraints(pattern=r"^[0-9]+(\.[0-9]+)?(m|k|Ki|Mi|Gi|Ti|M|G|T)?$", max_length=32)]
Resources = dict[LabelKey, Quantity]


class DevicePinning(Choice):
    """Whether a pod may get another device of the planned type than the planned one."""

    PREFER = "Prefer"
    STRICT = "Strict"


class Spot(Choice):
    """Whether pods go to spot nodes, which may be taken away at short notice."""

    ALLOWED = "Allowed"
    NEVER = "Never"
    ONLY = "Only"


class TolerationOperator(Choice):
    """How a toleration is compared with a taint."""

    EXISTS = "Exists"
    EQUAL = "Equal"


class TaintEffect(Choice):
    """What a taint does to pods that do not tolerate it."""

    NO_SCHEDULE = "NoSchedule"
    PREFER_NO_SCHEDULE = "PreferNoSchedule"
    NO_EXECUTE = "NoExecute"


class Toleration(Schema):
    """A taint that the pods tolerate, as in Kubernetes."""

    key: LabelKey | None = Field(None, description="Key of the taint; without it every key.")
    operator: TolerationOperator = Field(
        TolerationOperator.EQUAL, description="Equal: key and value are the taint's. Exists: any value will do."
    )
    value: LabelValue | None = Field(None, description="Value of the taint, for operator Equal.")
    effect: TaintEffect | None = Field(None, description="Effect of the taint; without it every effect.")

    @model_validator(mode="after")
    def _operands_fit(self) -> Self:
        if self.operator is TolerationOperator.EXISTS:
            refuse([(("value",), "operator Exists takes no value")] if self.value is not None else [])
        else:
            refuse([(("key",), "missing; operator Equal needs it")] if self.key is None else [])
        return self


class PodResources(Schema):
    """Resources of containers besides those that follow from the plan, as in Kubernetes."""

    requests: Resources = Field({}, max_length=MAX_RESOURCES, description="E.g. ephemeral-storage: 2Gi.")
    limits: Resources = Field({}, max_length=MAX_RESOURCES, description="The same of limits.")


class Placement(Schema):
    """Which nodes may serve, and what the pods run under."""

    node_selector: dict[LabelKey, LabelValue] = Field(
        {}, max_length=MAX_SELECTORS, description="Labels that a node must have."
    )
    tolerations: tuple[Toleration, ...] = Field(
        (), max_length=MAX_TOLERATIONS, description="Taints that the pods put up with, besides nvidia.com/gpu."
    )
    spot: Spot = Field(
        Spot.ALLOWED,
        description=(
            "Whether spot nodes may serve, which can be taken away at short notice: Allowed (any node), Never or Only."
        ),
    )
    priority_class_name: ObjectName | None = Field(None, description="PriorityClass of the pods.")
    runtime_class_name: ObjectName | None = Field(None, description="RuntimeClass of the pods, e.g. nvidia.")
    service_account_name: ObjectName | None = Field(
        None, description="ServiceAccount of the pods; its token is not mounted."
    )
    image: Annotated[str, StringConstraints(pattern=r"^[A-Za-z0-9][A-Za-z0-9_.:/@-]*$", max_length=512)] | None = Field(
        None, description="Image of the pods, derived from the runtime image, e.g. with plug-ins. Default: the chart's."
    )
    image_pull_secrets: Annotated[tuple[ObjectName, ...], distinct()] = Field(
        (), max_length=MAX_PULL_SECRETS, description="Secrets that the images are pulled with.", json_schema_extra=SET
    )
    labels: dict[LabelKey, LabelValue] = Field(
        {},
        max_length=MAX_LABELS,
        description="Labels of the pods besides the operator's own, e.g. kueue.x-k8s.io/queue-name.",
    )
    annotations: dict[LabelKey, AnnotationValue] = Field(
        {}, max_length=MAX_LABELS, description="Annotations of the pods besides the operator's own."
    )
    scheduler_name: ObjectName | None = Field(None, description="Scheduler of the pods; by default the cluster's.")
    resources: PodResources = Field(
        PodResources(),
        description="Requests and limits of every container; what is stated here counts before what the plan says.",
    )
    device_pinning: DevicePinning = Field(
        DevicePinning.PREFER,
        description=(
            "Strict: GPUs serve only where they can be asked for one by one (ResourceSlices). "
            "Prefer: elsewhere the kubelet chooses among a node's GPUs, which are of one type."
        ),
    )

    @model_validator(mode="after")
    def _leaves_ours(self) -> Self:
        for field, given in (("labels", self.labels), ("annotations", self.annotations)):
            own = [key for key in given if key.startswith("ensembles.dev/") or key in OWN_LABELS]
            refuse(((field, key), "the operator sets it itself; remove it") for key in own)
        return self
