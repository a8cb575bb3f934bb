"""Settings of the built-in autoscaler, and the scale that it chooses."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Self

from pydantic import Field, model_validator

from ensemble_operator.api.contradiction import refuse
from ensemble_runtime.config import Schema
from ensemble_runtime.config.base import optional

MAX_REPLICAS = 1000
_DAY_SECONDS = 86_400


class Idle(Schema):
    """When an ensemble counts as idle."""

    after_seconds: int = Field(
        600, ge=0, le=_DAY_SECONDS, description="Time without traffic above `belowRate` after which it moves to CPU."
    )
    below_rate: float = Field(
        1,
        gt=0,
        le=1e9,
        description=(
            "Rows per second, averaged over about a minute, above which it returns to GPUs. At most half of the CPU "
            "replicas' throughput is used."
        ),
    )


class Autoscaling(Schema):
    """The limits within which the operator chooses the size and the number of replicas."""

    min_replicas: int = Field(1, ge=1, le=MAX_REPLICAS, description="Minimum number of replicas.")
    max_devices: int = Field(
        ge=1,
        le=65_536,
        description="Maximum devices of all replicas together. Replicas that are being replaced do not count.",
    )
    scale_down_seconds: int = Field(
        300,
        ge=0,
        le=3600,
        description="Stabilization window: capacity is released once the load has not needed it for this long.",
    )
    idle: Idle | None = Field(
        None, description="Serve from CPU replicas while idle, and free the GPUs. `{}` enables it with the defaults."
    )
    scale_to_zero: bool | None = optional(
        "Stop all replicas while `spec.replicas` is 0, so that KEDA can stop and wake the ensemble. Any other number "
        "resumes autoscaling. A HorizontalPodAutoscaler with `maxReplicas: 1`, as KEDA creates, is then no conflict."
    )

    @model_validator(mode="after")
    def _check_limits(self) -> Self:
        if self.max_devices < self.min_replicas:
            refuse([(("maxDevices",), f"got {self.max_devices}, expected at least minReplicas, {self.min_replicas}")])
        return self


@dataclass(frozen=True, slots=True)
class Scale:
    """A number of equal replicas."""

    replicas: int
    devices: int
    """Devices per replica."""
    idle: bool = False
    """Whether they are the CPU replicas of an idle ensemble."""

    def __str__(self) -> str:
        kind = "CPU device" if self.idle else "device"
        return (
            f"{self.replicas} replica{'s' * (self.replicas != 1)} of {self.devices} {kind}{'s' * (self.devices != 1)}"
        )
