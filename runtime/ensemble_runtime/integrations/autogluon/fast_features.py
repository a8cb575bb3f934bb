"""Generates the features of small batches without pandas, which takes milliseconds even for one row.

AutoGluon's default generators treat each column of numbers, categories or dates by itself. The features of categories
and of missing values are read from the generator's own results. Those of numbers and ISO 8601 dates are computed here.
At load, all must equal the generator's. It still handles other predictors, and any batch with an unusual value.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import partial
from operator import attrgetter
from typing import Any

import numpy as np

from ensemble_runtime.config import ColumnType, TensorSpec
from ensemble_runtime.data.tables.frame_columns import InputColumn
from ensemble_runtime.integrations.autogluon.columns import (
    find_known_values,
    find_training_dtypes,
    find_true_values,
)
from ensemble_runtime.integrations.autogluon.features import FeatureGenerator, is_categorical
from ensemble_runtime.models.backends.base import Array

MAX_ROWS = 256
"""Larger batches go to the generator, whose cost hardly depends on their size."""
_MAX_PROBE_CELLS = 2_000_000
_MIN_VERIFIED_ROWS = 64
_PACKAGE = "autogluon.features.generators."
_CONTAINERS = ("AutoMLPipeline", "Pipeline", "Bulk")
_STEPS = ("AsType", "FillNa", "Identity", "Category", "CategoryMemoryMinimize", "Datetime")
_SUPPORTED_GENERATORS = {f"{name}FeatureGenerator" for name in (*_CONTAINERS, *_STEPS, "DropUnique", "DropDuplicates")}

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_MICROSECOND = timedelta(microseconds=1)
_DAY = rb"(1[7-9]|2[01])\d\d-\d\d-\d\d"  # within the range of pandas' timestamps
_TIME = rb"[T ]([01]\d|2[0-3]):\d\d:\d\d(\.\d{1,6})?"
_NAIVE_DATE = b"%b(%b)?" % (_DAY, _TIME)
_AWARE_DATE = _DAY + _TIME + rb"(Z|[+-]\d\d:[0-5]\d)"
_DATE_PROBES = (
    *(b"2024-02-29", b"2023-01-02", b"1700-01-01", b"2199-12-31T23:59:59", b"1969-12-31 23:59:58.654321"),
    *(b"2024-12-31T23:30:01-05:00", b"1960-03-01T00:10:02.500000+05:30", b"2025-06-08T12:13:14+00:00"),
)
_DATE_FEATURES: dict[str, Callable[[datetime], int]] = {
    "": lambda moment: (moment - _EPOCH) // _MICROSECOND * 1000,
    ".dayofweek": datetime.weekday,
    **{f".{part}": attrgetter(part) for part in ("year", "month", "day", "hour", "minute", "second")},
}
"""The features of a date, by the suffix of their names."""


class UnsupportedError(ValueError):
    """Only AutoGluon's own code handles this generator or value."""


@dataclass(frozen=True)
class _ColumnRule:
    """How the elements of one column, which are bytes or floats, become features."""

    features: Sequence[str]
    keys: Sequence[Any]
    """The elements whose features are read from the generator."""
    probes: Sequence[Any]
    """Other elements, on which the rule is verified."""
    compute: Callable[[Any], Sequence[float]] | None = None
    """Returns the features of any other element. If None, they equal those of the first probe."""


