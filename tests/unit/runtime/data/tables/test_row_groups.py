"""Rows that are processed in groups of equal dtypes return to their order."""

import numpy as np

from ensemble_runtime.config import ColumnType, Datatype
from ensemble_runtime.data.tables.frame_columns import InputColumn
from ensemble_runtime.data.tables.frames import group_rows, map_row_groups
from ensemble_runtime.programs.functions.pickled.member import concatenate

COUNT = InputColumn(name="count", type=ColumnType.INTEGER, position=0, dtype="int8", input=0, datatype=Datatype.FP64)
ROWS = np.array([[300], [1], [np.nan], [2], [0.5], [3]])
"""The order of their groups is a permutation that is not its own inverse."""


def test_outputs_of_a_member_have_the_order_of_its_rows() -> None:
    sizes = []

    def double(inputs):
        sizes.append(len(inputs[0]))
        return [2 * inputs[0]]

    (outputs,) = map_row_groups(double, [COUNT], [ROWS])

    assert sorted(sizes) == [1, 2, 3]
    np.testing.assert_array_equal(outputs, 2 * ROWS)


def test_results_of_a_function_have_the_order_of_its_records() -> None:
    groups = group_rows([COUNT], [ROWS])

    results = concatenate([{"y": ROWS[rows]} for rows in groups], groups)

    np.testing.assert_array_equal(results["y"], ROWS)
