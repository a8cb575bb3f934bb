"""Makes the examples for numeric columns: the median and the quartiles of a sample. Pure.

A value that few records share is rounded, because it may identify a person.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from numbers import Real
from typing import Any

import numpy as np

from ensemble_runtime.config.transforms.base import ItemSpec

_QUANTILES = (0.5, 0.25, 0.75)
_MIN_SHARED_COUNT = 3
_MAX_CODE = 9999
"""A larger integer may be the number of a frequent customer."""
MAX_SHOWN_COLUMNS = 256
"""Neither the web UI nor `ensemblectl up` shows the columns of a wider input."""


def add_typical_numbers(spec: ItemSpec, records: Sequence[Mapping[Any, Any]]) -> ItemSpec:
    """Give a table of numbers a private example row for each quantile. Any other input stays unchanged."""
    if spec.text or not spec.columns or len(spec.columns) > MAX_SHOWN_COLUMNS:
        return spec
    keys = {str(key): key for key in records[0]}
    columns = []
    for name in spec.columns:
        columns.append(list_typical_numbers([record[keys[name]] for record in records]))
    examples = [value for row in zip(*columns, strict=True) for value in row]
    return spec.model_copy(update={"examples": tuple(examples), "public_examples": False})


def list_typical_numbers(values: Sequence[Any]) -> list[str]:
    """Return the quantiles of a column, in the spelling of `examples`."""
    numbers = sorted(filter(_is_finite_number, values)) or [1]
    median, lower, upper = (numbers[int(level * len(numbers))] for level in _QUANTILES)
    spread = float(upper) - float(lower)
    texts = []
    for number in (median, lower, upper):
        is_small_integer = number == int(number) and abs(number) <= _MAX_CODE
        is_code = is_small_integer and numbers.count(number) >= _MIN_SHARED_COUNT
        typical = number if is_code else _round_number(float(number), spread)
        texts.append(str(int(typical) if typical == int(typical) else typical))
    return texts


def _is_finite_number(value: Any) -> bool:
    return isinstance(value, Real | np.bool_) and math.isfinite(value)


def _round_number(number: float, spread: float) -> float:
    """Keep two significant digits, or more where the values lie close together, as years and latitudes do."""
    if number == 0:
        return 0
    step = min(abs(number) / 10, spread or math.inf)
    return round(number, -math.floor(math.log10(step)))
