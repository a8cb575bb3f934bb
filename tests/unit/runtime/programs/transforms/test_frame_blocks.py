"""Converting blocks of columns gives the same result as converting each column."""

from __future__ import annotations

import math
import random

import numpy as np
import pandas as pd
import pytest

from ensemble_runtime.config import ColumnType
from ensemble_runtime.data.tables.blocks import decode_frame, encode_frame
from ensemble_runtime.data.tables.column_values import NULL_TEXT, ColumnValueError
from ensemble_runtime.data.tables.frame_columns import Column
from ensemble_runtime.data.tables.frames import to_pandas

TEXTS = ["a", "b", "", "None", "é", NULL_TEXT]
KINDS = [
    ("numbers", ColumnType.FLOAT, "float64", [0.1, -3.0, math.inf, math.nan]),
    ("numbers", ColumnType.FLOAT, "float32", [0.5, math.nan]),
    ("numbers", ColumnType.INTEGER, "int64", [1, 2, 3, math.nan]),
    ("numbers", ColumnType.INTEGER, "Int16", [1, math.nan]),
    ("numbers", ColumnType.BOOLEAN, "bool", [0, 1]),
    ("numbers", ColumnType.BOOLEAN, "object", [0, 1, math.nan]),
    ("texts", ColumnType.TEXT, "object", TEXTS),
    ("texts", ColumnType.TEXT, "string", TEXTS),
    ("texts", ColumnType.TEXT, "category", TEXTS),
    ("texts", ColumnType.TIMESTAMP, "datetime64[ns]", ["2024-01-31T09:30:00", ""]),
    ("texts", ColumnType.TIMESTAMP, "object", ["2024-01-31T09:30:00", ""]),
]


def draw_table(seed: int) -> tuple[list[Column], dict[str, np.ndarray]]:
    generator = random.Random(seed)
    rows = generator.randint(1, 4)
    columns = []
    elements = {}
    for index in range(generator.randint(1, 8)):
        tensor, column_type, dtype, choices = generator.choice(KINDS)
        earlier = elements.setdefault(tensor, [])
        name = generator.choice([f"column{index}", 7 - index])
        columns.append(Column(name=name, type=column_type, tensor=tensor, position=len(earlier), dtype=dtype))
        earlier.append(generator.choices(choices, k=rows))
    dtypes = {"numbers": float, "texts": object}
    return columns, {tensor: np.array(values, dtypes[tensor]).T for tensor, values in elements.items()}


def test_blocks_equal_their_columns_and_encode_to_the_same_tensors():
    for seed in range(150):
        columns, tensors = draw_table(seed)
        expected = pd.DataFrame({column.name: to_pandas(column, column.select(tensors)) for column in columns})

        frame = decode_frame(columns, tensors)

        pd.testing.assert_frame_equal(frame, expected, check_exact=True, obj=f"seed {seed}")
        encoded = encode_frame(columns, frame)
        for name, values in tensors.items():
            np.testing.assert_array_equal(encoded[name], values, f"seed {seed}")
        pd.testing.assert_frame_equal(frame, expected, obj=f"seed {seed}, after encoding")


def test_integer_column_with_infinity_has_floats():
    column = Column(name="rooms", type=ColumnType.INTEGER, tensor="numbers", position=0)
    np.testing.assert_array_equal(to_pandas(column, np.array([2, np.inf])), np.array([2, np.inf]), strict=True)


def test_function_that_modifies_its_frame_leaves_the_tensors_unchanged():
    column = Column(name="amount", type=ColumnType.FLOAT, tensor="numbers", position=0, dtype="float64")
    tensors = {"numbers": np.ones((2, 1))}

    frame = decode_frame([column], tensors)
    frame.iloc[0, 0] = 5

    assert tensors["numbers"].tolist() == [[1], [1]]


@pytest.mark.parametrize("value", ["a\0b", "\ud800", 1.5, ["a"]], ids=["nul", "surrogate", "float", "list"])
def test_invalid_text_is_reported_with_its_column_and_row(value):
    first = Column(name="first", type=ColumnType.TEXT, tensor="texts", position=0, dtype="object")
    second = first.model_copy(update={"name": "second", "position": 1})
    frame = pd.DataFrame({"first": ["a", None], "second": ["b", value]}, dtype=object)

    with pytest.raises(ColumnValueError) as caught:
        encode_frame([first, second], frame)

    assert (caught.value.column, caught.value.row) == ("second", 1)
