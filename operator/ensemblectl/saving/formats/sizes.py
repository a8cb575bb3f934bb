"""Makes examples of sizes that the sample lacks, on which an export is checked.

An export may hold only the branch that one size takes. So it gets other batch sizes and lengths, and the sizes that
violate the exporter's own guards; see `authoring.guards`.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from typing import Any

from ensemble_runtime.programs.functions.pickled.member import predict_rows
from ensemble_runtime.programs.transforms.base import Tensors
from ensemblectl.importing.authoring.dimensions import MAX_CHECKED_BYTES, MAX_CHECKED_ROWS, Axis, Dimension
from ensemblectl.saving.formats.stored import Example, MemberTask, UnsuitableError

_SHORT_LENGTH = 3
_SEVERAL_ROWS = 3


def list_batch_dimensions(task: MemberTask) -> list[Dimension]:
    """Return the batch axis, unless the member always gets one row."""
    if task.layout.runs_alone:
        return []
    return [Dimension([Axis(spec.name, 0) for spec in task.inputs], MAX_CHECKED_ROWS)]


def list_length_dimensions(task: MemberTask) -> list[Dimension]:
    """Return the variable axes of a row. Those that are equal in all examples form one dimension."""
    limits = {spec.name: spec.max_length for spec in task.inputs}
    axes_by_sizes: dict[tuple[int, ...], list[Axis]] = {}
    for spec in task.inputs:
        for position, declared in enumerate(spec.shape, start=1):
            if declared == -1:
                sizes = tuple(example.inputs[spec.name].shape[position] for example in task.examples)
                axes_by_sizes.setdefault(sizes, []).append(Axis(spec.name, position))
    return [Dimension(axes, limits[axes[0].tensor]) for axes in axes_by_sizes.values()]


def list_other_sizes(task: MemberTask, row: Tensors) -> list[Tensors]:
    """Return one row alone, in a batch, and with neighbouring, odd and extreme lengths."""
    inputs = [row]
    for batch in list_batch_dimensions(task):
        inputs.append(batch.resize(row, _SEVERAL_ROWS))

    shortest = row
    longest = row
    dimensions = list_length_dimensions(task)
    for dimension in dimensions:
        length = dimension.measure(row)
        odd_lengths = {(2 * length // 3) | 1, (3 * length // 2) | 1}
        for size in sorted({length - 1, length + 1, *odd_lengths} - {length}):
            if 1 <= size <= dimension.limit:
                inputs.append(dimension.resize(row, size))
        shortest = dimension.resize(shortest, _SHORT_LENGTH)
        longest = dimension.resize(longest, dimension.limit)
    return [*inputs, shortest, longest] if dimensions else inputs


def run_examples(task: MemberTask, inputs: Iterable[Tensors]) -> list[Example]:
    """Return an example for each of these inputs that the model accepts."""
    examples = []
    for tensors in inputs:
        outputs = task.prober.attempt(predict_rows, task.model.model, task.layout, tensors)
        if outputs is not None:
            examples.append(Example(tensors, list(outputs.values())))
    return examples


def add_guard_examples(task: MemberTask, program: Any) -> MemberTask:
    """Return the task with further examples, whose sizes violate the guards of an `ExportedProgram`.

    Raises:
        UnsuitableError: Such an example is too large or too slow to run.
    """
    from ensemblectl.importing.authoring.guards import Guards  # it imports torch, which `save` must not need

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
