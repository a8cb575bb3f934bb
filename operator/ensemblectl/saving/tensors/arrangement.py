"""Arranges the values of plain Python as rows of tensors, and serializes those that do not fit.

A graph has no batch axis, and the structure of a detector's output depends on its input. Such a member is called once
for each record, as in the notebook, and is not exported. Its values travel serialized, so that the rest of `save` sees
only tensors. The choice must also hold for records that the sample lacks.

A record without rows, such as a photo without faces, does not cost a network its export: it gets a row of padding.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from operator import is_not

import numpy as np

from ensemble_runtime.config.member import TEXT_BYTES
from ensemble_runtime.errors import DataError
from ensemble_runtime.models.backends.checks import summarize_error
from ensemble_runtime.programs.functions.layout import Structure, Value
from ensemble_runtime.programs.functions.structures import pad_rows, serialize, to_array
from ensemble_runtime.programs.functions.tensors.values import encode_leaves
from ensemble_runtime.programs.transforms.base import Array, Tensors
from ensemblectl.saving.errors import SaveError
from ensemblectl.saving.reading.columns import find_datatype, merge_shapes
from ensemblectl.saving.reading.definition import Definition, Kind, LiveModel
from ensemblectl.saving.running.plain import EnsembleRun, Flat, PlainEnsemble
from ensemblectl.saving.tensors.arguments import declare_arguments, describe_arguments, measure_length, stretch_rows
from ensemblectl.saving.tensors.members import Batching, predict_tensors, probe_batching
from ensemblectl.saving.tensors.outputs import ObservedOutputs
from ensemblectl.saving.tensors.row_sizes import is_oversized

_UNBATCHED = Batching(has_batch_axis=False, is_rowwise=False)

_LONG_TEXT_BYTES = TEXT_BYTES // 8
_MAX_OUTPUT_TENSORS = 48
"""A manifest has at most 64 outputs for all members."""


@dataclass(frozen=True)
class Arrangement:
    """The runs as rows of the pipeline."""

    runs: Sequence[EnsembleRun]
    """With the serialized values in place of the user's."""
    arguments: Sequence[Value]
    """The layout of each function's result."""
    rows: Sequence[Tensors]
    """The members' inputs in each run."""
    batchings: Mapping[str, Batching]
    packs_rows: bool

    @property
    def has_any_counts(self) -> bool:
        """Whether some output may have lengths that no run shows."""
        return any(each.serializes_output or each.has_any_count for each in self.batchings.values())

    def describe_member(self, model: LiveModel, growth: float | None) -> ObservedOutputs:
        """Return a member's outputs for `rows`."""
        batching = self.batchings[model.name]
        is_wrapped = self.packs_rows or not batching.has_batch_axis
        runs_alone = self.packs_rows or not batching.is_rowwise
        outputs = []
        for run in self.runs:
            flat = run.outputs[model.name]
            leaves = flat.leaves if runs_alone else [pad_rows(values, run.rows) for values in flat.leaves]
            outputs.append(Flat(flat.structure, leaves))
        return ObservedOutputs(model, outputs, is_wrapped, runs_alone, growth, batching.has_any_count)


@dataclass(frozen=True)
class _Arguments:
    """The results of one function in all runs."""

    values: Sequence[Flat]
    layout: Value
    rows: Sequence[Tensors]


def arrange_runs(plain: PlainEnsemble, runs: Sequence[EnsembleRun], sample_runs: int) -> Arrangement:
    """Choose between tensors and serialization for each value. The runs after `sample_runs` are probes.

    Raises:
        SaveError: A value cannot travel either way, or only a probe does not fit the tensors of an exportable model.
    """
    padded = [_pad_empty_run(plain, run) for run in runs]
    if any(map(is_not, padded, runs)):
        arrangement = _arrange_runs(plain, padded, sample_runs)
        if all(batching.is_rowwise for batching in arrangement.batchings.values()):  # a server pads only for these
            return arrangement
    return _arrange_runs(plain, runs, sample_runs)


