"""Reduces a result to features that have a distance: numbers, labels and rankings. Pure.

A formatted text such as "27.81%" is a label and a number. A list of objects is one list for each of their keys.
"""

from __future__ import annotations

import math
import re
import zlib
from collections import Counter
from collections.abc import Collection, Hashable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import islice
from typing import Any

import numpy as np

from ensemble_runtime.checks.distributions import is_distribution
from ensemble_runtime.checks.tolerances import ROUNDED_DISTRIBUTION
from ensemble_runtime.config.rollouts.differences import Measure
from ensemble_runtime.models.evaluation.metrics import Array

Path = tuple[str, ...]
"""The name of an output, and the keys of the objects within it."""

MAX_ELEMENTS = 256
"""The numbers or items of one feature. Longer arrays are sampled."""
_MAX_TARGETS = 8
"""The elements of a vector of up to this length are compared separately, because their units may differ."""
_MAX_TEXT_LENGTH = 2048
_MAX_MAGNITUDE = 1e30
_NUMBER = re.compile(r"(?:(?<!\w)-)?\d+(?:,\d{3})*(?:\.\d+)?")
_PROBABILITY_MARGIN = 0.3


@dataclass(frozen=True, slots=True)
class ResultFeature:
    """One comparable part of a result."""

    measure: Measure
    values: Array | Mapping[Hashable, float]
    """A vector, or items with weights whose sum is 1."""
    label: Hashable | None = None
    """The class that it selects."""
    is_decision: bool = False
    """Whether a change counts even if all records have the same value, unlike that of a version or a date."""

    @property
    def is_in_unit_interval(self) -> bool:
        """Whether it holds numbers within 0 and 1, apart from rounding."""
        return isinstance(self.values, np.ndarray) and bool(self.values.min() >= 0 and self.values.max() < 1.001)

    def measure_distance(self, other: ResultFeature) -> tuple[float, float]:
        """Return the absolute and the signed distance to a feature of the same key."""
        if isinstance(self.values, Mapping):
            assert isinstance(other.values, Mapping)
            items = self.values.keys() | other.values.keys()
            return sum(abs(self.values.get(item, 0) - other.values.get(item, 0)) for item in items) / 2, 0.0
        changes = np.zeros(max(len(self.values), len(other.values)))
        changes[: len(other.values)] = np.asarray(other.values)
        changes[: len(self.values)] -= self.values
        return float(np.abs(changes).sum()), float(changes.sum())

    def measure_margin(self, other: ResultFeature) -> float:
        """Return an addition to the distance between two records, for a confidence that is high for all of them."""
        if self.measure is not Measure.FLOATS or len(self.values) != 1 or len(other.values) != 1:
            return 0.0
        low, high = sorted((float(self.values[0]), float(other.values[0])))
        return _PROBABILITY_MARGIN * low if 0 <= low <= high <= 1 else 0.0


Features = dict[tuple[str, bool], ResultFeature]
"""By key, and by whether the feature is numeric: `max(0, x)` returns integers and floats under one key."""


def list_paths(path: Path, value: Any) -> Iterator[Path]:
    """Yield the path of every key in a value."""
    if isinstance(value, list) and value:
        yield from list_paths(path, value[0])
    elif isinstance(value, dict):
        for key, child in islice(value.items(), MAX_ELEMENTS):
            yield (*path, key)
            yield from list_paths((*path, key), child)


class FeatureExtractor:
    """Extracts the features of results whose usual keys are known."""

    def __init__(self, usual_keys: Collection[Path], scores: Collection[str]) -> None:
        """`scores` names the outputs that declare class scores."""
        self._usual_keys = usual_keys
        self._scores = scores

    def extract(self, result: Mapping[str, Any]) -> Features:
        """Return the features of a result, which has an array or a JSON value for each output."""
        features: Features = {}
        for output, value in result.items():
            for key, feature in self._walk((output,), output, value):
                features[key, isinstance(feature.values, np.ndarray)] = feature
        return features

    def _walk(self, path: Path, key: str, value: Any) -> Iterator[tuple[str, ResultFeature]]:
        if isinstance(value, dict):
            yield from self._walk_object(path, key, value)
        elif isinstance(value, list):
            yield from self._walk_list(path, key, value[:MAX_ELEMENTS])
        elif isinstance(value, str):
            yield from _describe_text(key, value[:_MAX_TEXT_LENGTH])
        elif isinstance(value, bytes):
            yield from _describe_text(key, value[:_MAX_TEXT_LENGTH].decode(errors="replace"))
        elif value is not None:
            values = np.ravel(value)
            if values.dtype.kind in "fiub":
                yield from _describe_numbers(key, values, are_scores=key in self._scores)
            elif isinstance(value, np.ndarray):
                yield from self._walk(path, key, value.tolist())

    def _walk_object(self, path: Path, key: str, value: dict[str, Any]) -> Iterator[tuple[str, ResultFeature]]:
        others = {}
        for name, child in islice(value.items(), MAX_ELEMENTS):
            if (*path, name) in self._usual_keys:
                yield from self._walk((*path, name), f"{key}.{name}", child)
            else:
                others[name] = child
        if others:  # these keys are data, such as the IDs of recommended items
            yield f"{key} (keys)", _rank(list(others))
            yield from self._walk_list((*path, "*"), f"{key}.*", list(others.values()))

    def _walk_list(self, path: Path, key: str, items: list[Any]) -> Iterator[tuple[str, ResultFeature]]:
        items = [item for item in items if item is not None]
        types = set(map(type, items))
        if not items:
            return
        if types <= {int, float, bool}:
            values = np.array(items)
            yield from self._walk(path, key, list(map(str, items)) if values.dtype == object else values)
        elif types == {dict}:
            yield from self._walk_object(path, key, {name: [item.get(name) for item in items] for name in items[0]})
        elif types == {list}:
            for index, column in enumerate(islice(zip(*items, strict=False), _MAX_TARGETS)):
                yield from self._walk_list(path, f"{key}[][{index}]", list(column))
        elif types <= {str, bytes}:
            yield from _describe_texts(key, items)
        else:  # a tuple, such as a label with its score
            for index, item in enumerate(items[:_MAX_TARGETS]):
                yield from self._walk(path, f"{key}[{index}]", item)


