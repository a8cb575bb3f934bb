"""Rollout, preemption and Service settings."""

from __future__ import annotations

import re
from typing import Annotated, Self

from pydantic import Field, PlainValidator, StringConstraints, WithJsonSchema, model_validator

from ensemble_operator.api.contradiction import refuse
from ensemble_operator.api.placement import MAX_LABELS, LabelValue
from ensemble_runtime.config import Schema
from ensemble_runtime.config.base import Choice, optional
from ensemble_runtime.config.rollouts.analysis import Analysis

_MAX_COUNT = 1000
_PERCENTAGE = r"^(100|[1-9]?[0-9])%$"


def _check_count(value: object) -> int | str:
    if type(value) is int and 0 <= value <= _MAX_COUNT:
        return value
    if isinstance(value, str) and re.fullmatch(_PERCENTAGE, value):
        return value
    raise ValueError(f"got {value!r}, expected an integer from 0 to {_MAX_COUNT}, or a percentage from 0% to 100%")


CountOrPercentage = Annotated[
    int | str,
    PlainValidator(_check_count),
    WithJsonSchema({"x-kubernetes-int-or-string": True, "pattern": _PERCENTAGE, "minimum": 0, "maximum": _MAX_COUNT}),
]


def _resolve_count(value: int | str, replicas: int, *, round_up: bool) -> int:
    if isinstance(value, int):
        return value
    return (int(value.removesuffix("%")) * replicas + (99 if round_up else 0)) // 100


class Mode(Choice):
    """Whether the plan is applied."""

    SERVE = "Serve"
    PLAN_ONLY = "PlanOnly"


class Preemption(Choice):
    """Which ensembles may be preempted when no device is free."""

    NEVER = "Never"
    LOWER_PRIORITY = "LowerPriority"


class Strategy(Choice):
    """The strategy for replacing running pods when the ensemble or its plan changes."""

    ROLLING_UPDATE = "RollingUpdate"
    RECREATE = "Recreate"
    ON_DELETE = "OnDelete"


class Replan(Choice):
    """Whether running replicas are replanned only to gain throughput."""

    NEVER = "Never"
    WHEN_FREE = "WhenFree"


class Rollout(Schema):
    """The rollout settings."""

    strategy: Strategy = Field(
        Strategy.ROLLING_UPDATE,
        description=(
            "RollingUpdate: start new pods, and delete the old ones when the new ones are ready. Recreate: "
            "delete the old pods first. OnDelete: start new pods only when old ones are deleted."
        ),
    )
    progress_timeout_seconds: int = Field(
        900,
        ge=1,
        le=86_400,
        description=(
            "A pod that stays unready for this long is replaced, on another node if possible. A new revision fails, "
            "and the previous one serves, if its pod has no other node or has failed on three."
        ),
    )
    max_surge: CountOrPercentage | None = Field(
        None,
        description=(
            "Maximum number of additional replicas during a rolling update or node drain: an integer, or a percentage "
            "of `replicas` that is rounded up. Default: as many as there are free devices for."
        ),
    )
    max_unavailable: CountOrPercentage | None = Field(
        None,
        description=(
            "Maximum number of replicas that a rolling update takes down at once: an integer, or a percentage of "
            "`replicas` that is rounded down. Default: none if a spare device allows a surge, otherwise 25% and at "
            "least one."
        ),
    )
    mix_revisions: bool | None = Field(
        None,
        description=(
            "Whether the old and the new revision may both receive requests during a rollout. With false, the Service "
            "selects one revision at a time, which costs up to half of the replicas unless a full second set fits. "
            "Default: switch all at once if a full second set fits, otherwise mix."
        ),
    )
    replan: Replan = Field(
        Replan.WHEN_FREE,
        description=(
            "WhenFree: if free devices would serve better, start a replanned replica there and delete the old "
            "one when the new one is ready. Never: keep a replica's plan until it loses a device. With the strategy "
            "Recreate, only a replica that may share a GPU is replanned."
        ),
    )
    in_place: bool | None = optional(
        "Whether the strategy RollingUpdate replaces settings, members and the files of transforms inside running pods "
        "where it can. With true, or with `analysis`, new pods on CPUs also request memory for the second version. "
        "Default: in place, within the memory that the pods have anyway."
    )
    analysis: Analysis | None = optional(
        "Compare a version with new models or transform files with the serving one on live traffic, and promote it "
        "only if it passes. One that cannot be loaded in place waits for `ensemblectl promote`."
    )

    @model_validator(mode="after")
    def _check_progress_is_possible(self) -> Self:
        if self.max_surge in (0, "0%") and self.max_unavailable in (0, "0%"):
            refuse([(("maxUnavailable",), "got 0, expected more than 0 because maxSurge is 0")])
        return self

    @property
    def reserves_for_updates(self) -> bool:
        """Whether pods get the memory and the sidecars with which they can replace all their files in place."""
        return self.analysis is not None if self.in_place is None else self.in_place

    def surge_limit(self, replicas: int) -> int:
        """Return how many replicas may have a replacement running beside them."""
        return replicas if self.max_surge is None else _resolve_count(self.max_surge, replicas, round_up=True)

    def unavailable_limit(self, replicas: int) -> int | None:
        """Return how many replicas a rolling update may take down, or None if the spec leaves that open."""
        if self.max_unavailable is None:
            return None
        limit = _resolve_count(self.max_unavailable, replicas, round_up=False)
        return limit if self.surge_limit(replicas) else max(1, limit)  # as in a Deployment, rounding must not block


class ServiceType(Choice):
    """The type of a Kubernetes Service."""

    CLUSTER_IP = "ClusterIP"
    NODE_PORT = "NodePort"
    LOAD_BALANCER = "LoadBalancer"


class ServiceSettings(Schema):
    """Settings of the ensemble's Service."""

    type: ServiceType | None = Field(None, description="The Service's type. Default: ClusterIP.")
    labels: dict[str, LabelValue] | None = Field(None, max_length=MAX_LABELS, description="Labels of the Service.")
    annotations: dict[str, Annotated[str, StringConstraints(max_length=4096)]] | None = Field(
        None, max_length=64, description="Annotations of the Service, e.g. for a cloud load balancer or ExternalDNS."
    )