def _arrange_runs(plain: PlainEnsemble, runs: Sequence[EnsembleRun], sample_runs: int) -> Arrangement:
    definition = plain.definition
    functions = []
    batchings: dict[str, Batching] = {}
    for function in range(len(definition.functions)):
        arguments, own_batchings = _arrange_function(plain, function, runs, sample_runs)
        functions.append(arguments)
        batchings |= own_batchings

    outputs = {}
    for model in definition.models:
        values = [run.outputs[model.name] for run in runs]
        is_serialized = batchings[model.name].serializes_output
        outputs[model.name] = _serialize_all(f"member '{model.name}'", values) if is_serialized else values

    arranged = []
    for index, run in enumerate(runs):
        own_outputs = {name: values[index] for name, values in outputs.items()}
        arranged.append(replace(run, arguments=[each.values[index] for each in functions], outputs=own_outputs))
    packs_rows = _needs_packing(definition, batchings, arranged)
    rows = [_join_rows(functions, index, None if packs_rows else run.rows) for index, run in enumerate(arranged)]
    return Arrangement(arranged, [each.layout for each in functions], rows, batchings, packs_rows)


def _arrange_function(
    plain: PlainEnsemble, function: int, runs: Sequence[EnsembleRun], sample_runs: int
) -> tuple[_Arguments, dict[str, Batching]]:
    definition = plain.definition
    models = definition.list_models(function)
    values = [run.arguments[function] for run in runs]
    # One row of a ragged batch looks regular, and a Python member that gets single rows gains little from tensors.
    are_python = all(model.kind is Kind.CALLABLE or model.preprocess is not None for model in models)
    skips_tensors = definition.takes_single_rows and are_python
    skips_tensors |= not definition.is_batched and is_oversized(values, sample_runs)
    arguments = None if skips_tensors else _try_tensors(definition, function, values, sample_runs)
    if arguments is not None:
        batchings = {model.name: _probe_member(plain, model, arguments, runs[:sample_runs]) for model in models}
        if definition.is_batched or _can_gain_from_tensors(plain, function, arguments, list(batchings.values())):
            return arguments, batchings

    serialized = _serialize_all(f"function '{definition.functions[function].name}'", values)
    single_rows = [Flat(flat.structure, [leaf[np.newaxis] for leaf in flat.leaves]) for flat in serialized]
    batchings = {model.name: _describe_unbatched(definition, model, runs) for model in models}
    return _encode_arguments(definition, function, single_rows), batchings


def _try_tensors(definition: Definition, function: int, values: Sequence[Flat], sample_runs: int) -> _Arguments | None:
    """Return a function's results as tensors, or None if they must be serialized."""
    try:
        return _encode_arguments(definition, function, values)
    except SaveError:
        if definition.is_batched:
            raise
        # A synthetic record is no reason to forgo an export.
        may_be_exported = any(model.kind is not Kind.CALLABLE for model in definition.list_models(function))
        has_probes = len(values) > sample_runs
        if may_be_exported and has_probes and _try_tensors(definition, function, values[:sample_runs], sample_runs):
            raise
        return None


def _encode_arguments(definition: Definition, function: int, values: Sequence[Flat]) -> _Arguments:
    subject = f"function '{definition.functions[function].name}'"
    needs_single_rows = definition.combine is None and not definition.is_batched
    for flat in values:
        if not flat.has_rows or (needs_single_rows and flat.rows > 1):
            raise SaveError(f"{subject}: its result has no batch axis")
    try:
        layout = describe_arguments(definition, function, values)
        return _Arguments(values, layout, [encode_leaves(layout, flat.leaves) for flat in values])
    except (DataError, TypeError, ValueError) as error:
        raise SaveError(f"the result of the preprocessing cannot travel to a member: {error}") from error


def _probe_member(
    plain: PlainEnsemble, model: LiveModel, arguments: _Arguments, runs: Sequence[EnsembleRun]
) -> Batching:
    batching = probe_batching(plain, model, arguments.layout, arguments.rows)
    if not plain.has_free_outputs:
        return batching
    if _has_irregular_output(plain, model, batching, runs):
        return replace(_UNBATCHED, serializes_output=True)
    if not batching.has_batch_axis and _is_scripted(model):
        return replace(batching, has_any_count=True)
    return batching


def _can_gain_from_tensors(
    plain: PlainEnsemble, function: int, arguments: _Arguments, batchings: Sequence[Batching]
) -> bool:
    """Return whether some member may be exported or batched. Otherwise, tensors would only limit the records."""
    if all(batching.serializes_output for batching in batchings):
        return False
    are_rowwise = all(batching.is_rowwise for batching in batchings)
    return not (are_rowwise and _has_related_lengths(plain, function, arguments.layout, arguments.rows))


def _describe_unbatched(definition: Definition, model: LiveModel, runs: Sequence[EnsembleRun]) -> Batching:
    if not definition.has_rule:
        return replace(_UNBATCHED, serializes_output=True)
    row_counts = {values.shape[:1] for run in runs for values in run.outputs[model.name].leaves}
    has_batch_axis = row_counts == {(1,)}
    return Batching(has_batch_axis, is_rowwise=False)


