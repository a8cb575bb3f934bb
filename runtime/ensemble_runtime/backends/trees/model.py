"""Tabular models: their trees in a library-independent form, and the mapping of columns to their features."""

from __future__ import annotations

import logging
import math
import unicodedata
from collections.abc import Callable, Mapping, Sequence
from copy import copy
from dataclasses import dataclass, field
from typing import Any, NamedTuple, Self

import numpy as np

from ensemble_runtime.backends.base import Array, cast_output, match_tensors
from ensemble_runtime.config import Datatype, Member, TensorSpec
from ensemble_runtime.config.model_description import LastOperator
from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.util.columns import find_columns
from ensemble_runtime.util.tables import MISSING_VALUES, parse_number

logger = logging.getLogger(__name__)

Transform = Callable[[Array], Array]
"""Maps a matrix to another with as many rows."""


def identity(values: Array) -> Array:
    """Return the values unchanged."""
    return values


@dataclass(frozen=True)
class Tree:
    """A binary tree with one array entry per node. Node 0 is the root, and a leaf has no children (-1)."""

    left: Array
    right: Array
    feature: Array
    threshold: Array
    """A row goes left if its feature is at most this value."""
    missing_left: Array
    """Whether NaN goes left."""
    value: Array
    """The score of a leaf, of shape (nodes, scores)."""
    target: int = 0
    """The first of the forest's scores to which `value` is added."""
    categories: Mapping[int, Sequence[int]] = field(default_factory=dict)
    """For each categorical split, by node, the category codes that go left."""

    def check(self, features: int) -> None:
        """Check the indices that the libraries follow without a bounds check.

        Raises:
            ValueError: A node has several parents, or a child or a feature does not exist.
        """
        splits = self.left != -1
        children, used = np.concatenate((self.left[splits], self.right[splits])), self.feature[splits]
        if ((children < 1) | (children >= len(self.left))).any() or len(np.unique(children)) < len(children):
            raise ValueError("the nodes of a tree do not form a tree")
        if ((used < 0) | (used >= features)).any():
            raise ValueError("a tree splits on a feature that does not exist")


@dataclass(frozen=True)
class Forest:
    """A model that computes ``link(base + the sum of the trees' scores)``."""

    trees: Sequence[Tree]
    base: Array
    """The initial value of each score."""
    link: Transform | None
    """None if the trees and a known function do not determine the prediction."""
    to_code: Transform = np.trunc
    """Rounds the value of a categorical feature to its code."""

    def has_float64_thresholds(self) -> bool:
        """Return whether the trees were trained on values that FP32 cannot hold.

        A threshold is the midpoint of two training values, so those of FP32 values end in many zero bits. LightGBM adds
        1 to the last bit, and writes 1e300 for infinity.
        """
        thresholds = np.concatenate([np.zeros(0), *(tree.threshold[tree.left >= 0] for tree in self.trees)])
        thresholds = np.abs(thresholds[np.abs(thresholds) < np.finfo(np.float32).max])
        return bool((((thresholds.view(np.int64) + 1) & 0xFFF) > 2).any() or (thresholds > 2**24).any())


def sigmoid(scores: Array) -> Array:
    """Return the logistic function."""
    probabilities: Array = 1 / (1 + np.exp(np.minimum(-scores, 80)))
    return probabilities


def softmax(scores: Array) -> Array:
    """Return the softmax of each row."""
    exponentials: Array = np.exp(scores - scores.max(axis=1, keepdims=True))
    exponentials /= exponentials.sum(axis=1, keepdims=True)
    return exponentials


@dataclass(frozen=True)
class Feature:
    """One column of a model's input."""

    name: str
    """Empty if the model was trained without names."""
    categories: Sequence[Any] = ()
    """The known values of a categorical feature, all strings or all numbers. A value's position is its code."""
    takes_text: bool = False
    """The library takes strings. Otherwise it takes a number, or the code of a category."""

    @property
    def has_text_categories(self) -> bool:
        """Whether the categories are known, and are strings."""
        return any(isinstance(value, str) for value in self.categories)


