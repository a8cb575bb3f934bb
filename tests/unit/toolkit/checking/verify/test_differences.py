"""The comparison of served and expected values, and the reading of the user's own predictions."""

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from hypothesis.extra.numpy import arrays

from ensemble_runtime.checks.differences import ValuePair, summarize_differences
from ensemble_runtime.checks.tolerances import Tolerance
from ensemble_runtime.config import TensorSpec
from ensemble_runtime.errors import DataError
from ensemblectl.checking.verify.expected.comparison import pair_with_expected
from ensemblectl.checking.verify.expected.files import locate_rows
from ensemblectl.checking.verify.rows import SelectedRows
from ensemblectl.checking.verify.stored.samples import choose_sample_rows
from ensemblectl.data.file_layout import Item

POSITIVE = np.array([0.2, 0.9, 0.6])
BOTH = np.stack([1 - POSITIVE, POSITIVE], axis=1)
SPECS = {
    "y": TensorSpec(name="y", datatype="FP32", shape=(2,), kind="Binary", classes=("ok", "fraud")),
    "label": TensorSpec(name="label", datatype="BYTES", shape=(1,), kind="Label", of="y"),
}
SERVED = {"y": BOTH, "label": np.array([["ok"], ["fraud"], ["fraud"]]), "y@a": BOTH[::-1]}


@given(arrays(np.float64, (6, 3)), st.integers(0, 5))
def test_only_the_changed_row_differs(expected, row):
    assert not ValuePair(expected, expected.copy()).find_mismatches(0).any()
    served = expected.copy()
    served[row, 1] = 0 if np.isnan(expected[row, 1]) else np.nan
    assert np.flatnonzero(ValuePair(expected, served).find_mismatches(0.5)).tolist() == [row]


def test_an_outlier_hides_no_error_in_another_row():
    expected = np.array([1.0, 2.0, 3.0, 1e9])
    served = expected + np.array([0, 0.1, 0, 10])
    assert ValuePair(expected, served).find_mismatches(1e-4).tolist() == [False, True, False, False]


def test_a_tie_changes_the_class_but_is_no_mismatch():
    expected = np.array([[0.500001, 0.499999]])
    values = ValuePair(expected, expected[:, ::-1], are_probabilities=True, class_axis=1)
    result = summarize_differences("y", values, np.array([7]), Tolerance(1e-4))
    assert result.changed_class_rows == (7,)
    assert not result.is_mismatch


@pytest.mark.parametrize(("wrong_rows", "is_mismatch"), [(2, False), (3, True)])
def test_low_precision_allows_a_share_of_outliers(wrong_rows, is_mismatch):
    served = (np.arange(10) < wrong_rows).astype(float)
    values = ValuePair(np.zeros(10), served, are_probabilities=True)
    assert summarize_differences("y", values, np.arange(10), Tolerance(0.1, 0.2)).is_mismatch is is_mismatch


@pytest.mark.parametrize(
    ("columns", "is_guess"),
    [
        ({"y": BOTH}, False),
        ({"y": POSITIVE}, False),
        ({"y_1": POSITIVE, "y_0": 1 - POSITIVE}, False),
        ({"id": np.arange(3), "fraud": POSITIVE, "ok": 1 - POSITIVE}, False),
        ({"Label": np.array(["ok", "fraud", "fraud"])}, False),
        ({"": BOTH}, True),
        ({"Unnamed: 0": np.arange(3), "score": POSITIVE}, True),
        ({"predicted": np.array([0, 1, 1])}, True),
        ({"predicted": np.array([False, True, True])}, True),
        ({"predicted": np.array(["ok", "fraud", "fraud"])}, True),
    ],
)
def test_predictions_match_as_users_save_them_and_differ_when_reordered(columns, is_guess):
    warnings = []
    (pair,) = pair_with_expected(columns, SERVED, SPECS, warnings.append).values()
    assert not pair.find_mismatches(1e-6).any()
    assert bool(warnings) is is_guess

    reordered = {name: values[::-1] for name, values in columns.items()}
    (pair,) = pair_with_expected(reordered, SERVED, SPECS, warnings.append).values()
    assert pair.find_mismatches(1e-6).tolist() == [True, False, True]
    assert pair.find_class_changes().tolist() == [True, False, True]


def test_predictions_of_another_width_are_rejected():
    with pytest.raises(DataError, match="--expected: got 3 values in a row, expected 2"):
        pair_with_expected({"y": np.eye(3)}, SERVED, SPECS, print)


def test_predictions_for_files_are_found_by_name():
    rows = SelectedRows({}, np.array([0, 2]), 3, [Item("2.jpg", "2", ()), Item("10.jpg", "10", ())])
    assert locate_rows({"file": np.array(["10.jpg", "2.jpg", "3.jpg"])}, rows).tolist() == [1, 0]
    assert locate_rows({"y": BOTH}, rows).tolist() == [0, 2]
    with pytest.raises(DataError, match=r"`file` lacks 10\.jpg"):
        locate_rows({"file": np.array(["1.jpg", "2.jpg", "3.jpg"])}, rows)


def test_samples_include_missing_values_and_the_longest_text():
    numbers = np.zeros((1000, 2))
    numbers[17, 0] = numbers[501, 1] = np.nan
    texts = np.full((1000, 1), "short", object)
    texts[333] = "long " * 100
    chosen = choose_sample_rows({"x": numbers, "text": texts}, {})
    assert len(chosen) == 32
    assert {17, 333, 501} <= set(chosen.tolist())


def test_large_rows_give_fewer_samples():
    masks = np.broadcast_to(np.float32(0), (40, 1024, 512))
    assert len(choose_sample_rows({"x": np.zeros((40, 1))}, {"mask": masks})) == 3
