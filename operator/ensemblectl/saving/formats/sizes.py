"""Makes inputs of sizes that the sample lacks, because an export may hold only the branch that one size takes."""

from __future__ import annotations

from collections.abc import Iterable

from ensemble_runtime.programs.functions.pickled.member import predict_rows
from ensemble_runtime.programs.transforms.base import Tensors
from ensemblectl.importing.authoring.dimensions import MAX_CHECKED_ROWS, Axis, Dimension
from ensemblectl.saving.formats.stored import Example, Task

_SHORT_LENGTH = 3
_SEVERAL_ROWS = 3


def list_batch_dimensions(task: Task) -> list[Dimension]:
    """Return the batch axis, unless the member always gets one row."""
    if task.layout.runs_alone:
        return []
    return [Dimension([Axis(spec.name, 0) for spec in task.inputs], MAX_CHECKED_ROWS)]


def list_length_dimensions(task: Task) -> list[Dimension]:
    """Return the variable axes of a row. Those that are equal in all examples form one dimension."""
    limits = {spec.name: spec.max_length for spec in task.inputs}
    axes_by_sizes: dict[tuple[int, ...], list[Axis]] = {}
    for spec in task.inputs:
        for position, declared in enumerate(spec.shape, start=1):
            if declared == -1:
                sizes = tuple(example.inputs[spec.name].shape[position] for example in task.examples)
                axes_by_sizes.setdefault(sizes, []).append(Axis(spec.name, position))
    return [Dimension(axes, limits[axes[0].tensor]) for axes in axes_by_sizes.values()]


def list_other_sizes(task: Task, row: Tensors) -> list[Tensors]:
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


def run_examples(task: Task, inputs: Iterable[Tensors]) -> list[Example]:
    """Return an example for each of these inputs that the model accepts."""
    examples = []
    for tensors in inputs:
        outputs = task.prober.attempt(predict_rows, task.model.model, task.layout, tensors)
        if outputs is not None:
            examples.append(Example(tensors, list(outputs.values())))
    return examples
