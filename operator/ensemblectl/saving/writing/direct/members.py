"""Connects a stored member to a request's inputs, if it gets the same values from them as from a DataFrame. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

import numpy as np

from ensemble_runtime.config import Member, ModelFormat, TensorSpec
from ensemble_runtime.config.model_description import FeatureUse
from ensemble_runtime.data.tables.frame_columns import Column
from ensemble_runtime.data.tables.frames import find_time_zone
from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.models.backends.trees.features import FeatureReader, FeatureTable
from ensemble_runtime.programs.functions.layout import MemberLayout
from ensemblectl.saving.errors import TransformNeededError
from ensemblectl.saving.formats.stored import StoredMember
from ensemblectl.saving.tensors.signature import Signature

_FP32_DTYPES = ("float32", "Float32", "float[pyarrow]")
_FP16_DTYPES = ("float16", "halffloat[pyarrow]")
_FP32_FORMATS = (ModelFormat.XGBOOST, ModelFormat.CATBOOST)
"""These libraries round every number to FP32 themselves."""


def connect_member(
    signature: Signature, layout: MemberLayout, stored: StoredMember, inputs: Sequence[TensorSpec]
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
