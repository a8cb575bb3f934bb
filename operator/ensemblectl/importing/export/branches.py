"""Checks an export at the sizes that violate the exporter's guards, because its file holds one side of each branch."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import Any

import torch

from ensemble_runtime.checks import tolerances
from ensemble_runtime.checks.outputs import relative_difference
from ensemble_runtime.config import TensorSpec
from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.programs.transforms.base import Array, Tensors
from ensemblectl.importing.authoring.dimensions import MAX_CHECKED_BYTES, MAX_CHECKED_ROWS, Axis, Dimension
from ensemblectl.importing.authoring.guards import Guards
from ensemblectl.importing.authoring.onnx_file import OnnxFile
from ensemblectl.importing.authoring.torch_export import DynamicAxes, TorchExport

_DEFAULT_MAX_LENGTH: int = TensorSpec.model_fields["max_length"].default


def check_branches(export: TorchExport, program: Any, graph: OnnxFile, warn: Callable[[str], None]) -> None:
    """Compare the graph with the module wherever its `ExportedProgram` may have frozen a branch.

    A size that the graph rejects gives no wrong result, so it causes only a warning.

    Raises:
        ModelInvalidError: The graph returns other values than the module.
    """
    rejected = []
    for inputs in _list_violating_inputs(export, program, warn):
        expected = _run_module(export.module, inputs)
        if expected is None:
            continue
        shapes = ", ".join(str(list(values.shape)) for values in inputs.values())
        try:
            found = graph.run(inputs)
        except Exception:  # the exceptions of ONNX Runtime have no common base
            rejected.append(shapes)
            continue
        if relative_difference(expected, found) > tolerances.FP32.relative:
            raise ModelInvalidError(
                f"export validation failed: the model has a branch on a size, and its outputs differ for inputs of "
                f"shape {shapes}; fix the length with --shape, or pass the model to `ensemblectl.save`"
            )
    if rejected:
        warn(f"unlike the model, the export fails for some sizes, such as inputs of shape {rejected[0]}")


def _list_violating_inputs(export: TorchExport, program: Any, warn: Callable[[str], None]) -> Iterator[Tensors]:
    guards = Guards(program, list(export.inputs))
    row = {name: tensor[:1].numpy() for name, tensor in zip(export.inputs, export.example, strict=True)}
    for dimension in _list_length_dimensions(export.inputs, row):
        for length in guards.find_violations(dimension, includes_extremes=True):
            yield dimension.resize(row, length)

    batch = Dimension([Axis(name, 0) for name in row], MAX_CHECKED_ROWS)
    row_bytes = sum(values.nbytes for values in row.values())
    for rows in guards.find_violations(batch, includes_extremes=False):
        if rows > 1 and rows * row_bytes > MAX_CHECKED_BYTES:
            warn(f"the model may have a branch for batches of {rows} rows, which are too large to check")
            return
        yield batch.resize(row, rows)


def _list_length_dimensions(inputs: Mapping[str, DynamicAxes], row: Tensors) -> list[Dimension]:
    """Return the variable axes of a row. Those with one name vary together."""
    axes_by_name: dict[str, list[Axis]] = {}
    for tensor, names in inputs.items():
        for position, name in names.items():
            if position > 0:
                axes_by_name.setdefault(name, []).append(Axis(tensor, position))

    dimensions = []
    for axes in axes_by_name.values():
        traced_length = row[axes[0].tensor].shape[axes[0].position]
        # No manifest has set a limit yet. A sound is longer than the default.
        dimensions.append(Dimension(axes, max(_DEFAULT_MAX_LENGTH, 2 * traced_length)))
    return dimensions


def _run_module(module: Any, inputs: Tensors) -> list[Array] | None:
    """Return the module's outputs, or None if it has no result for inputs of this size."""
    try:
        with torch.no_grad():
            outputs = module(*map(torch.tensor, inputs.values()))
    except Exception:  # the user's code may raise anything
        return None
    if any(output.isnan().any() for output in outputs):
        return None
    return [output.numpy() for output in outputs]
