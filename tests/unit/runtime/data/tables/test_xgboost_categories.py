"""The names that XGBoost cuts are read and completed, or reported as unknown."""

from __future__ import annotations

from itertools import accumulate

import numpy as np
import pytest

from ensemble_runtime.data.tables.xgboost_categories import complete_names, read_stand_ins


def store(names: list[str]) -> tuple[bytes, list[int]]:
    offsets = [0, *accumulate(map(len, names))]
    return "".join(names).encode()[: offsets[-1]], offsets


@pytest.mark.parametrize("seed", range(40))
def test_cut_names_are_completed_from_the_values_of_training(seed: int) -> None:
    random = np.random.default_rng(seed)
    names = sorted({"é", *("".join(random.choice(list("abü東😀"), random.integers(1, 6))) for _ in range(6))})
    stand_ins = read_stand_ins(*store(names))
    assert store(stand_ins) == store(names)
    assert complete_names(stand_ins, names) == names
    assert complete_names(stand_ins, names[:-1]) is None


def test_ambiguous_values_complete_nothing() -> None:
    stand_ins = read_stand_ins(*store(["Bern", "Zürich"]))
    assert complete_names(stand_ins, ["Atlantis", "Zürich"]) == ["Bern", "Zürich"]
    assert complete_names(stand_ins, ["Zürick", "Zürich"]) is None
