"""Timing ends early only if further samples could hardly change the winner."""

from itertools import chain, repeat

import pytest

from ensemble_runtime.models.engines.autotune import time_calls


@pytest.mark.parametrize(
    ("challenger", "best", "samples"),
    [([0.5], 0.5, 3), ([0.9], 0.9, 15), ([4, 4, 0.5], 0.5, 4), ([4, 3, 2, 0.9], 0.9, 15)],
    ids=["clear", "close", "compiles twice", "disturbed"],
)
def test_number_of_samples(challenger, best, samples):
    elapsed = []
    durations = chain(challenger, repeat(challenger[-1]))

    seconds = time_calls([lambda: elapsed.append(1), lambda: elapsed.append(next(durations))], lambda: sum(elapsed))

    assert seconds == pytest.approx([1, best])
    assert len(elapsed) == 2 * samples
