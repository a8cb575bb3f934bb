"""Adds the checks of the runtime's `backends.onnx.input_checks` to an export, as far as its examples pass them.

On CUDA a check has no effect. The ranges of the inputs that are indices therefore go into the member's domain.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import onnx
from onnx import helper

from ensemble_runtime.models.backends.onnx.graph import find_required_nodes, node_inputs
from ensemble_runtime.models.backends.onnx.input_checks import Checks, Operand, list_operands
from ensemble_runtime.programs.functions.layout import IndexRanges
from ensemble_runtime.programs.transforms.base import Array, Tensors
from ensemblectl.importing.authoring.onnx_file import OnnxFile


def add_input_checks(path: Path, examples: Sequence[Tensors]) -> dict[str, IndexRanges]:
    """Rewrite a file, and return the valid range of each input that is an index.

    A check that an example would fail is left out, because the network itself handles those values.
    """
    model = onnx.load(path, load_external_data=False)
    indices, floats = list_operands(model.graph)
    if not indices and not floats:
        return {}
    steps = _open_first_steps(model, [operand.name for operand in (*indices, *floats)])
    runs = [dict(zip(steps.outputs, steps.run(example), strict=True)) for example in examples]
    lowest = {name: _reduce_runs(np.minimum, runs, name) for name in steps.outputs}
    highest = {name: _reduce_runs(np.maximum, runs, name) for name in steps.outputs}
    indices = [operand for operand in indices if lowest[operand.name] >= 0]
    floats = [operand for operand in floats if math.isfinite(highest[operand.name] - lowest[operand.name])]
    ranges = _find_index_ranges(steps, indices, examples)

    checks = Checks(model.graph)
    for operand in indices:
        checks.reject_negative(operand)
    for operand in floats:
        checks.reject_nan(operand, runs[0][operand.name].dtype)
    path.write_bytes(model.SerializeToString())
    return ranges


def _reduce_runs(extreme: np.ufunc, runs: Sequence[Tensors], name: str) -> float:
    """Return the minimum or the maximum of 0 and a tensor's values in all runs. NaN propagates."""
    return float(extreme.reduce([extreme.reduce(run[name], axis=None, initial=0) for run in runs]))


def _open_first_steps(model: Any, names: Sequence[str]) -> OnnxFile:
    """Return a session that computes only some tensors of a model."""
    nodes = find_required_nodes(names, model.graph.node)
    needed = {name for node in nodes for name in node_inputs(node)}
    weights = [tensor for tensor in model.graph.initializer if tensor.name in needed]
    outputs = list(map(helper.make_empty_tensor_value_info, dict.fromkeys(names)))
    graph = helper.make_graph(nodes, "first steps", model.graph.input, outputs, weights)
    part = helper.make_model(graph, opset_imports=model.opset_import, ir_version=model.ir_version)
    part.functions.extend(model.functions)
    return OnnxFile(part.SerializeToString())


def _find_index_ranges(
    steps: OnnxFile, indices: Sequence[Operand], examples: Sequence[Tensors]
) -> dict[str, IndexRanges]:
    lookups = [operand for operand in indices if operand.table_rows]
    if not lookups:
        return {}
    zeros = {name: np.zeros_like(values) for name, values in examples[0].items()}
    ranges = {}
    for name in steps.inputs:
        has_columns = zeros[name].ndim > 1 and len({example[name].shape[-1] for example in examples}) == 1
        try:
            lowest, highest = _probe_ranges(steps, lookups, zeros, name, zeros[name].shape[-1] if has_columns else 1)
        except Exception:  # noqa: S112  # the first steps reject the probe, so only the graph checks this input
            continue
        if len(set(lowest)) == len(set(highest)) == 1:  # such as tokens, whose length `data` may not vary
            lowest, highest = lowest[:1], highest[:1]
        fits_examples = all(((lowest <= each[name]) & (each[name] < highest + 1)).all() for each in examples)
        if fits_examples and np.isfinite(highest).any():
            ranges[name] = tuple(zip(lowest.tolist(), highest.tolist(), strict=True))
    return ranges


def _probe_ranges(
    steps: OnnxFile, lookups: Sequence[Operand], zeros: Tensors, name: str, columns: int
) -> tuple[Array, Array]:
    """Return the lowest and the highest value of each column of an input, which is an index plus a constant offset.

    With its own number in each column, an index shows the column from which it comes.
    """
    runs = []
    for factor in range(3):
        numbered = zeros[name] + factor * np.arange(1, columns + 1)
        runs.append(dict(zip(steps.outputs, steps.run({**zeros, name: numbered}), strict=True)))

    lowest = np.full(columns, -np.inf)
    highest = np.full(columns, np.inf)
    for lookup in lookups:
        offsets, once, twice = (run[lookup.name].astype(np.int64) for run in runs)
        numbers = once - offsets
        is_copied = (twice - offsets == 2 * numbers) & (numbers >= 1) & (numbers <= columns)
        np.maximum.at(lowest, numbers[is_copied] - 1, -offsets[is_copied])
        np.minimum.at(highest, numbers[is_copied] - 1, lookup.table_rows - 1 - offsets[is_copied])
    return lowest, highest
