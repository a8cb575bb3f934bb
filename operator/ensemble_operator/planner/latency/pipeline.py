"""A model of the runtime's pipeline, shared by the queueing model and the simulation."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property

import numpy as np

from ensemble_operator.planner.model.instance import Floats, Instance, Matrix
from ensemble_operator.planner.model.throughput import Steady, lost, time_capacity


@dataclass(frozen=True)
class Cell:
    """A worker, which batches up to `limit` rows from its member's queue and shares its device with other cells."""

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
        return tuple((load, _members_with_load(loads, load)) for load in sorted(set(loads), reverse=True))


def _members_with_load(loads: tuple[float, ...], load: float) -> frozenset[int]:
    return frozenset(member for member, own in enumerate(loads) if own == load)


def pipeline(instance: Instance, matrix: Matrix, state: Steady) -> Pipeline:
    """Build the pipeline of a matrix in its steady state.

    Batch durations are scaled by the measured interference between co-located members. Small batches are most accurate
    if the instance was built with `every_batch`.
    """
    copying = np.zeros(instance.seconds.shape) if instance.copying is None else instance.copying
    share, later = time_capacity(instance, matrix), lost(instance, matrix, instance.type_of)
    loads = np.broadcast_to(instance.load, matrix.shape[1])
    cells = []
    for d, m, part in zip(state.cell_device, state.cell_member, state.work, strict=True):
        kind, option = instance.type_of[d], matrix[d, m] - 1
        known = range(int(instance.options[kind, m]))
        points = sorted((int(instance.batch[kind, m, k]), float(instance.seconds[kind, m, k])) for k in known)
        rows, each = np.array(points).T
        each = each / loads[m]
        limit = int(instance.batch[kind, m, option])
        seconds = (np.interp(np.arange(limit + 1), rows, rows * each) + later[d, m]) / share[d]
        cells.append(Cell(int(d), int(m), limit, float(part), seconds, float(copying[kind, m, option])))
    return Pipeline(tuple(cells), len(matrix), matrix.shape[1], tuple(loads.tolist()))
