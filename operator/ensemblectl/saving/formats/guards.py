"""Adds the sizes that violate the exporter's guards to the examples of a member; see `authoring.guards`."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from ensemble_runtime.programs.transforms.base import Tensors
from ensemblectl.importing.authoring.dimensions import MAX_CHECKED_BYTES
from ensemblectl.importing.authoring.guards import Guards
from ensemblectl.saving.formats.sizes import (
    list_batch_dimensions,
    list_length_dimensions,
    run_examples,
)
from ensemblectl.saving.formats.stored import Task, UnsuitableError


def add_guard_examples(task: Task, program: Any) -> Task:
    """Return the task with further examples, whose sizes violate the guards of an `ExportedProgram`.

    Raises:
        UnsuitableError: Such an example is too large or too slow to run.
    """
    guards = Guards(program, [spec.name for spec in task.inputs])
    row = {name: values[:1] for name, values in task.examples[0].inputs.items()}

    inputs = []
    for dimension in list_length_dimensions(task):
        for size in guards.find_violations(dimension, includes_extremes=True):
            inputs.append(dimension.resize(row, size))
    for dimension in list_batch_dimensions(task):
        for size in guards.find_violations(dimension, includes_extremes=False):
            _check_batch_bytes(row, size)
            inputs.append(dimension.resize(row, size))

    timeouts = task.prober.timeouts
    examples = run_examples(task, inputs)
    if task.prober.timeouts > timeouts:
        raise UnsuitableError("it has a branch on a size, which takes too long to check")
    return replace(task, examples=[*task.examples, *examples])


def _check_batch_bytes(row: Tensors, rows: int) -> None:
    if rows * sum(values.nbytes for values in row.values()) > MAX_CHECKED_BYTES:
        raise UnsuitableError(f"it has a branch for batches of {rows} rows, which are too large to check")
