"""Decides whether tensors can hold what a member takes and returns, also for records that the sample lacks."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

import numpy as np

from ensemble_runtime.config.member import TEXT_BYTES
from ensemble_runtime.programs.functions.layout import Structure, Value
from ensemble_runtime.programs.transforms.base import Array, Tensors
from ensemblectl.saving.errors import SaveError
from ensemblectl.saving.reading.columns import find_datatype, merge_shapes
from ensemblectl.saving.reading.definition import Kind, Model
from ensemblectl.saving.running.plain import Flat, PlainEnsemble, Run
from ensemblectl.saving.tensors.arguments import declare_arguments, measure_length, stretch_rows
from ensemblectl.saving.tensors.members import Batching, predict_tensors

_LONG_TEXT_BYTES = TEXT_BYTES // 8
_MAX_OUTPUT_TENSORS = 48
"""A manifest has at most 64 outputs for all members."""


def has_related_lengths(plain: PlainEnsemble, function: int, layout: Value, rows: Sequence[Tensors]) -> bool:
    """Return whether a member rejects a row whose variable axes are equally long, on which a server measures it."""
    if any(leaf.columns for leaf in layout.leaves):
        return False
    specs = declare_arguments(layout, rows, float_dtype=None, needs_examples=False)
    if sum(spec.shape.count(-1) for spec in specs) < 2:
        return False
    stretched = stretch_rows(specs, rows[0], measure_length(specs, rows[0]))
    if all(values.shape[1:] == rows[0][name].shape[1:] for name, values in stretched.items()):
        return False
    models = plain.definition.list_models(function)
    return any(plain.prober.attempt(predict_tensors, plain, model, layout, stretched) is None for model in models)


def has_irregular_output(plain: PlainEnsemble, model: Model, batching: Batching, runs: Sequence[Run]) -> bool:
    """Return whether the structure or the sizes of a member's output may depend on the values of a record."""
    outputs = [run.outputs[model.name] for run in runs]
    if model.is_bare_estimator:
        return any(flat.structure.has_objects for flat in outputs)
    if not _can_be_tensors(outputs):
        return True
    if is_scripted(model):  # it cannot be stored as a Python member
        return False
    if _has_varying_sizes(model, runs):
        return True
    # A detector or a decoder may have reached its cap in every record of the sample.
    has_tokens = any(values.ndim == 2 and values.dtype.kind in "iO" for values in outputs[0].leaves)
    if batching.is_rowwise and not has_tokens:
        return False
    if model.kind is not Kind.TORCH:
        return model.kind is Kind.CALLABLE
    from ensemblectl.saving.tensors.unbatched.torch_sizes import SizeWatch  # it imports torch

    watch = SizeWatch(model.model)
    plain.predict(replace(model, model=watch.call), runs[0].arguments[model.function])
    return bool(watch.has_read_values)


def is_scripted(model: Model) -> bool:
    """Return whether a part of a member is TorchScript, whose operations Python cannot observe."""
    if model.kind is not Kind.TORCH:
        return False
    import torch

    return any(isinstance(part, torch.jit.ScriptModule) for part in model.unwrapped.modules())


def _can_be_tensors(outputs: Sequence[Flat]) -> bool:
    first = outputs[0]
    if not 1 <= len(first.leaves) <= _MAX_OUTPUT_TENSORS or not _has_only_arrays(first.structure):
        return False
    if any(flat.structure != first.structure for flat in outputs):
        return False
    for arrays in zip(*(flat.leaves for flat in outputs), strict=True):
        try:
            find_datatype("output", arrays)
            merge_shapes("output", map(np.shape, arrays))
        except (SaveError, TypeError):
            return False
        if any(map(_has_long_text, arrays)):
            return False
    return True


def _has_long_text(values: Array) -> bool:
    return values.dtype.kind == "O" and any(len(text.encode()) > _LONG_TEXT_BYTES for text in values.flat)


def _has_only_arrays(structure: Structure) -> bool:
    return structure.value is None and all(map(_has_only_arrays, structure.children))


def _has_varying_sizes(model: Model, runs: Sequence[Run]) -> bool:
    """Return whether arguments of equal shapes have given outputs of different shapes."""
    known: dict[object, object] = {}
    for run in runs:
        arguments = tuple(map(np.shape, run.arguments[model.function].leaves))
        outputs = tuple(map(np.shape, run.outputs[model.name].leaves))
        if known.setdefault(arguments, outputs) != outputs:
            return True
    return False