def _serialize_all(subject: str, values: Sequence[Flat]) -> list[Flat]:
    """Return the values as tensors, with one structure that has the classes of all."""
    classes: dict[str, type] = {}
    try:
        tensors = [serialize(flat.structure, flat.leaves, classes) for flat in values]
        structure = Structure(kind="serialized", classes=tuple(classes.values()))
        serialized = [Flat(structure, leaves) for leaves in tensors]
        serialized[0].copy_value()
    except Exception as error:  # an object's own methods may raise anything
        raise SaveError(f"{subject}: its result cannot be sent to another process: {summarize_error(error)}") from error
    return serialized


def _needs_packing(definition: Definition, batchings: Mapping[str, Batching], runs: Sequence[EnsembleRun]) -> bool:
    """Return whether some model must see all rows of an item together, and no other rows."""
    irregular = [name for name, batching in batchings.items() if not batching.is_rowwise]
    if irregular and definition.is_batched and definition.combine is not None:
        raise SaveError(
            f"member '{irregular[0]}' does not return one independent row for each row, which batched=True needs; "
            "write the functions for one record, and omit `batched`"
        )
    return bool(irregular) and any(run.rows > len(run.sample.records) for run in runs)


def _join_rows(functions: Sequence[_Arguments], run: int, count: int | None) -> Tensors:
    """Return the inputs of all members as so many rows, or without a count packed into one."""
    tensors: dict[str, Array] = {}
    for arguments in functions:
        for name, values in arguments.rows[run].items():
            tensors[name] = values[np.newaxis] if count is None else pad_rows(values, count)
    return tensors


def _has_related_lengths(plain: PlainEnsemble, function: int, layout: Value, rows: Sequence[Tensors]) -> bool:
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


def _has_irregular_output(
    plain: PlainEnsemble, model: LiveModel, batching: Batching, runs: Sequence[EnsembleRun]
) -> bool:
    """Return whether the structure or the sizes of a member's output may depend on the values of a record."""
    outputs = [run.outputs[model.name] for run in runs]
    if model.is_bare_estimator:
        return any(flat.structure.has_objects for flat in outputs)
    if not _can_be_tensors(outputs):
        return True
    if _is_scripted(model):  # it cannot be stored as a Python member
        return False
    if _has_varying_sizes(model, runs):
        return True
    # A detector or a decoder may have reached its cap in every record of the sample.
    has_tokens = any(values.ndim == 2 and values.dtype.kind in "iO" for values in outputs[0].leaves)
    if batching.is_rowwise and not has_tokens:
        return False
    if model.kind is not Kind.TORCH:
        return model.kind is Kind.CALLABLE
    from ensemblectl.saving.tensors.torch_watches import SizeWatch  # it imports torch

    watch = SizeWatch(model.model)
    plain.predict(replace(model, model=watch.call), runs[0].arguments[model.function])
    return bool(watch.has_read_values)


def _is_scripted(model: LiveModel) -> bool:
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


def _has_varying_sizes(model: LiveModel, runs: Sequence[EnsembleRun]) -> bool:
    """Return whether arguments of equal shapes have given outputs of different shapes."""
    known: dict[object, object] = {}
    for run in runs:
        arguments = tuple(map(np.shape, run.arguments[model.function].leaves))
        outputs = tuple(map(np.shape, run.outputs[model.name].leaves))
        if known.setdefault(arguments, outputs) != outputs:
            return True
    return False


def _pad_empty_run(plain: PlainEnsemble, run: EnsembleRun) -> EnsembleRun:
    """Return a run as a server computes it: a network without rows gets one of zeros, whose output is discarded.

    The run itself is returned if it has no such member, or if the padding would not reproduce it.
    """
    models = [model for model in plain.definition.models if run.arguments[model.function].is_empty]
    can_be_padded = all(model.is_network and run.outputs[model.name].is_empty for model in models)
    if not models or not can_be_padded or plain.definition.combine is None:
        return run

    def pad() -> EnsembleRun:
        arguments = [_add_zero_row(flat) if flat.is_empty else flat for flat in run.arguments]
        outputs = {model.name: plain.predict(model, arguments[model.function]) for model in models}
        return replace(run, arguments=arguments, outputs={**run.outputs, **outputs})

    return plain.prober.attempt(pad) or run


def _add_zero_row(flat: Flat) -> Flat:
    return Flat(flat.structure, [pad_rows(to_array(leaf), 1) for leaf in flat.leaves])
