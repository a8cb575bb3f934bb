"""Draws records, DataFrames and result structures, and writes them as a client would, without the product."""

from __future__ import annotations

from collections.abc import Callable
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from random import Random
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest

Draw = Callable[[Random], Any]

SCALARS: dict[str, Draw] = {
    "int": lambda random: random.randint(-99, 99),
    "id": lambda random: 2**60 + random.randrange(99),
    "float": lambda random: random.choice([2.0, random.uniform(-9, 9)]),
    "bool": lambda random: random.random() < 0.5,
    "str": lambda random: random.choice(["", "null", "12", '{"a": [', "cafe\u0301", "2024-01-01"]),
    "decimal": lambda random: Decimal(random.randrange(10**20)).scaleb(-2),
    "date": lambda random: date(2024, random.randint(1, 12), 9),
    "time": lambda random: time(random.randrange(24), 30),
    "naive": lambda random: datetime(2024, random.randint(1, 12), 9, 7),
    "zoned": lambda random: datetime(2024, random.randint(1, 12), 9, 7, tzinfo=ZoneInfo("Europe/Paris")),
    "duration": lambda random: timedelta(seconds=random.randint(-(10**6), 10**6)),
    "uuid": lambda random: UUID(int=random.getrandbits(128)),
}


def draw_structure(random: Random, depth: int) -> Draw:
    """Return a function that draws values of one random type, with `depth` levels on some path."""
    if not depth:
        scalar = random.choice(list(SCALARS.values()))
        return lambda random: None if random.random() < 0.15 else scalar(random)
    first = draw_structure(random, depth - 1)
    second = draw_structure(random, random.randrange(depth))
    return random.choice(
        [
            lambda random: [first(random) for _ in range(random.randrange(4))],
            lambda random: {"a": first(random), "b c": second(random)},
            lambda random: {"a": first(random)} | ({"b": second(random)} if random.random() < 0.5 else {}),
            lambda random: {random.randrange(999): first(random) for _ in range(random.randrange(3))},
            lambda random: (first(random), second(random)),
        ]
    )


_BINS = pd.interval_range(0.0, 3.0, 3)
_DAYS = pd.date_range("2024-01-01", periods=3)
DTYPES: list[tuple[Any, Draw]] = [
    *((dtype, SCALARS["int"]) for dtype in ("int8", "int64", "Int32", "int64[pyarrow]", "Sparse[int64]")),
    *((dtype, SCALARS["id"]) for dtype in ("uint64", "Int64")),
    *((dtype, SCALARS["float"]) for dtype in ("float32", "float64", "Float64", "Sparse[float64]")),
    *((dtype, SCALARS["bool"]) for dtype in ("bool", "boolean", "bool[pyarrow]")),
    *((dtype, SCALARS["str"]) for dtype in ("object", "string", "string[pyarrow]", pd.ArrowDtype(pa.string()))),
    *((dtype, SCALARS["naive"]) for dtype in ("datetime64[ns]", "datetime64[s]", "period[M]", "period[W]")),
    *((dtype, SCALARS["zoned"]) for dtype in ("datetime64[us, Asia/Tokyo]", "timestamp[us, tz=UTC][pyarrow]")),
    *((dtype, SCALARS["duration"]) for dtype in ("timedelta64[ns]", "timedelta64[s]", "duration[us][pyarrow]")),
    *((dtype, SCALARS["decimal"]) for dtype in ("object", pd.ArrowDtype(pa.decimal128(22, 2)))),
    *((dtype, SCALARS["date"]) for dtype in ("object", "date32[pyarrow]")),
    *((dtype, SCALARS["time"]) for dtype in ("object", "time64[us][pyarrow]")),
    ("complex128", lambda random: complex(random.randrange(9), 2)),
    ("object", lambda random: random.choice([1, "1", True, 2.5])),
    ("object", lambda random: np.arange(random.randrange(3), dtype=np.float32)),
    (_BINS.dtype, lambda random: random.choice(list(_BINS))),
    (pd.CategoricalDtype(_BINS, ordered=True), lambda random: random.choice(list(_BINS))),
    (pd.CategoricalDtype(_DAYS), lambda random: random.choice(list(_DAYS))),
    (pd.CategoricalDtype(["b", "a"]), lambda random: random.choice("ab")),
    (pd.ArrowDtype(pa.dictionary(pa.int32(), pa.string())), lambda random: random.choice("ab")),
    (pd.ArrowDtype(pa.list_(pa.struct([("n", pa.int32())]))), lambda random: [{"n": 1}] * random.randrange(3)),
]


def draw_frame(random: Random, rows: int) -> pd.DataFrame:
    """Return a column of each dtype. Its second row is null, if the dtype has one."""
    columns = {}
    for index, (dtype, draw) in enumerate(DTYPES):
        values = [draw(random) for _ in range(rows)]
        if str(dtype) not in ("int8", "int64", "uint64", "bool", "complex128", "Sparse[int64]"):
            values[1] = None
        columns[f"c{index}"] = pd.Series(values, dtype=dtype)
    return pd.DataFrame(columns)


def describe(value: Any) -> str:
    """Return a text that shows a value, and the class of each part."""
    if isinstance(value, dict):
        return "{" + ", ".join(f"{key!r}: {describe(item)}" for key, item in value.items()) + "}"
    if isinstance(value, list | tuple | np.ndarray):
        return f"{type(value).__name__}({', '.join(map(describe, value))})"
    return f"{type(value).__name__} {value}"


def to_json(value: Any, *, is_result: bool = False) -> Any:
    """Return what a client sends for a value, or what it expects as a result."""
    if isinstance(value, dict):
        return {str(key): to_json(item, is_result=is_result) for key, item in value.items()}
    if isinstance(value, list | tuple | np.ndarray):
        return [to_json(item, is_result=is_result) for item in value]
    if pd.isna(value):
        return None
    if isinstance(value, np.generic):
        value = value.item()
    if isinstance(value, float | Decimal) and is_result:
        return pytest.approx(float(value), rel=1e-5, abs=1e-6)
    if isinstance(value, timedelta):
        return f"{'-' if value.days < 0 else ''}PT{abs(value.total_seconds()):.0f}S"
    if isinstance(value, pd.Interval):
        return [value.left, value.right]
    if isinstance(value, date | time):
        return value.isoformat()
    return value if isinstance(value, int | float) else str(value)
