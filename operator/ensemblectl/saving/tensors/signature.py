"""Derives all tensors and layouts of an ensemble from its runs in plain Python."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cache, partial

from ensemble_runtime.config import TensorSpec
from ensemble_runtime.config.transforms.base import ItemSpec
from ensemble_runtime.models.backends.checks import summarize_error
from ensemble_runtime.programs.functions.layout import EnsembleLayout, FunctionLayout, MemberLayout, Record, Value
from ensemble_runtime.programs.transforms.base import Tensors, take_row
from ensemblectl.importing.authoring.typical_values import add_typical_numbers
from ensemblectl.saving.reading.sample import declare_record
from ensemblectl.saving.running.plain import EnsembleRun, PlainEnsemble
from ensemblectl.saving.tensors.arguments import (
    choose_length_limit,
    declare_arguments,
    declare_serialized,
    measure_length,
    stretch_rows,
)
from ensemblectl.saving.tensors.arrangement import arrange_runs
from ensemblectl.saving.tensors.members import find_max_length, predict_tensors
from ensemblectl.saving.tensors.outputs import ObservedOutputs, allow_any_count, declare_outputs, declare_results
from ensemblectl.saving.tensors.probes import Probes
from ensemblectl.saving.tensors.row_sizes import Shape, drop_oversized_probes


@dataclass(frozen=True)
class SavedSignature:
    """The tensors of a saved ensemble, and the runs that they are derived from."""

    layout: EnsembleLayout
    record: Sequence[ItemSpec]
    inputs: Sequence[TensorSpec]
    outputs: Sequence[TensorSpec]
    results: Sequence[ItemSpec] | None
    """None without a combine function."""
    runs: Sequence[EnsembleRun]
    verified_runs: int
    """The number of the first `runs` whose results are stored. The others only show which sizes vary."""
    rows: Sequence[Tensors]
    """The members' inputs in each run."""
    members: Sequence[ObservedOutputs]
    truncated_inputs: set[str]
    """The inputs whose limit is the length at which their function truncates texts."""
    takes_batches: bool
    """Whether the functions may get several records at once."""
    has_transform: bool = True
    """If not, `inputs` are those of `record`, and the arguments in `layout` no longer name them; see `direct`."""

    @property
    def is_batched(self) -> bool:
        """Whether the server can call the functions with the records of several requests."""
        if not self.takes_batches or any(spec.is_file for spec in self.record):
            return False
        if not all(spec.fixed for spec in self.results or ()):
            return False
        # Records that get other dtypes are preprocessed apart, and their rows could then differ in length.
        has_groups = any(column.has_varying_dtype for column in self.layout.record.columns)
        return not has_groups or all(spec.fixed for spec in self.inputs)


def derive_signature(
    plain: PlainEnsemble, record: Record, runs: Sequence[EnsembleRun], probes: Probes, warnings: list[str]
) -> SavedSignature:
    """Derive the signature from the runs on the sample, and from those kinds of probes that tensors can express.

    Raises:
        SaveError: The sample itself cannot be expressed in tensors.
    """
    cause = None
    resized = drop_oversized_probes(runs, probes.resized)
    if len(resized) < len(probes.resized):
        warnings.append("a short axis of the members' rows keeps its size in `data`, because another is far longer")
        probes = replace(probes, resized=resized, longest_text=None)
    for kept in probes.list_subsets():
        try:
            signature = _derive(plain, record, [*runs, *kept.missing], kept)
        except Exception as error:  # the result for a synthetic record may be anything
            if not kept.missing and not kept.resized:
                raise
            cause = cause or summarize_error(error).removeprefix("SaveError: ")
            continue
        if len(kept.missing) < len(probes.missing):
            warnings.append(f"a record with other missing values than those in `data` may fail: {cause}")
        if len(kept.resized) < len(probes.resized):
            warnings.append(f"a record of another size than those in `data` may fail: {cause}")
        return signature
    raise AssertionError("the last subset has no probes")


@dataclass(frozen=True)
class _Inputs:
    """The tensors that hold the result of one preprocessing function."""

    specs: Sequence[TensorSpec]
    growth: float | None = None
    """See `ObservedOutputs.growth`."""
    is_truncated: bool = False
    longest_shapes: Mapping[str, Sequence[Shape]] = field(default_factory=dict)
    """By model; see `ObservedOutputs.longest_shapes`."""


def _derive(plain: PlainEnsemble, record: Record, verified: Sequence[EnsembleRun], probes: Probes) -> SavedSignature:
    definition = plain.definition
    plain_runs = [*verified, *probes.resized]
    arrangement = arrange_runs(plain, plain_runs, len(verified) - len(probes.missing))
    runs = arrangement.runs
    arguments = arrangement.arguments
    rows = arrangement.rows
    packs_rows = arrangement.packs_rows

    inputs = []
    specs: list[TensorSpec] = []
    truncated: set[str] = set()
    for index, layout in enumerate(arguments):
        inputs.append(_limit_inputs(plain, index, layout, rows, probes, packs_rows))
        specs += inputs[-1].specs
        if inputs[-1].is_truncated:
            truncated.update(layout.tensors)

    members = []
    for model in definition.models:
        own_inputs = inputs[model.function]
        member = arrangement.describe_member(model, own_inputs.growth)
        members.append(replace(member, longest_shapes=own_inputs.longest_shapes.get(model.name, ())))
    outputs, output_layouts = declare_outputs(members, is_shared=definition.has_rule)

    ensemble = _build_layout(plain, record, arguments, members, output_layouts, packs_rows)
    plain_results = [result for run in runs for result in run.results]
    results = declare_results(plain_results, probes.results) if definition.combine else None
    items = _declare_items(record, plain_runs, probes)
    if results is not None and arrangement.has_any_counts:
        results = list(map(allow_any_count, results))
    return SavedSignature(
        ensemble,
        items,
        specs,
        outputs,
        results,
        runs,
        len(verified),
        rows,
        members,
        truncated,
        takes_batches=definition.is_batched,
    )