def _describe_numbers(key: str, values: Array, *, are_scores: bool = False) -> Iterator[tuple[str, ResultFeature]]:
    if not np.isfinite(values).any():
        return
    is_float = values.dtype.kind == "f"
    are_probabilities = is_float and is_distribution(values, tolerance=ROUNDED_DISTRIBUTION)
    if len(values) > 1 and (are_scores or are_probabilities):
        # Sampling would miss the few classes that have all the mass.
        folded = np.bincount(np.arange(len(values)) % MAX_ELEMENTS, _limit_magnitude(values))
        yield key, ResultFeature(Measure.FLOATS, folded, label=int(values.argmax()))
        return
    sampled = _limit_magnitude(values[:: math.ceil(len(values) / MAX_ELEMENTS)])
    if not is_float:
        label = int(values[0]) if len(values) == 1 else None
        yield key, ResultFeature(Measure.INTEGERS, sampled, label, is_decision=label in (0, 1))
        if len(values) > 1:
            yield key, _rank(values[:MAX_ELEMENTS].tolist())
        return
    yield key, ResultFeature(Measure.FLOATS, sampled)
    if 1 < len(values) <= _MAX_TARGETS and not ((sampled >= 0) & (sampled <= 1)).all():
        for index in range(len(values)):
            yield f"{key}[{index}]", ResultFeature(Measure.FLOATS, sampled[index : index + 1])


def _limit_magnitude(values: Array) -> Array:
    """Return floats whose sums of squares stay finite."""
    return np.asarray(np.where(np.isnan(values), 0, values).astype(np.float64).clip(-_MAX_MAGNITUDE, _MAX_MAGNITUDE))


def _describe_text(key: str, text: str) -> Iterator[tuple[str, ResultFeature]]:
    numbers = _NUMBER.findall(text)
    template = _NUMBER.sub("0", text)
    words = template.split()[:MAX_ELEMENTS]
    weights: dict[Hashable, float] = {word: count / len(words) for word, count in Counter(words).items()}
    yield key, ResultFeature(Measure.LABELS, weights, template, is_decision=not numbers)
    for index, digits in enumerate(numbers[:_MAX_TARGETS]):
        number = _parse_number(digits)
        feature = ResultFeature(Measure.FLOATS, np.array([number / 100 if f"{digits}%" in text else number]))
        if digits.isdigit() and f"{digits}%" not in text:  # it may be a class, as in "LABEL_3"
            feature = replace(feature, measure=Measure.INTEGERS, label=int(number))
        yield f"{key} (number {index + 1})", feature


def _describe_texts(key: str, items: Sequence[str | bytes]) -> Iterator[tuple[str, ResultFeature]]:
    """Rank the texts without their measurements. Integers stay, because they may be part of an ID."""
    numbers = []

    def remove_measurement(match: re.Match[str]) -> str:
        if "." not in match[0] and not match.string.startswith("%", match.end()):
            return match[0]
        numbers.append(_parse_number(match[0]))
        return ""

    texts = [item.decode(errors="replace") if isinstance(item, bytes) else item for item in items]
    names = [_NUMBER.sub(remove_measurement, text[:_MAX_TEXT_LENGTH]) for text in texts]
    yield key, _rank([zlib.crc32(ascii(name).encode()) for name in names])  # `hash` differs between pods
    if numbers:
        yield f"{key} (numbers)", ResultFeature(Measure.FLOATS, np.array(numbers[:MAX_ELEMENTS]))


def _parse_number(digits: str) -> float:
    return max(-_MAX_MAGNITUDE, min(float(digits.replace(",", "")), _MAX_MAGNITUDE))


def _rank(items: Sequence[Hashable]) -> ResultFeature:
    """Weight the items by their reciprocal ranks. The first one is the class."""
    total = sum(1 / rank for rank in range(1, len(items) + 1))
    weights: dict[Hashable, float] = {}
    for rank, item in enumerate(items, 1):
        weights[item] = weights.get(item, 0) + 1 / rank / total
    return ResultFeature(Measure.RANKING, weights, items[0])
