"""Compares the throughput of simulated devices at full load with the plan's prediction.

It also measures the gain from overlapping transfers with computation.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from statistics import median
from types import MappingProxyType

import numpy as np
from numpy.typing import NDArray

from benchmarks.harness.common import Effort, Report, alternate, main, verdict
from benchmarks.harness.load import infer, throughput
from benchmarks.harness.serving import runtime
from ensemble_operator.inventory.device import Device as PlannedDevice
from ensemble_operator.planner import Plan, PlanMember, Problem
from ensemble_operator.planner.solve import make_plan
from ensemble_operator.profiles.profile import Point, Profile
from ensemble_runtime.config import (
    IN_FLIGHT,
    Cascade,
    Cell,
    Combination,
    Datatype,
    Device,
    DeviceKind,
    Hosting,
    Member,
    ModelFormat,
    ModelSource,
    Rule,
    RuntimeConfig,
    SameAnswer,
    Serving,
    TensorSpec,
)

KIND, MEMORY = "simulated-gpu", 16 * 2**30
SIZES = (1, 2, 4, 8, 16, 32, 64, 128)
INPUT = TensorSpec(name="x", datatype=Datatype.FP32, shape=(8,))
OUTPUT = TensorSpec(name="y", datatype=Datatype.FP32, shape=(10,))
ROWS = 32
QUEUE_ROWS = 8192
BATCHES_ON_THEIR_WAY = 2
"""Rows in flight, in full batches of all cells of the member with the most cells."""
ASKED_FIRST, UNDECIDED = 6, 8
"""For the cascade: the members of the first stage, and the rows per request that continue to the others."""
COPIES = 0.5
"""Transfer time as a fraction of a member's compute time; half of it is the upload."""
WARM = 8.0
TARGET, CASCADE_TARGET, GAIN = 0.95, 0.9, 1.4
SAME_FOR_BOTH = 2.0**30
"""With inputs this large a simulated member's class scores are equal in FP32, so the row stays undecided."""


@dataclass(frozen=True)
class Cost:
    """A heavy member: a batch takes `start` seconds and `each` more a row; it holds `memory` bytes."""

    start: float
    each: float
    memory: int
    copies: float = 0.0
    """Additional transfer time, as a fraction of the compute time."""

    def seconds(self, size: int) -> float:
        """Return the time of one batch."""
        return self.start + self.each * size

    def point(self, size: int) -> Point:
        """Return the equivalent profile."""
        way = self.seconds(size) * self.copies / 2
        return Point(size, self.seconds(size), self.memory, upload_seconds=way, download_seconds=way)


def members(count: int) -> dict[str, Cost]:
    """Members of different cost, from about 300 to 2,000 rows/s on a dedicated device."""
    random = np.random.default_rng(count)
    return {
        f"member-{i}": Cost(
            start=float(random.uniform(0.005, 0.02)),
            each=float(random.uniform(0.0005, 0.003)),
            memory=int(random.integers(2, 4)) * 2**30,
        )
        for i in range(count)
    }


def plan_for(costs: dict[str, Cost], devices: int, loads: Mapping[str, float] = MappingProxyType({})) -> Plan:
    """Return the planner's plan; `loads` gives the row fraction of members that see only some rows."""
    machines = tuple(PlannedDevice(f"gpu-{i}", "here", DeviceKind.SIMULATED, KIND, MEMORY) for i in range(devices))
    planned = tuple(
        PlanMember(
            name,
            {KIND: Profile(name, KIND, "FP32", tuple(map(cost.point, SIZES)))},
            load=loads.get(name, 1.0),
        )
        for name, cost in costs.items()
    )
    return make_plan(Problem(machines, planned))


def configuration(costs: dict[str, Cost], plan: Plan, hosting: Hosting) -> RuntimeConfig:
    """Configure a runtime for the plan, with devices that sleep for the profiled times."""
    stages = {
        stage: {name: {size: getattr(cost.point(size), stage) for size in SIZES} for name, cost in costs.items()}
        for stage in ("seconds", "upload_seconds", "download_seconds")
        if stage == "seconds" or any(cost.copies for cost in costs.values())
    }
    used = dict.fromkeys(device.name for device, _, _ in plan.cells)
    nothing = ModelSource(uri="file:///none.onnx", format=ModelFormat.ONNX)
    return RuntimeConfig(
        name="heavy",
        members=tuple(Member(name=name, model=nothing) for name in costs),
        inputs=(INPUT,),
        outputs=(OUTPUT,),
        devices=tuple(
            Device(name=name, kind=DeviceKind.SIMULATED, type=KIND, memory_bytes=MEMORY, **stages) for name in used
        ),
        cells=tuple(Cell(device=device.name, member=name, batch_size=size) for device, name, size in plan.cells),
        serving=Serving(hosting=hosting, queue_rows=QUEUE_ROWS),
        predicted_rows_per_second=plan.rate,
    )


