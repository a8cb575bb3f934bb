"""Lets members without functions read a request's inputs directly, so that the ensemble has no custom code.

`save` first derives every ensemble as if it had a transform, which turns a request into the DataFrame of `data`, and
hands each member its columns. That transform is left out only if clients could not notice:

- The inputs keep their names, datatypes, shapes and columns, and the outputs do not change.
- Each member gets the same values. A dtype that changes them, such as float32 or a time zone, needs the transform.
- No request needs an original model, as NaN does for an ONNX export.
- A request may have as many records, and as long strings, as the members accept behind the transform.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

import numpy as np

from ensemble_runtime.config import ColumnType, Member, ModelFormat, TensorSpec
from ensemble_runtime.config.capacity.sizes import MAX_TABLE_ROWS, count_default_queue_rows, is_table, row_stride
from ensemble_runtime.config.formats import format_info
from ensemble_runtime.config.model_description import FeatureUse
from ensemble_runtime.config.transforms.base import ItemSpec
from ensemble_runtime.data.tables.frame_columns import Column
from ensemble_runtime.data.tables.frames import find_time_zone
from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.models.backends.trees.features import FeatureReader, FeatureTable
from ensemble_runtime.programs.functions.layout import MemberLayout
from ensemblectl.importing.authoring.columns import TypedColumn, list_examples
from ensemblectl.saving.errors import TransformNeededError
from ensemblectl.saving.formats.stored import StoredMember
from ensemblectl.saving.reading.sample import encode_sample
from ensemblectl.saving.tensors.rules import RuleSetup
from ensemblectl.saving.tensors.signature import SavedSignature
from ensemblectl.util.messages import format_names

_FP32_DTYPES = ("float32", "Float32", "float[pyarrow]")
_FP16_DTYPES = ("float16", "halffloat[pyarrow]")
_FP32_FORMATS = (ModelFormat.XGBOOST, ModelFormat.CATBOOST)
"""These libraries round every number to FP32 themselves."""


def drop_transform(
    signature: SavedSignature, rule: RuleSetup | None, members: list[StoredMember], warnings: list[str]
) -> tuple[SavedSignature, list[StoredMember]]:
    """Return the signature and the members without a transform, or unchanged if the ensemble needs one."""
    if rule is None or _runs_user_code(signature, members):
        return signature, members
    try:
        inputs = _declare_inputs(signature, rule.outputs, members)
        connected = []
        for layout, stored in zip(signature.layout.members, members, strict=True):
            connected.append(_connect_member(signature, layout, stored, inputs))
    except TransformNeededError as error:
        warnings.append(f"the ensemble has a transform, which a cluster must allow as custom code, because {error}")
        return signature, members

    direct = replace(
        signature,
        record=list(map(ItemSpec.from_tensor, inputs)),
        inputs=inputs,
        rows=[encode_sample(signature.layout.record, run.sample) for run in signature.runs],
        has_transform=False,
    )
    return direct, connected


def _runs_user_code(signature: SavedSignature, members: Sequence[StoredMember]) -> bool:
    has_functions = any(function.selection is None for function in signature.layout.functions)
    has_python_members = any(format_info(member.source["format"]).runs_code for member in members)
    return has_functions or has_python_members or signature.results is not None


def _declare_inputs(
    signature: SavedSignature, outputs: Sequence[TensorSpec], members: Sequence[StoredMember]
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


def _connect_member(
    signature: SavedSignature, layout: MemberLayout, stored: StoredMember, inputs: Sequence[TensorSpec]
) -> StoredMember:
    """Return the member with the settings by which it reads `inputs`.

    Raises:
        TransformNeededError: It would get other values than behind the transform.
    """
    by_name = {spec.name: spec for spec in signature.inputs}
    taken = [by_name[name] for name in layout.arguments.tensors]
    columns = {str(column.name): column for column in signature.layout.record.columns}
    rounds_to_fp32 = stored.source["format"] in _FP32_FORMATS or layout.call.float_dtype == "float32"

    if stored.features is None:
        _check_domain(layout, stored, taken)
        for column in columns.values():
            _check_dtype(column, None, rounds_to_fp32=rounds_to_fp32)
        return _connect_network(layout, stored, taken, inputs)

    if columns:
        for reader in _match_features(layout, stored, taken, inputs):
            _check_dtype(columns[reader.column.name], reader, rounds_to_fp32=rounds_to_fp32)
    # The backend finds its columns by itself. Listing them in the member's `columns` would prevent fusion.
    return replace(stored, inputs=[spec.name for spec in inputs])


def _check_domain(layout: MemberLayout, stored: StoredMember, taken: Sequence[TensorSpec]) -> None:
    """Reject an export to which a client can send NaN or an invalid index. Only a transform runs the original."""
    takes_floats = any(np.dtype(spec.numpy).kind == "f" for spec in taken)
    if stored.source["format"] == ModelFormat.ONNX and (takes_floats or stored.index_ranges):
        raise TransformNeededError(f"member '{layout.name}' needs its original for NaN, infinity and invalid indices")


def _connect_network(
    layout: MemberLayout, stored: StoredMember, taken: Sequence[TensorSpec], inputs: Sequence[TensorSpec]
) -> StoredMember:
    has_same_columns = [spec.columns for spec in taken] == [spec.columns for spec in inputs]
    has_same_datatypes = [spec.datatype for spec in taken] == [spec.datatype for spec in inputs]
    casts_inputs = stored.source["format"] == ModelFormat.ONNX
    if not has_same_columns or not (has_same_datatypes or casts_inputs):
        raise _describe_mismatch(layout)

    names_in_file = stored.settings.get("inputs", {})
    names = {}
    for before, after in zip(taken, inputs, strict=True):
        is_in_file = stored.inputs is None or before.name in stored.inputs
        if is_in_file:
            names[after.name] = names_in_file.get(before.name, before.name)
    return replace(stored, settings={**stored.settings, "inputs": names}, inputs=list(names))


def _match_features(
    layout: MemberLayout, stored: StoredMember, taken: Sequence[TensorSpec], inputs: Sequence[TensorSpec]
) -> list[FeatureReader]:
    """Return the readers of a tabular model, if the backend gives each feature the column that was checked."""
    member = Member.model_construct(name=layout.member, **stored.settings)
    features = stored.features or ()
    try:
        checked = FeatureTable(features, member, taken).readers
        direct = FeatureTable(features, member, inputs).readers
    except ModelInvalidError:
        raise _describe_mismatch(layout) from None
    if list(map(_identify_reader, checked)) != list(map(_identify_reader, direct)):
        raise _describe_mismatch(layout)
    return direct


def _identify_reader(reader: FeatureReader) -> tuple[object, ...]:
    column = reader.column
    # Such a feature reads an Integer as it reads a Float.
    column_type = None if reader.is_plain_number else column.type
    return reader.feature.name, column.name, column.datatype, column_type


def _describe_mismatch(layout: MemberLayout) -> TransformNeededError:
    return TransformNeededError(f"member '{layout.name}' takes its inputs in another order or type than a request has")


def _check_dtype(column: Column, reader: FeatureReader | None, *, rounds_to_fp32: bool) -> None:
    """Reject a column whose dtype changes a client's value in a way that the member would notice."""
    if reader is not None and reader.feature.use is FeatureUse.UNUSED:
        return
    subject = f"the column '{column.name}'"
    needs_fp32_rounding = column.dtype in _FP32_DTYPES and not rounds_to_fp32
    if needs_fp32_rounding or column.dtype in _FP16_DTYPES:
        raise TransformNeededError(f"{subject} is rounded to {column.dtype}; train and save with float64")
    if find_time_zone(column) is not None:
        raise TransformNeededError(f"{subject} is converted to its time zone")
    has_closed_categories = column.categories is not None and not column.extends_categories
    if has_closed_categories and not _takes_other_values_for_null(column, reader):
        raise TransformNeededError(f"{subject} is limited to the categories of its dtype")


def _takes_other_values_for_null(column: Column, reader: FeatureReader | None) -> bool:
    if reader is None or reader.feature.use is not FeatureUse.CODE or not reader.categories:
        return False
    return set(reader.categories) <= set(column.categories or ())