class FastFeatures:
    """A faster equivalent of one `FeatureGenerator`."""

    def __init__(self, reference: FeatureGenerator, inputs: Sequence[TensorSpec]) -> None:
        """Derive a rule for each column, and verify the rules.

        Raises:
            UnsupportedError: The generator has other steps or column types, or its results differ.
        """
        self._reference = reference
        self._inputs = inputs
        rules = _derive_rules(reference)
        features = [feature for rule in rules for feature in rule.features]
        if sorted(features) != sorted(reference.dtypes):
            raise UnsupportedError("it has features other than numbers, categories and parts of dates")
        self._order = np.array([features.index(feature) for feature in reference.dtypes])
        rows = max(_MIN_VERIFIED_ROWS, *(len(rule.keys) + len(rule.probes) for rule in rules))
        if rows * len(rules) > _MAX_PROBE_CELLS:
            raise UnsupportedError("a column has too many categories")
        probes = [np.resize(np.array([*rule.keys, *rule.probes]), rows) for rule in rules]
        self._converters = list(self._build_converters(rules, probes))
        self._verify(probes)

    def generate(self, inputs: Sequence[Array]) -> Array:
        """See `FeatureGenerator.generate`."""
        if len(inputs[0]) > MAX_ROWS:
            return self._reference.generate(inputs)
        try:
            return self._convert(inputs)
        except ValueError:  # an `UnsupportedError`, or a date that does not exist
            return self._reference.generate(inputs)

    def _convert(self, inputs: Sequence[Array]) -> Array:
        values: list[float] = []
        for row in zip(*(table.tolist() for table in inputs), strict=True):
            for column, known, compute in self._converters:
                element = row[column.input][column.position]
                features = known.get(_to_key(element))
                values += compute(element) if features is None else features
        return np.array(values, np.float64).reshape(-1, len(self._order)).take(self._order, axis=1)

    def _build_converters(
        self, rules: Sequence[_ColumnRule], probes: Sequence[Array]
    ) -> Iterator[tuple[InputColumn, dict[Any, list[float]], Callable[[Any], Sequence[float]]]]:
        """Yield each column, the generator's features for its keys, and the function for its other elements."""
        matrix = self._reference.generate(self._build_inputs(probes))
        positions = {feature: position for position, feature in enumerate(self._reference.dtypes)}
        for column, rule in zip(self._reference.columns, rules, strict=True):
            selected = [positions[feature] for feature in rule.features]
            *results, unseen = matrix[: len(rule.keys) + 1, selected].tolist()
            known = dict(zip(map(_to_key, rule.keys), results, strict=True))
            yield column, known, rule.compute or partial(_get_constant, unseen)

    def _verify(self, probes: Sequence[Array]) -> None:
        """Compare with the generator on new combinations of the probes, and on single rows, whose dtypes can differ."""
        random = np.random.default_rng(0)
        shuffled = [random.permutation(elements) for elements in probes]
        missing = [elements[:1] for elements in probes]
        present = [elements[1:2] for elements in probes]
        for columns in (shuffled, missing, present):
            inputs = self._build_inputs(columns)
            if not np.array_equal(self._convert(inputs), self._reference.generate(inputs), equal_nan=True):
                raise UnsupportedError("the fast path returns other features")

    def _build_inputs(self, columns: Sequence[Array]) -> list[Array]:
        tables = [np.zeros((len(columns[0]), *spec.shape), object) for spec in self._inputs]
        for column, elements in zip(self._reference.columns, columns, strict=True):
            tables[column.input][:, column.position] = elements
        return [table.astype(bytes if spec.text else float) for table, spec in zip(tables, self._inputs, strict=True)]


def _to_key(element: Any) -> Any:
    """Replace NaN, which a dictionary cannot find."""
    return element if element == element else None


def _get_constant(features: Sequence[float], _: Any) -> Sequence[float]:
    return features


def _require_supported(generator: Any) -> None:
    """Check a generator and all within it. A subclass may compute anything, so it is not supported."""
    kind = type(generator)
    if kind.__name__ not in _SUPPORTED_GENERATORS or not kind.__module__.startswith(_PACKAGE):
        raise UnsupportedError(f"it has a {kind.__name__}")
    for stage in (*getattr(generator, "generators", ()), generator._post_generators):
        for inner in stage:
            _require_supported(inner)


