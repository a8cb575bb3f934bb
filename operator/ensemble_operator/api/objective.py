"""The planner's objective."""

from __future__ import annotations

from typing import Annotated, Any, Self

from pydantic import Field, field_validator, model_validator

from ensemble_operator.api.contradiction import refuse
from ensemble_runtime.config import Schema
from ensemble_runtime.config.base import Choice, optional


class Goal(Choice):
    """The quantity that the planner optimizes."""

    THROUGHPUT = "Throughput"
    LATENCY = "Latency"
    GOODPUT = "Goodput"
    FEWEST_DEVICES = "FewestDevices"
    LOWEST_COST = "LowestCost"


_REQUIRED = {
    Goal.THROUGHPUT: (),
    Goal.LATENCY: ("rate",),
    Goal.GOODPUT: ("p99Ms",),
    Goal.FEWEST_DEVICES: ("rate",),
    Goal.LOWEST_COST: ("rate",),
}
_OPTIONAL = {Goal.FEWEST_DEVICES: ("p99Ms",), Goal.LOWEST_COST: ("p99Ms",)}


class Objective(Schema):
    """The planner's goal and its parameters."""

    goal: Goal = Field(
        Goal.THROUGHPUT,
        description=(
            "Throughput: maximize rows per second. Latency: minimize p99 latency at `rate`. Goodput: maximize "
            "rows per second with a p99 within `p99Ms`. FewestDevices: use the fewest devices that sustain "
            "`rate` within `p99Ms`. LowestCost: use the cheapest such devices, by the node pool prices in the "
            "inventory."
        ),
    )
    rate: float | None = Field(
        None,
        gt=0,
        le=1e9,
        description=(
            "Arrival rate per replica, in rows per second: every replica is sized for it, so divide the total rate by "
            "`replicas`. Required by Latency, FewestDevices and LowestCost."
        ),
    )
    p99_ms: float | None = Field(
        None,
        gt=0,
        le=3_600_000,
        description="Upper bound on p99 latency. Required by Goodput. It turns the default goal into Goodput.",
    )
    request_rows: int = Field(1, ge=1, le=65_536, description="Rows per request, for latency estimates.")
    item_shape: tuple[Annotated[int, Field(ge=1, le=16_384)], ...] | None = optional(
        "With `transforms`: the size of the synthetic item on which they are profiled, such as a photo's height and "
        "width. `rate` and `requestRows` then count items, and `p99Ms` includes the transforms.",
        min_length=1,
        max_length=4,
    )

    node_cost: float = Field(
        0.001,
        ge=0,
        le=1,
        description="Minimum relative throughput gain that justifies each additional node.",
    )
    move_cost: float = Field(
        0.01,
        ge=0,
        le=1,
        description="Minimum relative throughput gain that justifies each new or changed cell in a running plan.",
    )

    @model_validator(mode="before")
    @classmethod
    def _imply_goodput(cls, fields: Any) -> Any:
        """Treat Throughput within a p99 as Goodput. The API server fills in the default goal, so it is never absent."""
        if not isinstance(fields, dict) or fields.get("p99Ms", fields.get("p99_ms")) is None:
            return fields
        return fields | {"goal": Goal.GOODPUT} if fields.get("goal", Goal.THROUGHPUT) == Goal.THROUGHPUT else fields

    @field_validator("item_shape", mode="before")
    @classmethod
    def _accept_list(cls, value: Any) -> Any:
        """After `_imply_goodput`, a JSON array is a Python list, which strict validation would reject."""
        return tuple(value) if isinstance(value, list) else value

    @model_validator(mode="after")
    def _check_parameters(self) -> Self:
        required, optional = _REQUIRED[self.goal], _OPTIONAL.get(self.goal, ())
        given = {"rate": self.rate, "p99Ms": self.p99_ms}
        missing = [((name,), f"missing; goal {self.goal.value} needs it") for name in required if given[name] is None]
        unused = [
            ((name,), f"goal {self.goal.value} does not use it; remove it, or choose another goal")
            for name, value in given.items()
            if value is not None and name not in required + optional
        ]
        refuse(missing + unused)
        return self
