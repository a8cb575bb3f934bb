"""Timing of candidates on two devices."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import pytest

from ensemble_runtime.errors import EnsembleError, ModelInvalidError, OutOfMemoryError
from ensemble_runtime.models.backends.base import Array
from ensemble_runtime.models.partition import trial


class Clock:
    """A clock that only the fake models advance."""

    now = 0.0

    def __call__(self) -> float:
        return self.now


class ScriptedModel:
    """A model with a scripted duration for each round, after one warm-up batch."""

    def __init__(self, clock: Clock, rounds: Sequence[float]) -> None:
        self._clock = clock
        self._rounds = [rounds[0], *rounds]

    def predict(self, inputs: Sequence[Array]) -> list[Array]:
        self._clock.now += self._rounds.pop(0) if len(self._rounds) > 1 else self._rounds[0]
        return [inputs[0]]


def test_timing_uses_median_not_best_round(monkeypatch: pytest.MonkeyPatch) -> None:
    clock = Clock()
    monkeypatch.setattr(trial.time, "perf_counter", clock)
    lucky = ScriptedModel(clock, [1.0, 4.0, 4.0, 4.0, 1.0, 4.0, 4.0, 4.0, 4.0])
    steady = ScriptedModel(clock, [3.0, 3.0, 3.0, 9.0, 3.0, 3.0, 3.0, 3.0, 3.0])
    assert trial.time_models([lucky, steady], [np.zeros((1, 1), np.float32)]) == [4.0, 3.0]


class Failing:
    def __init__(self, message: str) -> None:
        self._message = message

    def predict(self, inputs: Sequence[Array]) -> list[Array]:
        raise RuntimeError(self._message)


@pytest.mark.parametrize(
    ("message", "expected"),
    [
        ("Failed to allocate memory for requested buffer of size 64", OutOfMemoryError),
        ("no such operator", ModelInvalidError),
    ],
)
def test_timing_failure_is_classified(message: str, expected: type[EnsembleError]) -> None:
    with pytest.raises(expected, match=message):
        trial.time_models([Failing(message)], [np.zeros((1, 1), np.float32)])