@dataclass(frozen=True)
class Estimator:
    """A model as its library has loaded it."""

    features: Sequence[Feature]
    predict: Transform
    """Maps the result of `transform` to the predictions. A binary classifier may return one column."""
    operator: LastOperator | None
    """The meaning of the predictions; LINEAR stands for raw scores."""
    objective: str = ""
    classes: Sequence[Any] = ()
    transform: Transform = identity
    """Preprocesses the feature matrix, which has the dtype `object` if a feature takes text."""
    read_forest: Callable[[], Forest] | None = None
    """Returns the trees behind `predict`."""
    needs_float64: bool | None = False
    """Whether rounding the inputs to FP32 changes predictions; None if the forest's thresholds decide."""
    notes: Sequence[str] = ()
    """Facts that `ensemblectl init` reports."""
    output_name: str = ""

    @property
    def output(self) -> str:
        names = {LastOperator.CLASSIFIER: "probabilities", LastOperator.SIGMOID: "probabilities"}
        return self.output_name or (self.operator and names.get(self.operator)) or "prediction"

    def example_rows(self, values: Array) -> Array:
        """Return numeric rows in which each categorical feature has a valid value."""
        rows = values.copy()
        for i, feature in enumerate(self.features):
            if count := len(feature.categories):
                codes = np.arange(len(rows)) % count
                rows[:, i] = codes if feature.has_text_categories else np.array(feature.categories, float)[codes]
        return rows


class _Column(NamedTuple):
    name: str
    input: int
    position: int
    is_text: bool


class TabularModel:
    """Gathers a model's features from the manifest's inputs, and runs a predictor on them."""

    framework = "trees"

    def __init__(
        self, estimator: Estimator, member: Member, inputs: Sequence[TensorSpec], outputs: Sequence[TensorSpec]
    ) -> None:
        """Match the features to the columns of the inputs.

        Raises:
            ModelInvalidError: The manifest does not fit the model.
        """
        match_tensors("outputs", [estimator.output], outputs, member.outputs)
        self.estimator, self.predictor, self._output = estimator, estimator.predict, outputs[0]
        self.is_classifier = estimator.operator is LastOperator.CLASSIFIER
        features, columns = estimator.features, _match_features(estimator.features, member, inputs)
        numeric = np.float64 if any(x.datatype.itemsize > 4 or "INT" in x.datatype for x in inputs) else np.float32
        self._dtype = np.dtype(object if any(feature.takes_text for feature in features) else numeric)
        self._encoders = [
            (i, column, encoder)
            for i, (feature, column) in enumerate(zip(features, columns, strict=True))
            if (encoder := _make_encoder(member.name, feature, column))
        ]
        encoded = {i for i, _, _ in self._encoders}
        self._copies = [
            (index, np.array(own), np.array([columns[i].position for i in own]))
            for index in range(len(inputs))
            if (own := [i for i, column in enumerate(columns) if column.input == index and i not in encoded])
        ]
        is_in_order = [column.position for column in columns] == list(range(math.prod(inputs[0].shape)))
        self._is_passed_through = len(inputs) == 1 and is_in_order and not encoded

    def encode(self, inputs: Sequence[Array]) -> Array:
        """Return the matrix that the predictor takes."""
        tables = [values.reshape(len(values), -1) for values in inputs]
        if self._is_passed_through:
            return self.estimator.transform(np.ascontiguousarray(tables[0], self._dtype))
        matrix = np.empty((len(tables[0]), len(self.estimator.features)), self._dtype)
        for index, features, positions in self._copies:
            matrix[:, features] = tables[index].take(positions, axis=1)
        for i, column, encoder in self._encoders:
            matrix[:, i] = encoder(tables[column.input][:, column.position].tolist())
        return self.estimator.transform(matrix)

    def predict(self, inputs: Sequence[Array]) -> list[Array]:
        matrix = self.encode(inputs)
        values = self.predictor(matrix).reshape(len(matrix), -1)
        if self.is_classifier and values.shape[1] <= 2:
            if self._output.shape in ((), (1,)):
                values = values[:, -1:]
            elif values.shape[1] == 1:
                values = np.hstack((1 - values, values))
        return [cast_output(values, self._output)]

    def with_predictor(self, predictor: Transform) -> Self:
        """Return a copy that runs an engine's predictor on the same matrix."""
        model = copy(self)
        model.predictor = predictor
        return model