def simulated(effort: Effort) -> Report:
    """Run both cases with one process per cell and one per device."""
    rows = []
    for count, devices in ((12, 4), (1, 16)):
        costs = members(count)
        plan = plan_for(costs, devices)
        for hosting in (Hosting.PER_CELL, Hosting.PER_DEVICE):
            config = configuration(costs, plan, hosting)
            reached = _reached(config, _connections(plan), f"{count} on {devices}, {hosting}", effort)
            share = reached / plan.rate
            rows.append(
                [
                    f"{count} on {devices}",
                    str(len(plan.cells)),
                    str(hosting),
                    f"{plan.rate:.1f}",
                    f"{reached:.1f}",
                    f"{share:.3f} ({verdict(share, TARGET)})",
                ]
            )
    rows += [*_copied(effort), _staged(effort)]
    return Report(
        f"The planner places heavy members on simulated devices from their stated batch times. Requests have {ROWS} "
        f"rows, with enough connections to keep {BATCHES_ON_THEIR_WAY} full batches per cell in flight, and "
        f"{IN_FLIGHT} more where batches are copied; copying takes {COPIES:.0%} of the compute time. After {WARM:g} s "
        f"to fill the queues, each run takes {effort.seconds:g} s (runs per case: {effort.rounds}).",
        ["members on devices", "cells", "hosting", "predicted rows/s", "reached rows/s", "ratio"],
        rows,
    )


def _copied(effort: Effort) -> list[list[str]]:
    """Compare overlapped and sequential batches, with one member and with several on one device."""
    rows = []
    for count in (1, 3):
        costs = {name: replace(cost, copies=COPIES) for name, cost in members(count).items()}
        plan = plan_for(costs, 1)
        together = configuration(costs, plan, Hosting.PER_CELL)
        longer = 1 + COPIES
        whole = {name: Cost(cost.start * longer, cost.each * longer, cost.memory) for name, cost in costs.items()}
        apart = configuration(whole, plan, Hosting.PER_DEVICE)
        connections = _connections(plan, IN_FLIGHT)
        before = _reached(apart, connections, f"{count} on 1, one batch after the other", effort)
        reached = _reached(together, connections, f"{count} on 1, copied meanwhile", effort)
        share, gain = reached / plan.rate, reached / before
        rows.append(
            [
                f"{count} on 1, copied",
                str(len(plan.cells)),
                str(Hosting.PER_CELL),
                f"{plan.rate:.1f}",
                f"{reached:.1f}, {gain:.2f} times one batch after the other ({verdict(gain, GAIN)})",
                f"{share:.3f} ({verdict(share, TARGET)})",
            ]
        )
    return rows


def _staged(effort: Effort) -> list[str]:
    """Run a cascade whose plan expects only a fraction of the rows to reach the most expensive members."""
    costs = members(8)
    names = sorted(costs, key=lambda name: costs[name].seconds(max(SIZES)))
    stages = (tuple(names[:ASKED_FIRST]), tuple(names[ASKED_FIRST:]))
    plan = plan_for(costs, 4, dict.fromkeys(stages[1], UNDECIDED / ROWS))
    cascade = Cascade(same_answer=SameAnswer.ALWAYS, stages=stages, reached=(1.0, UNDECIDED / ROWS))
    config = configuration(costs, plan, Hosting.PER_CELL).model_copy(
        update={
            "combination": Combination(rule=Rule.SOFT_VOTE, cascade=cascade),
            "outputs": (OUTPUT.model_copy(update={"shape": (2,)}),),
        }
    )
    body = _body()
    body[:UNDECIDED] = SAME_FOR_BOTH
    reached = _reached(config, min(2 * _connections(plan), QUEUE_ROWS // ROWS), "cascade", effort, body)
    whole, share = plan_for(costs, 4).rate, reached / plan.rate
    return [
        f"8 on 4, cascade; {whole:.1f} rows/s without",
        str(len(plan.cells)),
        str(Hosting.PER_CELL),
        f"{plan.rate:.1f}",
        f"{reached:.1f}",
        f"{share:.3f} ({verdict(share, CASCADE_TARGET)})",
    ]


def _connections(plan: Plan, more: int = 0) -> int:
    rows: int = max(sum(column) for column in zip(*plan.matrix, strict=True))
    return min((BATCHES_ON_THEIR_WAY + more) * rows, QUEUE_ROWS) // ROWS


def _body() -> NDArray[np.float32]:
    return np.random.default_rng(0).random((ROWS, *INPUT.shape), dtype=np.float32)


def _reached(
    config: RuntimeConfig, connections: int, side: str, effort: Effort, body: NDArray[np.float32] | None = None
) -> float:
    body = _body() if body is None else body
    with runtime(config) as (base, _):
        target = infer(base, config.name, body)
        load = {side: throughput(target, connections, effort.seconds, WARM)}
        return ROWS * median(alternate(load, effort.rounds)[side])


if __name__ == "__main__":
    main(simulated, seconds=40, rounds=1)
