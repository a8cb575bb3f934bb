"""The padded batch size of models that keep the plans of only one shape."""

from __future__ import annotations

from itertools import pairwise

import numpy as np
from hypothesis import given
from hypothesis import strategies as st

from ensemble_runtime.models.engines.guard import PaddedModel, set_standby
from ensemble_runtime.models.engines.sticky_size import StickyBatchSize

SIZES = st.lists(st.sampled_from([1, 2, 4, 8, 16]), min_size=1, max_size=60)


def select_all(sizes, *, is_serving=True):
    sticky = StickyBatchSize(lambda: is_serving)
    return [sticky.select(size) for size in sizes]


class RecordingModel:
    def __init__(self):
        self.batches = []

    def predict(self, inputs):
        self.batches.append(inputs[0])
        return list(inputs)


@given(SIZES)
def test_selected_size_holds_the_batch_and_has_occurred(sizes):
    for index, selected in enumerate(select_all(sizes)):
        assert sizes[index] <= selected and selected in sizes[: index + 1]


@given(SIZES)
def test_any_repeating_pattern_settles_on_one_size(pattern):
    selected = select_all(pattern * 30)
    assert len(set(selected[-10 * len(pattern) :])) == 1


def test_worst_pattern_changes_the_size_rarely():
    sticky, selected = StickyBatchSize(lambda: True), [0]
    for _ in range(50_000):
        selected.append(sticky.select(1 if selected[-1] == 16 else 16))
    assert sum(a != b for a, b in pairwise(selected)) < 50


def test_size_follows_a_lasting_decrease():
    assert select_all([16, *[1, 2] * 10])[-5:] == [2] * 5


def test_every_size_runs_while_the_model_loads():
    assert select_all([16, 1, 4], is_serving=False) == [16, 1, 4]


def test_batch_is_padded_with_its_own_rows_until_the_row_shape_changes():
    inner = RecordingModel()
    model = PaddedModel(inner, StickyBatchSize(lambda: True))
    for shape in ((6, 1), (2, 1), (2, 3)):
        rows = np.arange(np.prod(shape)).reshape(shape)
        np.testing.assert_array_equal(model.predict([rows])[0], rows)
    assert inner.batches[1][:, 0].tolist() == [0, 1, 0, 1, 0, 1]
    assert len(inner.batches[2]) == 2


def test_model_on_standby_keeps_its_size():
    inner = RecordingModel()
    model = PaddedModel(inner, StickyBatchSize(lambda: True))
    set_standby(model, is_standby=True)
    for count in (4, *[1] * 50):
        model.predict([np.zeros((count, 1))])
    assert {len(batch) for batch in inner.batches} == {4}
