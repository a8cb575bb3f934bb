"""Rollout and preemption settings."""

from __future__ import annotations

from pydantic import Field

from ensemble_runtime.config import Schema
from ensemble_runtime.config.base import Choice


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
        description=("If no pod becomes ready for this long, the rollout fails and the previous revision serves."),
    )
    replan: Replan = Field(
        Replan.WHEN_FREE,
        description=(
            "WhenFree: if free devices would serve better, start a replanned replica there and delete the old "
            "one when the new one is ready. Never: keep a replica's plan until it loses a device."
        ),
    )