def _match_features(features: Sequence[Feature], member: Member, inputs: Sequence[TensorSpec]) -> list[_Column]:
    """Return the column of each feature: by name, or by position if no name contradicts that.

    Raises:
        ModelInvalidError: Columns are missing, or their order is ambiguous.
    """
    columns = []
    for index, spec in enumerate(inputs):
        if not spec.fixed:
            raise ModelInvalidError(f"input '{spec.name}': got shape {list(spec.shape)}, expected a number of columns")
        size = math.prod(spec.shape)
        names = spec.columns if spec.columns and len(spec.columns) == size else [spec.name if size == 1 else ""] * size
        columns += [_Column(name, index, i, spec.datatype is Datatype.BYTES) for i, name in enumerate(names)]
    by_name = {column.name: column for column in columns if column.name}
    if member.columns and set(member.columns) == by_name.keys() and len(by_name) == len(columns):
        columns = [by_name[name] for name in member.columns]
    matches = find_columns([feature.name for feature in features if feature.name], by_name)
    if len(matches) == len(features):
        return [by_name[matches[feature.name]] for feature in features]
    if len(columns) == len(features) and all(
        matches.get(feature.name, column.name) == column.name for feature, column in zip(features, columns, strict=True)
    ):
        return columns
    missing = [feature.name for feature in features if feature.name and feature.name not in matches]
    raise ModelInvalidError(
        f"the model has {len(features)} features, and the inputs have {len(columns)} columns"
        + (f" without {', '.join(missing[:8])}{' and others' * (len(missing) > 8)}" if by_name and missing else "")
        + "; list the features in the `columns` of the inputs, or select them with the member's `columns`"
    )


def _make_encoder(member: str, feature: Feature, column: _Column) -> Callable[[list[Any]], list[Any]] | None:
    """Return the function that converts a column's values for the library, or None if they need no conversion.

    Raises:
        ModelInvalidError: The column is text, but the feature is numeric.
    """
    name = column.name or feature.name or str(column.position)
    if not feature.categories:
        if feature.takes_text:
            return lambda values: [x.decode() if column.is_text else f"{x:.0f}" for x in values]
        if column.is_text:
            raise ModelInvalidError(f"column '{name}': got text, expected numbers; move it to a numeric input")
        return None
    results = feature.categories if feature.takes_text else range(len(feature.categories))
    if feature.has_text_categories and not column.is_text:
        if column.name:
            logger.warning("member '%s': column '%s' is numeric, so its values are category codes", member, name)
        by_code = dict(enumerate(results))
        return lambda values: [by_code.get(int(x), np.nan) if math.isfinite(x) else np.nan for x in values]
    table: dict[Any, Any] = dict(zip(feature.categories, results, strict=True))
    for category, result in list(table.items()):
        if isinstance(category, str):  # CSV cells are stripped and normalized
            table.setdefault(unicodedata.normalize("NFC", category.strip()), result)
        elif category != int(category):  # a fraction may arrive as FP32
            table.setdefault(float(np.float32(category)), result)
    has_text, has_warned = feature.has_text_categories, False

    def encode_unknown(text: str) -> Any:
        nonlocal has_warned
        if text.lower() in MISSING_VALUES:
            return np.nan
        if feature.takes_text:
            return text
        if not has_text and (number := parse_number(text, ".")) in table:
            return table[number]
        if not has_warned:
            has_warned = True
            logger.warning("member '%s': column '%s' has an unknown category, which counts as missing", member, name)
        return np.nan

    if column.is_text:
        return lambda values: [table[x] if x in table else encode_unknown(x) for x in map(bytes.decode, values)]
    return lambda values: [table.get(x, np.nan) for x in values]
