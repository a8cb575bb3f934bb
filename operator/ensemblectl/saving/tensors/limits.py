"""Describes the limits of a signature, for the report.

A sample fixes sizes that the user's code does not have, and the user should know them before a client reaches one.
"""

from __future__ import annotations

from collections.abc import Sequence

from ensemble_runtime.config import TensorSpec
from ensemble_runtime.data.tables.frames import find_time_zone
from ensemble_runtime.programs.functions.layout import EnsembleLayout
from ensemblectl.saving.tensors.matrices import describe_entry_limits
from ensemblectl.saving.tensors.signature import SavedSignature
from ensemblectl.util.messages import format_names


def list_limits(signature: SavedSignature, *, has_originals: bool) -> list[str]:
    """Describe the limits that a later record may exceed."""
    warnings = _describe_serialized_limits(signature.layout, "inputs", signature.inputs)
    warnings += _describe_serialized_limits(signature.layout, "outputs", signature.outputs)
    explained = signature.truncated_inputs | _list_serialized_tensors(signature.layout)
    for limit in sorted({spec.max_length for spec in signature.inputs if not spec.fixed}):
        names = [spec.name for spec in signature.inputs if not spec.fixed and spec.max_length == limit]
        if set(names) <= explained:
            continue
        description = f"{format_names(names)}: a member's input may be up to {limit:,} long"
        if has_originals:
            description += ", and a longer one runs on the original model"
        warnings.append(f"{description}; see `maxLength`")
    warnings += describe_entry_limits(signature.layout)
    return warnings


def describe_columns(signature: SavedSignature) -> list[str]:
    """Describe the values that a later record may lose."""
    warnings = []
    columns = signature.layout.record.columns
    closed = [str(each.name) for each in columns if each.categories is not None and not each.extends_categories]
    if closed and signature.layout.takes_frames:
        warnings.append(f"{format_names(closed)}: a value beyond the categories of the dtype in `data` is missing")
    for column in columns:
        zone = find_time_zone(column)
        if zone is not None:
            warnings.append(f"{column.name}: your code gets each timestamp in {zone}, the time zone in `data`")
    return warnings


def _list_serialized_tensors(layout: EnsembleLayout) -> set[str]:
    """Return the inputs and the outputs that hold serialized values."""
    names: set[str] = set()
    for member in layout.members:
        for value in (member.arguments, member.output):
            names.update(value.tensors if value.is_serialized else ())
    return names


def _describe_serialized_limits(layout: EnsembleLayout, side: str, specs: Sequence[TensorSpec]) -> list[str]:
    """Return a warning with the limits of the serialized ones among the `inputs` or the `outputs`, if there are any."""
    names = _list_serialized_tensors(layout)
    limits = [f"{spec.row_bytes / 2**20:g} MiB in {spec.name}" for spec in specs if spec.name in names]
    return [f"{side}: a record may need up to {', '.join(limits)}; see `maxLength`"] if limits else []