def _derive_rules(reference: FeatureGenerator) -> list[_ColumnRule]:
    generator = reference.generator
    _require_supported(generator)
    dtypes = find_training_dtypes(generator)
    two_valued = find_true_values(generator)
    rules = []
    for column in reference.columns:
        name = column.name
        if name not in dtypes or column.type is None or column.is_text != column.type.needs_text:
            raise UnsupportedError(f"column '{name}' has no fixed type")
        features = [name] if name in reference.dtypes else []
        holds_categories = dtypes[name].kind == "O" and (not features or is_categorical(reference.dtypes[name]))
        is_date_string = "datetime_as_object" in generator.feature_metadata_in.get_feature_types_special(name)
        if name in two_valued or (holds_categories and not is_date_string):
            rules.append(_derive_category_rule(reference, column, features, dtypes[name]))
        elif column.is_text:
            rules.append(_derive_date_rule(reference, column, dtypes[name]))
        else:
            rules.append(_derive_number_rule(features, dtypes[name]))
    return rules


def _derive_category_rule(
    reference: FeatureGenerator, column: InputColumn, features: Sequence[str], dtype: Any
) -> _ColumnRule:
    values = list(find_known_values(reference.generator, column.name))
    if column.type is ColumnType.BOOLEAN:
        return _ColumnRule(features, [math.nan, 0.0, 1.0], [1.0])
    if not column.is_text:
        numbers = [float(value) for value in values]
        if dtype == np.float32:  # many elements round to the true value
            return _ColumnRule(features, [math.nan], [*numbers, 0.0, 0.1], partial(_compare_rounded, numbers, features))
        unseen = 2 * max(map(abs, numbers), default=0.0) + 1
        return _ColumnRule(features, [math.nan, *numbers], [unseen, -unseen])
    if column.type is not ColumnType.STRING or not all(isinstance(value, str | int | float) for value in values):
        raise UnsupportedError(f"column '{column.name}' has categories that are neither strings nor numbers")
    texts = ["", *map(str, values), *reference.spellings.get(column.name, ())]
    return _ColumnRule(features, [text.encode() for text in texts], [b"\x01unseen", b"\x02other"])


def _compare_rounded(true_values: Sequence[float], features: Sequence[str], element: float) -> Sequence[float]:
    return [float(np.float32(element)) in true_values] * len(features)


def _derive_number_rule(features: Sequence[str], dtype: Any) -> _ColumnRule:
    dtype = getattr(dtype, "numpy_dtype", dtype)  # of a nullable dtype
    if dtype.kind == "f":
        high = float(np.finfo(dtype).max)
        low = -high
        keys = [math.nan]
        probes = [0.1, -1 / 3, 1234.56789, 1e-30]
    elif dtype.kind in "iu":
        high = min(np.iinfo(dtype).max, 2**53)
        low = max(np.iinfo(dtype).min, -(2**53))
        keys = []  # AutoGluon logs a warning for a missing integer, which must not get lost
        probes = [2.0, 37.0, 100.0]
    else:
        raise UnsupportedError(f"a column has the dtype {dtype}")
    cast = float if dtype == np.float64 else dtype.type

    def compute(element: float) -> Sequence[float]:
        if not low <= element <= high:
            raise UnsupportedError("the number is out of range")
        return (cast(element),) if features else ()

    return _ColumnRule(features, keys, [*probes, 0.0, 1.0, low, high], compute)


def _derive_date_rule(reference: FeatureGenerator, column: InputColumn, dtype: Any) -> _ColumnRule:
    if column.type is ColumnType.STRING:
        pattern = re.compile(_NAIVE_DATE + b"|" + _AWARE_DATE)
    else:  # pandas does not cast between timestamps with and without a time zone
        pattern = re.compile(_NAIVE_DATE if getattr(dtype, "tz", None) is None else _AWARE_DATE)
    suffixes = [suffix for suffix in _DATE_FEATURES if column.name + suffix in reference.dtypes]
    extractors = [_DATE_FEATURES[suffix] for suffix in suffixes]

    def compute(element: bytes) -> Sequence[float]:
        if not pattern.fullmatch(element):
            raise UnsupportedError("the date has another format")
        moment = datetime.fromisoformat(element.decode())
        moment = moment.astimezone(UTC) if moment.tzinfo else moment.replace(tzinfo=UTC)
        return [extract(moment) for extract in extractors]

    probes = [probe for probe in _DATE_PROBES if pattern.fullmatch(probe)]
    return _ColumnRule([column.name + suffix for suffix in suffixes], [b""], probes, compute)
