"""A model of the runtime's pipeline, shared by the queueing model and the simulation."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property

import numpy as np

from ensemble_operator.planner.model.instance import Floats, Instance, Matrix
from ensemble_operator.planner.model.simplex import SteadyState
from ensemble_operator.planner.model.throughput import compute_switching_seconds, compute_time_capacity


@dataclass(frozen=True)
class Cell:
    """It batches up to `limit` rows from its member's queue and shares its device with other cells."""

    device: int
    member: int
    limit: int
    share: float
    """Fraction of the member's rows that the plan assigns to this cell."""
    seconds: Floats
    """(limit + 1,) batch duration by row count, interpolated between the profiled batch sizes."""
    copying: float = 0.0
    """Additional transfer seconds of a full batch, during which the device runs other batches."""


@dataclass(frozen=True)
class Pipeline:
    """The cells of one matrix. A request is queued for every member, stage by stage in a cascade."""

    cells: tuple[Cell, ...]
    devices: int
    members: int
    loads: tuple[float, ...] = ()
    """Fraction of all rows that reach each member; 1 by default."""

    @cached_property
    def stages(self) -> tuple[tuple[float, frozenset[int]], ...]:
        """The cascade stages in order, each as (fraction of rows that reach it, members)."""
        loads = self.loads or (1.0,) * self.members
        stages: dict[float, set[int]] = {}
        for member, load in enumerate(loads):
            stages.setdefault(load, set()).add(member)
        return tuple((load, frozenset(stages[load])) for load in sorted(stages, reverse=True))


def build_pipeline(instance: Instance, matrix: Matrix, state: SteadyState) -> Pipeline:
    """Build the pipeline of a matrix in its steady state.

    Batch durations are scaled by the measured interference between co-located members. Small batches are most accurate
    if the instance was built with `every_batch`.
    """
    devices, members = matrix.shape
    copying = np.zeros(instance.seconds.shape) if instance.copying is None else instance.copying
    time_capacity = compute_time_capacity(instance, matrix)
    switching_seconds = compute_switching_seconds(instance, matrix, instance.type_of)
    cells = []
    for device, member, work in zip(state.cell_device, state.cell_member, state.work, strict=True):
        type_ = instance.type_of[device]
        option = matrix[device, member] - 1
        limit = int(instance.batch[type_, member, option])
        sizes, row_seconds = tabulate_row_seconds(instance, type_, member)
        batch_seconds = np.interp(np.arange(limit + 1), sizes, sizes * row_seconds)
        seconds = (batch_seconds + switching_seconds[device, member]) / time_capacity[device]
        cells.append(Cell(int(device), int(member), limit, float(work), seconds, float(copying[type_, member, option])))
    loads = np.broadcast_to(instance.load, members)
    return Pipeline(tuple(cells), devices, members, tuple(loads.tolist()))


def tabulate_row_seconds(instance: Instance, type_: int, member: int) -> tuple[Floats, Floats]:
    """Return a member's batch sizes on a type, in increasing order, and the seconds per row that reaches it."""
    options = instance.options[type_, member]
    sizes = instance.batch[type_, member, :options].astype(np.float64)
    seconds = instance.seconds[type_, member, :options]
    by_size = np.lexsort((seconds, sizes))
    # An instance without loads has a single 1 for all members.
    load = instance.load[member if len(instance.load) > 1 else 0]
    return sizes[by_size], seconds[by_size] / load
