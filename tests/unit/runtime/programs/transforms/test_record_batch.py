"""Each record of a batch gets its own row, in few calls of the function."""

import numpy as np
import pandas as pd
import pytest
from hypothesis import given
from hypothesis import strategies as st

from ensemble_runtime.config import ColumnType
from ensemble_runtime.data.tables.frame_columns import Column
from ensemble_runtime.programs.functions.inputs.record_arguments import GroupedRecords
from ensemble_runtime.programs.functions.layout import Record
from ensemble_runtime.programs.functions.results.row_order import check_row_order

ID = Column(name="id", type=ColumnType.INTEGER, tensor="numbers", position=0, dtype="int64")
CATALOG = pd.DataFrame({"id": range(8)})


def apply(function, columns, tensors):
    """Return the rows of a function on DataFrames, and the number of its calls."""
    calls = []

    def make_rows(items, _):
        calls.append(items.count)
        frame = function(items.make_frame())
        check_row_order({"features": (frame,)}, items.count)
        return {"rows": frame.to_numpy()}

    layout = Record(names=tuple(column.name for column in columns), columns=tuple(columns), leaves=())
    return GroupedRecords(layout, tensors).map_groups(make_rows, {})["rows"].tolist(), len(calls)


def put_odd_ids_last(frame):
    return pd.concat([frame[frame.id % 2 == 0], frame[frame.id % 2 == 1]])


FUNCTIONS = [put_odd_ids_last, lambda frame: frame.sort_values("id"), lambda frame: CATALOG.loc[frame.id]]


@pytest.mark.lengthy
@given(st.sampled_from(FUNCTIONS), st.permutations(range(8)))
def test_permuted_index_leaves_each_record_its_row(function, ids):
    records = [[number] for number in ids]
    rows, _ = apply(function, [ID], {"numbers": np.array(records, float)})
    assert rows == records


def test_two_concatenated_parts_cost_two_further_calls():
    _, calls = apply(put_odd_ids_last, [ID], {"numbers": np.arange(1000.0)[:, np.newaxis]})
    assert calls == 3


def test_all_new_categories_share_one_call():
    fields = {"type": ColumnType.TEXT, "tensor": "texts", "dtype": "category", "categories": ("a",)}
    columns = [Column(name=index, position=index, extends_categories=True, **fields) for index in range(4)]
    random = np.random.default_rng(0)
    texts = np.where(random.random((200, 4)) < 0.5, "a", random.integers(1000, size=(200, 4)).astype(str))
    assert apply(lambda frame: frame, columns, {"texts": texts.astype(bytes)}) == (texts.tolist(), 2)


@pytest.mark.parametrize("dtype", ["int64", "Int64", "object"])
def test_large_integer_is_exact_or_rejected(dtype):
    columns = [ID.model_copy(update={"dtype": dtype})]
    assert apply(lambda frame: frame, columns, {"numbers": np.array([[2.0**53 - 1]])})[0] == [[2**53 - 1]]
    for number in (2**53 + 1, -(10**19)):
        with pytest.raises(ValueError, match="id: expected an integer"):
            apply(lambda frame: frame, columns, {"numbers": np.array([[number]], float)})


def test_spelled_integer_beyond_its_dtype_is_rejected():
    columns = [ID.model_copy(update={"tensor": "values"})]
    with pytest.raises(ValueError, match="id: expected values of the dtype int64"):
        apply(lambda frame: frame, columns, {"values": np.array([[b"10000000000000000000"]])})