def _declare_items(record: Record, runs: Sequence[EnsembleRun], probes: Probes) -> list[ItemSpec]:
    # Probes are copies of one record, whose numbers would then seem to be typical.
    probe_ids = set(map(id, (*probes.missing, *probes.resized)))
    # With `predict`, a record may have several runs.
    unchanged = list({id(run.sample): run.sample for run in runs if id(run) not in probe_ids}.values())
    specs = list(declare_record(record, [run.sample for run in runs]))
    specs[0] = specs[0].model_copy(update={"json_only_keys": record.other_keys or None})
    records = [values for sample in unchanged for values in sample.records]
    return [add_typical_numbers(spec, records) for spec in specs]


def _limit_inputs(
    plain: PlainEnsemble, function: int, layout: Value, rows: Sequence[Tensors], probes: Probes, packs_rows: bool
) -> _Inputs:
    """Declare a function's tensors, with the limit of their variable axes."""
    if layout.is_serialized:
        return _Inputs([declare_serialized(name, [tensors[name] for tensors in rows]) for name in layout.tensors])
    specs = _declare_inputs(plain, function, layout, rows)
    lengths = [measure_length(specs, tensors) for tensors in rows]
    longest = max(lengths)
    if not longest:
        return _Inputs(specs)
    is_truncated = probes.longest_text is not None and _is_truncated(specs, rows)
    limit = longest
    measure_outputs = cache(partial(_measure_outputs, plain, function, layout, specs, rows[0], packs_rows))
    if not is_truncated:
        sample_runs = len(rows) - len(probes.resized)
        limit = choose_length_limit(specs, rows, sample_runs)
        works = max(length for length in lengths if length <= limit)
        limit = find_max_length(lambda length: bool(measure_outputs(length)), works, limit, plain.prober)
    limited = [spec if spec.fixed else spec.model_copy(update={"max_length": limit}) for spec in specs]
    longest_shapes = measure_outputs(limit) if limit > longest else {}
    return _Inputs(limited, limit / longest, is_truncated, longest_shapes)


def _build_layout(
    plain: PlainEnsemble,
    record: Record,
    arguments: Sequence[Value],
    members: Sequence[ObservedOutputs],
    outputs: Sequence[Value],
    packs_rows: bool,
) -> EnsembleLayout:
    member_layouts = []
    for member, output in zip(members, outputs, strict=True):
        model = member.model
        member_layouts.append(
            MemberLayout(
                name=model.name,
                member=model.member,
                call=plain.calls[model.name],
                arguments=arguments[model.function],
                output=output,
                runs_alone=member.runs_alone,
                packs_rows=packs_rows,
                wraps_output=member.is_wrapped,
            )
        )
    functions = [
        FunctionLayout(name=function.name, arguments=layout, selection=function.selection)
        for function, layout in zip(plain.definition.functions, arguments, strict=True)
    ]
    return EnsembleLayout(
        record=record,
        functions=tuple(functions),
        members=tuple(member_layouts),
        takes_frames=plain.definition.takes_frames,
        keeps_state=plain.keeps_state,
        predict=plain.definition.predict,
        packs_rows=packs_rows,
    )


def _declare_inputs(plain: PlainEnsemble, function: int, layout: Value, rows: Sequence[Tensors]) -> list[TensorSpec]:
    models = plain.definition.list_models(function)
    float_dtypes = {plain.calls[model.name].float_dtype for model in models}
    float_dtype = float_dtypes.pop() if len(float_dtypes) == 1 else None
    needs_examples = not all(model.is_network for model in models)
    return declare_arguments(layout, rows, float_dtype=float_dtype, needs_examples=needs_examples)


def _is_truncated(specs: Sequence[TensorSpec], rows: Sequence[Tensors]) -> bool:
    """Return whether the last run, that of a very long text, has the greatest length of each variable input."""
    for spec in specs:
        lengths = [measure_length([spec], tensors) for tensors in rows]
        # If lengthening the text has changed nothing, the length has another cause.
        if not spec.fixed and (lengths[-1] < max(lengths) or lengths[-1] == lengths[0]):
            return False
    return True


def _measure_outputs(
    plain: PlainEnsemble,
    function: int,
    layout: Value,
    specs: Sequence[TensorSpec],
    example: Tensors,
    packs_rows: bool,
    length: int,
) -> dict[str, list[Shape]]:
    """Return the shapes of each model's outputs for inputs of a length, or nothing if one of them rejects it."""
    tensors = stretch_rows(specs, example, length)
    arguments = take_row(tensors, 0) if packs_rows else tensors
    shapes = {}
    for model in plain.definition.list_models(function):
        output = plain.prober.attempt(predict_tensors, plain, model, layout, arguments)
        if output is None:
            return {}
        shapes[model.name] = [values.shape for values in output.leaves]
    return shapes
