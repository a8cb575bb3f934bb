"""Declares the members' outputs, and the results that clients get.

The declarations must hold for every run, and also for the probes. Members share a tensor where their outputs are alike.
A result is a tensor if it always is one, and otherwise JSON.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from ensemble_runtime.checks.distributions import is_distribution
from ensemble_runtime.config import Datatype, OutputKind, TensorSpec
from ensemble_runtime.config.member import TEXT_BYTES
from ensemble_runtime.config.transforms.base import ItemSpec
from ensemble_runtime.programs.functions.layout import Form, Leaf, Value
from ensemble_runtime.programs.functions.tensors.values import DEFAULT_RESULT
from ensemble_runtime.programs.transforms.base import Array
from ensemblectl.saving.errors import SaveError
from ensemblectl.saving.reading.columns import find_datatype, merge_shapes
from ensemblectl.saving.reading.definition import Kind, LiveModel, make_unique
from ensemblectl.saving.reading.plain_results import Result, find_family, is_json_result
from ensemblectl.saving.reading.sample import TENSOR_NAME, UNLIMITED
from ensemblectl.saving.running.plain import Flat
from ensemblectl.saving.tensors.arguments import declare_serialized, name_leaves, round_up
from ensemblectl.saving.tensors.row_sizes import Shape

_MIN_LENGTH = 1024

_MAX_OUTPUTS = 64
_TYPE_FIELDS = ("datatype", "shape", "encoding", "nullable_text")


@dataclass(frozen=True)
class ObservedOutputs:
    """The outputs of one member in all runs."""

    model: LiveModel
    outputs: Sequence[Flat]
    is_wrapped: bool
    """See `MemberLayout.wraps_output`."""
    runs_alone: bool
    growth: float | None
    """The limit of its variable input axes, as a multiple of their longest size in these runs; None without any."""
    has_any_count: bool = False
    """See `Batching.has_any_count`."""
    longest_shapes: Sequence[Shape] = ()
    """Those of its arrays for the longest input that the limit allows, unless a run has that length."""

    def list_arrays(self, leaf: int) -> list[Array]:
        """Return one of its arrays in each run, with the batch axis of the pipeline."""
        return [flat.leaves[leaf][np.newaxis] if self.is_wrapped else flat.leaves[leaf] for flat in self.outputs]


def declare_outputs(members: Sequence[ObservedOutputs], *, is_shared: bool) -> tuple[list[TensorSpec], list[Value]]:
    """Return the ensemble's outputs, and the layout of each member's output.

    Args:
        is_shared: Whether a rule combines them, so that all members must have the same tensors.

    Raises:
        SaveError: A member's output varies in its structure, or the members do not suit a rule.
    """
    specs: dict[object, TensorSpec] = {}
    layouts = []
    for member in members:
        place = f"member '{member.model.name}'"
        first = member.outputs[0]
        if any(flat.structure != first.structure for flat in member.outputs):
            raise SaveError(f"{place}: the structure of its output differs between records; let it return arrays")
        leaves = []
        for index, name in enumerate(name_leaves(first, "output")):
            arrays = member.list_arrays(index)
            datatype, dtype = find_datatype(place, arrays)
            spec = _declare_output(place, name, datatype, member, index)
            key = index if is_shared else (name, spec.datatype, spec.shape)
            if key not in specs:
                unique = make_unique(name, [other.name for other in specs.values()])
                is_only_result = is_shared and len(first.leaves) == 1
                specs[key] = spec.model_copy(update={"name": DEFAULT_RESULT if is_only_result else unique})
            specs[key] = _merge_outputs(place, specs[key], spec)
            leaves.append(Leaf(form=Form.ARRAY, tensor=specs[key].name, dtype=dtype))
        layouts.append(Value(structure=first.structure, leaves=tuple(leaves)))
    if is_shared and any(layout.tensors != layouts[0].tensors for layout in layouts):
        raise SaveError("a rule needs the same outputs from all members; pass `combine` with a function instead")
    return list(specs.values()), layouts


def _declare_output(place: str, name: str, datatype: Datatype, member: ObservedOutputs, leaf: int) -> TensorSpec:
    arrays = member.list_arrays(leaf)
    if member.outputs[0].structure.kind == "serialized":
        return declare_serialized(name, arrays)
    shape = merge_shapes(place, (values.shape[1:] for values in arrays))
    if member.has_any_count and shape:
        shape = (-1, *shape[1:])
    if datatype.fractions and member.model.kind is Kind.TABULAR:  # the libraries can then share a tensor
        datatype = Datatype.FP64
    fields: dict[str, Any] = {"max_bytes": TEXT_BYTES} if datatype is Datatype.BYTES else {}
    if -1 in shape:
        estimate = _choose_output_limit(shape, arrays, member)
        fields["max_length"] = max(estimate, _measure_longest_output(shape, member, leaf))
    return TensorSpec(name=name, datatype=datatype, shape=shape, **fields)


def _choose_output_limit(shape: tuple[int, ...], arrays: Sequence[Array], member: ObservedOutputs) -> int:
    """A length follows that of the input, apart from rounding, or else depends on the values."""
    variable = [axis + 1 for axis, size in enumerate(shape) if size == -1]
    longest = max(values.shape[axis] for values in arrays for axis in variable)
    limit = max(_MIN_LENGTH, round_up(4 * longest))
    if member.growth is None:
        return limit
    scaled = round_up(math.ceil(longest * member.growth))
    may_be_count = len(variable) == 1 and member.is_wrapped
    return max(limit, scaled) if may_be_count else scaled


def _measure_longest_output(shape: Shape, member: ObservedOutputs, leaf: int) -> int:
    """An output may grow faster than its input, as it does if the network crops a fixed context."""
    if leaf >= len(member.longest_shapes):
        return 0
    sizes = zip(reversed(member.longest_shapes[leaf]), reversed(shape), strict=False)  # it may have a batch axis
    return max((size for size, declared in sizes if declared == -1), default=0)


def _merge_outputs(place: str, known: TensorSpec, spec: TensorSpec) -> TensorSpec:
    if known.shape != spec.shape or known.text != spec.text:
        raise SaveError(
            f"{place}: got {spec.datatype} {list(spec.shape)} for each row, but an earlier member returns "
            f"{known.datatype} {list(known.shape)}; a rule needs equal outputs, so pass `combine` with a function"
        )
    changes: dict[str, Any] = {}
    if known.datatype is not spec.datatype:
        changes["datatype"] = Datatype.FP64
    if spec.max_length > known.max_length and not spec.fixed:
        changes["max_length"] = spec.max_length
    return known.model_copy(update=changes)


def declare_tensor_result(name: str, arrays: Sequence[Array]) -> ItemSpec:
    """Return an output of a request, given one result of the combine function for each record.

    Raises:
        SaveError: No tensor holds them all.
    """
    place = f"result '{name}'"
    datatype, _ = find_datatype(place, arrays)
    return ItemSpec(name=name, datatype=datatype, **_describe_result(place, datatype, arrays))


def _describe_result(place: str, datatype: Datatype, arrays: Sequence[Array]) -> Mapping[str, Any]:
    filled = [values for values in arrays if values.size] or arrays
    shape = merge_shapes(place, (values.shape for values in filled))
    # A list of labels or indices may have another length for any record, whatever the sample shows.
    is_list = len(shape) == 1 and datatype is Datatype.BYTES
    if shape and (is_list or len(filled) < len(arrays)):
        shape = (-1, *shape[1:])
    fields: dict[str, Any] = {"shape": shape}
    if -1 in shape:
        fields["max_length"] = UNLIMITED
    if datatype is Datatype.BYTES:
        fields["max_bytes"] = UNLIMITED
    elif len(shape) == 1 and shape != (-1,) and are_distributions(np.stack(arrays)):
        fields["kind"] = OutputKind.MULTI_CLASS
    return fields


def are_distributions(rows: Array) -> bool:
    """Return whether each row of a matrix holds probabilities of two or more classes that sum to 1."""
    if rows.dtype.kind != "f" or rows.ndim != 2 or rows.shape[1] < 2:
        return False
    return is_distribution(rows)


def declare_results(results: Sequence[Result], varied: Sequence[Result]) -> list[ItemSpec]:
    """Return the outputs of a request.

    Args:
        results: Those of the runs of the whole ensemble.
        varied: Those for synthetic numbers. They only show which types and lengths can occur.
    """
    names = results[0].keys()
    has_same_names = all(result.keys() == names for result in (*results, *varied))
    can_be_outputs = 1 <= len(names) <= _MAX_OUTPUTS and all(map(TENSOR_NAME.fullmatch, names))
    if not has_same_names or not can_be_outputs:
        return [_declare_json(DEFAULT_RESULT)]

    specs = []
    for name in names:
        spec = _declare_result(name, results)
        widened = _declare_result(name, [*results, *varied])
        is_unchanged = all(getattr(spec, field) == getattr(widened, field) for field in _TYPE_FIELDS)
        specs.append(spec if is_unchanged else widened)  # synthetic outputs need not be distributions
    return specs


def _declare_json(name: str) -> ItemSpec:
    return ItemSpec(name=name, datatype=Datatype.BYTES, shape=(), max_bytes=UNLIMITED, encoding="JSON")


def _needs_json(arrays: Sequence[Array]) -> bool:
    """Return whether one tensor would change some of these values."""
    has_some_scalars = len({array.ndim == 0 for array in arrays}) > 1
    has_some_booleans = len({array.dtype.kind == "b" for array in arrays if array.size}) > 1
    return has_some_scalars or has_some_booleans or any(map(is_json_result, arrays))


def _has_texts_and_nulls(arrays: Sequence[Array]) -> bool:
    others = [array for array in arrays if not _is_null(array)]
    has_only_texts = all(array.ndim == 0 and find_family(array) == "text" for array in others)
    return has_only_texts and 0 < len(others) < len(arrays)


def _is_null(array: Array) -> bool:
    """Return whether a result is None, or NaN, which is how pandas spells a missing string."""
    if is_json_result(array):
        return bool(array.item() == "null")
    return array.ndim == 0 and array.dtype.kind == "f" and math.isnan(array.item())


def _declare_result(name: str, results: Sequence[Result]) -> ItemSpec:
    arrays = [result[name] for result in results]
    values = [result.parts[name] for result in results]
    are_lists = all(isinstance(value, list) for value in values)
    has_unknown_elements = are_lists and not any(array.size for array in arrays)
    if _has_texts_and_nulls(arrays):  # no tensor holds a null
        return _declare_json(name).model_copy(update={"nullable_text": True})
    if has_unknown_elements or _needs_json(arrays):
        return _declare_json(name)
    try:
        spec = declare_tensor_result(name, arrays)
    except SaveError:  # they differ in their type or their axes
        return _declare_json(name)

    changes: dict[str, Any] = {}
    if all(type(value) is int and value == 0 for value in values):  # Python's `max(0, x)` and `sum([])`
        changes = {"datatype": Datatype.FP64}
    elif are_lists and not spec.datatype.fractions:  # such as indices, of which another record has more
        changes = {"shape": (-1, *spec.shape[1:]), "max_length": UNLIMITED}
    return spec.model_copy(update=changes)


def allow_any_count(result: ItemSpec) -> ItemSpec:
    """Let a result have any number of entries. A detector may have found equally many in every record of the sample."""
    has_classes = result.kind is not None
    if not result.shape or has_classes or result.encoding is not None:
        return result
    has_batch_axis = result.shape[0] == 1 and len(result.shape) > 1
    variable = (-1, -1) if has_batch_axis else (-1,)
    return result.model_copy(update={"shape": (*variable, *result.shape[len(variable) :]), "max_length": UNLIMITED})
