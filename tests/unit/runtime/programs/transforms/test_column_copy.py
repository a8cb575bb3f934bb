"""Members without a function get the same inputs from a copy of the columns as from a DataFrame."""

from __future__ import annotations

import math

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from ensemble_runtime.config import ColumnType
from ensemble_runtime.data.tables.blocks import encode_frame
from ensemble_runtime.data.tables.column_values import NULL_TEXT
from ensemble_runtime.data.tables.frame_columns import Column
from ensemble_runtime.programs.functions.inputs.record_arguments import Items
from ensemble_runtime.programs.functions.layout import Form, FunctionLayout, Leaf, Record, Structure, Value
from ensemble_runtime.programs.functions.separate.base import ColumnCopy

AMOUNT = Column(name="amount", type=ColumnType.FLOAT, tensor="numbers", position=0, dtype="float64")
COUNT = Column(name="count", type=ColumnType.INTEGER, tensor="numbers", position=1, dtype="int64")
WORD = Column(name="word", type=ColumnType.TEXT, tensor="texts", position=0, dtype="object")
CLOSED = Column(name="kind", type=ColumnType.TEXT, tensor="texts", position=1, dtype="category", categories=("a",))
OPEN = CLOSED.model_copy(update={"extends_categories": True})

NULL = st.just(math.nan)
TEXTS = st.sampled_from(["a", "", "None", NULL_TEXT]) | st.text(st.characters(codec="utf-8", exclude_characters="\0"))
ROWS = st.tuples(st.floats(allow_infinity=False) | NULL, st.integers(-(2**53) + 1, 2**53 - 1) | NULL, TEXTS, TEXTS)


def select_in_reverse(*columns: Column) -> tuple[Record, FunctionLayout]:
    record = Record(names=tuple(column.name for column in columns), columns=columns, leaves=())
    leaf = Leaf(form=Form.FRAME, columns=columns[::-1])
    arguments = Value(structure=Structure(kind="leaf"), leaves=(leaf,))
    return record, FunctionLayout(name="columns", arguments=arguments, selection=record.names[::-1])


@pytest.mark.lengthy
@given(st.lists(ROWS, min_size=1, max_size=4))
def test_copy_equals_the_round_trip_through_a_dataframe(rows):
    record, function = select_in_reverse(AMOUNT, COUNT, WORD, OPEN)
    tensors = {
        "numbers": np.array([row[:2] for row in rows], float),
        "texts": np.array([[row[2].encode(), row[3].encode()] for row in rows], object),
    }
    expected = encode_frame(function.arguments.leaves[0].columns, Items(record, tensors).make_frame())

    copied = ColumnCopy.find(record, function).apply(tensors)

    np.testing.assert_array_equal(copied["numbers"], expected["numbers"])
    assert [text.decode() for text in copied["texts"].flat] == list(expected["texts"].flat)


@pytest.mark.parametrize("column", [CLOSED, AMOUNT.model_copy(update={"dtype": "float32"})])
def test_column_whose_dtype_changes_values_is_not_copied(column):
    assert ColumnCopy.find(*select_in_reverse(COUNT, column)) is None


@pytest.mark.parametrize("text", [b"a\0", b"\xff"])
def test_invalid_text_is_not_copied(text):
    copy = ColumnCopy.find(*select_in_reverse(WORD))

    assert copy.apply({"texts": np.array([[text]], object)}) is None
