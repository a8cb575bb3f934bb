"""Declares each result of the combine function as a tensor if it always is one, and otherwise as JSON. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from ensemble_runtime.config import Datatype
from ensemble_runtime.config.transforms.base import ItemSpec
from ensemble_runtime.programs.functions.tensors.values import DEFAULT_RESULT
from ensemble_runtime.programs.transforms.base import Array
from ensemblectl.saving.errors import SaveError
from ensemblectl.saving.reading.records.plain_results import Result, is_json_result
from ensemblectl.saving.reading.sample import TENSOR_NAME, UNLIMITED
from ensemblectl.saving.tensors.outputs import declare_tensor_result

_MAX_OUTPUTS = 64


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
        is_unchanged = (spec.datatype, spec.shape, spec.encoding) == (widened.datatype, widened.shape, widened.encoding)
        specs.append(spec if is_unchanged else widened)  # synthetic outputs need not be distributions
    return specs


def _declare_json(name: str) -> ItemSpec:
    return ItemSpec(name=name, datatype=Datatype.BYTES, shape=(), max_bytes=UNLIMITED, encoding="JSON")


def _needs_json(arrays: Sequence[Array]) -> bool:
    """Return whether one tensor would change some of these values."""
    has_some_scalars = len({array.ndim == 0 for array in arrays}) > 1
    has_some_booleans = len({array.dtype.kind == "b" for array in arrays if array.size}) > 1
    return has_some_scalars or has_some_booleans or any(map(is_json_result, arrays))


def _declare_result(name: str, results: Sequence[Result]) -> ItemSpec:
    arrays = [result[name] for result in results]
    values = [result.parts[name] for result in results]
    are_lists = all(isinstance(value, list) for value in values)
    has_unknown_elements = are_lists and not any(array.size for array in arrays)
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
