"""Describes the limits of a signature, for the report."""

from __future__ import annotations

from ensemble_runtime.data.tables.frames import find_time_zone
from ensemblectl.saving.tensors.matrices import describe_entry_limits
from ensemblectl.saving.tensors.signature import Signature
from ensemblectl.saving.tensors.unbatched.limits import describe_serialized_limits, list_serialized_tensors
from ensemblectl.util.messages import format_names


def list_limits(signature: Signature, *, has_originals: bool) -> list[str]:
    """Describe the limits that a later record may exceed."""
    warnings = describe_serialized_limits(signature.layout, "inputs", signature.inputs)
    warnings += describe_serialized_limits(signature.layout, "outputs", signature.outputs)
    explained = signature.truncated_inputs | list_serialized_tensors(signature.layout)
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


def describe_columns(signature: Signature) -> list[str]:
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
