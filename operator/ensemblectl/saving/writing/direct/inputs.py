"""Declares a request's inputs as those of the members, with the members' limits and examples. Pure."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from ensemble_runtime.config import ColumnType, ModelFormat, TensorSpec
from ensemble_runtime.config.model_description import FeatureUse
from ensemble_runtime.config.sizes import MAX_TABLE_ROWS, count_default_queue_rows, is_table, row_stride
from ensemble_runtime.config.transforms.base import ItemSpec
from ensemblectl.importing.authoring.columns import TypedColumn, list_examples
from ensemblectl.saving.errors import TransformNeededError
from ensemblectl.saving.formats.stored import StoredMember
from ensemblectl.saving.tensors.signature import Signature
from ensemblectl.util.messages import format_names


def declare_inputs(
    signature: Signature, outputs: Sequence[TensorSpec], members: Sequence[StoredMember]
) -> list[TensorSpec]:
    """Return the inputs of a manifest without a transform.

    Raises:
        TransformNeededError: They would reject requests that the transform accepts.
    """
    for spec in signature.record:
        if spec.is_json:
            raise TransformNeededError(f"no column type holds the values of {format_names(spec.columns or ())}")
    if not signature.layout.record.leaves:
        inputs = [_declare_table(spec, signature.inputs, members) for spec in signature.record]
        _check_capacity(inputs, outputs, len(signature.members))
        return inputs
    if is_table(signature.record):
        raise TransformNeededError("a record mixes tensors and columns; remove those that no member reads from `data`")
    # Every member gets all tensors of the record, in their order.
    return [_declare_tensor(spec, taken) for spec, taken in zip(signature.record, signature.inputs, strict=True)]


def _declare_tensor(sent: ItemSpec, taken: TensorSpec) -> TensorSpec:
    if sent.shape != taken.shape:
        raise TransformNeededError(f"the members take '{sent.name}' in another shape")
    fields: dict[str, Any] = {"name": sent.name, "datatype": sent.datatype, "max_bytes": sent.max_bytes}
    if taken.examples:
        fields["public_examples"] = False  # they are values of `data`
    return taken.model_copy(update=fields)


def _declare_table(sent: ItemSpec, taken: Sequence[TensorSpec], members: Sequence[StoredMember]) -> TensorSpec:
    taken_by_column: dict[str, TensorSpec] = {}
    for spec in taken:
        taken_by_column |= dict.fromkeys(spec.columns or (), spec)

    fields = sent.model_dump(exclude_defaults=True)
    if ColumnType.TEXT in (sent.column_types or ()):
        fields["max_bytes"] = _choose_text_limit(sent.columns or (), taken_by_column)
    # The members are warmed up with the examples, and a fitted encoder rejects synthetic values.
    if not sent.examples or any(_may_reject_numbers(member, sent) for member in members):
        fields["examples"] = _collect_examples(sent, taken_by_column)
        fields["public_examples"] = False if fields["examples"] else None
    return TensorSpec(**fields)


def _may_reject_numbers(member: StoredMember, sent: ItemSpec) -> bool:
    """Return whether a pipeline's encoder or custom step may fail on rounded numbers, which are no rows of `data`."""
    if sent.text or member.source["format"] != ModelFormat.SKLEARN:
        return False
    columns = sent.columns or ()
    for feature in member.features or ():
        if feature.use in (FeatureUse.NUMBER, FeatureUse.UNUSED):
            continue
        if not feature.name:
            return True
        if feature.name in columns:
            examples = sent.examples[columns.index(feature.name) :: len(columns)]
            if not set(map(float, examples)) <= set(feature.categories):
                return True
    return not member.features


def _choose_text_limit(names: Sequence[str], taken_by_column: Mapping[str, TensorSpec]) -> int:
    unread = [name for name in names if name not in taken_by_column]
    if unread:
        raise TransformNeededError(
            f"no member reads the strings of {format_names(unread)}, so they may have any length; remove them from "
            "`data`"
        )
    return max(taken_by_column[name].itemsize for name in names)


def _collect_examples(sent: ItemSpec, taken_by_column: Mapping[str, TensorSpec]) -> tuple[str, ...]:
    columns = []
    for name, column_type in zip(sent.columns or (), sent.column_types or (), strict=True):
        column = TypedColumn(name, column_type, is_text=sent.text)
        taken = taken_by_column.get(name)
        if taken is not None and taken.columns and taken.text == sent.text:
            position = taken.columns.index(name)
            column = replace(column, examples=taken.examples[position :: len(taken.columns)])
        columns.append(column)
    return list_examples(columns)


def _check_capacity(inputs: Sequence[TensorSpec], outputs: Sequence[TensorSpec], members: int) -> None:
    """A transform slices a large request. Without one, the whole request must fit into the queue."""
    output_copies = 2 * members + 1  # each member's, at most as many partial sums, and the combined one
    row_bytes = sum(map(row_stride, inputs)) + output_copies * sum(map(row_stride, outputs))
    if count_default_queue_rows(row_bytes, MAX_TABLE_ROWS) < MAX_TABLE_ROWS:
        raise TransformNeededError(
            f"a record has free texts or very many columns, so a request of {MAX_TABLE_ROWS:,} must be sliced"
        )
