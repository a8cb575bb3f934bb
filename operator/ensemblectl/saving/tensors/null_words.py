"""Collects the evidence that words such as None and NA are values of a column, so that CSV requests keep them."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from ensemble_runtime.config import ColumnType
from ensemble_runtime.config.model_description import FeatureUse
from ensemble_runtime.data.tables.columns import find_columns
from ensemble_runtime.data.tables.frame_columns import Column
from ensemble_runtime.models.backends.trees.features import Feature
from ensemblectl.importing.authoring.columns import list_literal_values
from ensemblectl.saving.formats.tabular import list_features
from ensemblectl.saving.reading.definition import Kind
from ensemblectl.saving.reading.sample import to_frame
from ensemblectl.saving.tensors.signature import SavedSignature


def add_literal_values(signature: SavedSignature, data: Any) -> SavedSignature:
    """Return the signature with the `literalValues` of a request's inputs."""
    columns = [column for column in signature.layout.record.columns if column.type is ColumnType.TEXT]
    if not columns:
        return signature
    frame = to_frame(data)  # all of it, because the sample may lack a rare category
    features = _collect_features(signature)

    words_by_tensor: dict[str, dict[str, tuple[str, ...]]] = {}
    for column in columns:
        name = str(column.name)
        words = _choose_words(column, frame[column.name], features[name])
        if words:
            words_by_tensor.setdefault(column.tensor, {})[name] = words

    record = [spec.model_copy(update={"literal_values": words_by_tensor.get(spec.name)}) for spec in signature.record]
    return replace(signature, record=record)


def _collect_features(signature: SavedSignature) -> dict[str, list[Feature]]:
    """Return, by column of the record, what the models that receive it unchanged record about it."""
    by_column: dict[str, list[Feature]] = {str(name): [] for name in signature.layout.record.names}
    for member in signature.members:
        # A function may have made the category "nan" from a missing value.
        has_function = signature.layout.functions[member.model.function].selection is None
        if has_function or member.model.kind is not Kind.TABULAR:
            continue
        features = {feature.name: feature for feature in list_features(member.model.model)}
        for feature_name, column_name in find_columns(list(features), by_column).items():
            by_column[column_name].append(features[feature_name])
    return by_column


def _choose_words(column: Column, series: Any, features: Sequence[Feature]) -> tuple[str, ...]:
    known_values: list[Any] = [value for value in series.tolist() if isinstance(value, str)]
    known_values += column.categories or ()
    is_tokenized = False
    for feature in features:
        known_values += feature.literal_values
        is_tokenized |= (feature.hint or feature).use is FeatureUse.TEXT
    return list_literal_values(known_values, is_tokenized=is_tokenized)
