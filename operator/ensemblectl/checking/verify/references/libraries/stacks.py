"""Gives the members of higher stack levels their inputs: the user's rows, and the served predictions below them.

Each member is thus compared on its own, and a fault in one is not reported again for those above it.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

import numpy as np

from ensemble_runtime.config import Member, Predictions, TensorSpec
from ensemble_runtime.config.combining.stacking import level_inputs, stacked_output
from ensemblectl.checking.verify.commands import LibraryCheckRequest
from ensemblectl.checking.verify.references.libraries.base import Array
from ensemblectl.checking.verify.references.libraries.rows import UserRows


def list_member_inputs(request: LibraryCheckRequest, member: Member) -> tuple[TensorSpec, ...]:
    """Return the inputs that a member receives. The stacked ones all have names for their columns."""
    return tuple(map(_name_stacked_columns, level_inputs(request.inputs, member.level)))


def _name_stacked_columns(spec: TensorSpec) -> TensorSpec:
    if spec.stack is None or spec.columns:
        return spec
    return spec.model_copy(update={"columns": tuple(f"{spec.name}[{i}]" for i in range(spec.shape[0]))})


def add_stacked_columns(
    rows: UserRows, request: LibraryCheckRequest, member: Member, served: Mapping[str, Array]
) -> UserRows:
    """Return the rows with the stacked inputs that a member receives. They are 0 in the rows that were not served."""
    for spec in list_member_inputs(request, member):
        if spec.stack is None:
            continue
        import pandas

        values = np.zeros((rows.file.row_count, *spec.shape), spec.numpy)
        values[list(rows.file.rows)] = _average_groups(spec, request, served)
        columns = pandas.DataFrame(values, columns=spec.columns)
        rows = replace(
            rows,
            frame=pandas.concat([rows.frame, columns], axis=1),
            cells=None if rows.cells is None else pandas.concat([rows.cells, columns.astype(str)], axis=1),
            arrays=rows.arrays | {spec.name: values},
        )
    return rows


def _average_groups(spec: TensorSpec, request: LibraryCheckRequest, served: Mapping[str, Array]) -> Array:
    assert spec.stack is not None
    output = request.outputs[stacked_output(request.outputs)]
    are_logits = request.combination.of(output, request.outputs).predictions is Predictions.LOGITS
    means = []
    for group in spec.stack.groups:
        values = np.array([served[f"{output.name}@{name}"] for name in group])
        values = values.reshape(len(group), len(request.data.rows), -1)
        if are_logits:
            values = np.exp(values - values.max(axis=-1, keepdims=True))
            values /= values.sum(axis=-1, keepdims=True)
        mean = values.mean(axis=0)
        means.append(mean[:, list(spec.stack.elements)] if spec.stack.elements else mean)
    return np.hstack(means)
