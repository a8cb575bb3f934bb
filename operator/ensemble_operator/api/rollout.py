"""How changes are rolled out, and which ensembles may be preempted."""

from __future__ import annotations

from pydantic import Field

from ensemble_runtime.config import Schema
from ensemble_runtime.config.base import Choice


class Mode(Choice):
    """Whether a plan is carried out."""

    SERVE = "Serve"
    PLAN_ONLY = "PlanOnly"


class Preemption(Choice):
    """Which ensembles may be preempted when no device is free."""

    NEVER = "Never"
    LOWER_PRIORITY = "LowerPriority"


class Strategy(Choice):
    """What happens to the pods that serve when their ensemble or its plan changes."""

    ROLLING_UPDATE = "RollingUpdate"
    RECREATE = "Recreate"
    ON_DELETE = "OnDelete"


class Replan(Choice):
    """Whether copies that serve are planned anew for a better rate alone."""

    NEVER = "Never"
    WHEN_FREE = "WhenFree"


class Rollout(Schema):
    """How a change is carried out."""

    strategy: Strategy = Field(
        Strategy.ROLLING_UPDATE,
        description=(
            "RollingUpdate: the new pods start beside the old, which go when the new are ready. "
            "Recreate: the old go first. OnDelete: new ones start where somebody deletes old ones."
        ),
    )
    progress_timeout_seconds: int = Field(
        900,
        ge=1,
        le=86_400,
        description=(
            "A change of which no pod becomes ready for so long is given up: what served before serves on, or again."
        ),
    )
    replan: Replan = Field(
        Replan.WHEN_FREE,
        description=(
            "WhenFree: a copy is planned anew where free devices serve better, and started there beside the one that "
            "serves, which goes when the new one is ready. Never: it stays as it is until it loses a device."
        ),
    )
