"""The public examples of a numeric column are plausible, and are no single record's value."""

import numpy as np
import pandas as pd
import pytest

from ensemblectl.importing.authoring.typical_values import list_typical_numbers


@pytest.mark.parametrize(
    ("values", "expected"),
    [
        ([18, 31, 47, 66], ["47", "31", "66"]),
        ([100.5, 31234.56, 58765.43, 91111.11], ["59000", "31000", "91000"]),
        ([1980, 1985, 1987, 1991], ["1987", "1985", "1991"]),
        ([47.3001, 47.3512, 47.3734, 47.3956], ["47.37", "47.35", "47.4"]),
        ([-1.0, -0.001234, 0.0, 5678.9], ["0", "-0.0012", "5700"]),
        ([8001] * 3 + [2**60 + 1] * 3, [str(12 * 10**17), "8001", str(12 * 10**17)]),
        (list(np.array([False, False, True, True])), ["1", "0", "1"]),
        ([None, np.nan, pd.NA, np.inf], ["1", "1", "1"]),
    ],
    ids=["ages", "salaries", "years", "latitudes", "signs", "codes", "booleans", "nulls"],
)
def test_median_and_quartiles_are_rounded(values, expected):
    assert list_typical_numbers(values) == expected
