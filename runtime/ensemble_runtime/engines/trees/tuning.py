"""Selects the engine of a tree model for each batch size, after verifying it on values at the split thresholds."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence
from functools import cached_property, partial
from itertools import cycle
from time import perf_counter, process_time

import numpy as np

from ensemble_runtime.backends.base import Array, Model
from ensemble_runtime.backends.checks import max_magnitude
from ensemble_runtime.backends.trees.model import TabularModel, Transform
from ensemble_runtime.devices.binding import thread_count
from ensemble_runtime.engines.autotune import Benchmark, Policy, are_outputs_close, autotune, time_calls
from ensemble_runtime.engines.base import Candidate, ModelTarget
from ensemble_runtime.engines.guard import EngineGuard, GuardedModel
from ensemble_runtime.engines.trees.nodes import flatten_forest
from ensemble_runtime.engines.tuning_cache import REFERENCE, TuningCache

_SIZES = (2, 16, 64, 256)
_TOLERANCE = 1e-5
"""An engine sums the same leaves as the library, so only the rounding of FP32 sums may differ."""
_PROBE_ROWS = 1024
_MAX_PROBE_VALUES = 2**23
_MISSING_RATE = 0.1


def tune_trees(target: ModelTarget, candidates: Sequence[Candidate[Model]], cache: TuningCache) -> Model:
    """Return a model that runs each batch on the fastest engine for its size, with the library as the fallback."""
    reference, subject = target.model, f"member '{target.member.name}'"
    benchmark = ThresholdBenchmark(target)
    choices = autotune(subject, reference, candidates, benchmark, policy=Policy.PER_SIZE, cache=cache)
    engines = list(dict.fromkeys(choice.engine for choice in choices.values() if choice.engine != REFERENCE))
    if not engines:
        return reference
    assert isinstance(reference, TabularModel)
    predictors = [_get_predictor(choice.result) for choice in choices.values()]
    model = reference.with_predictor(lambda matrix: predictors[bisect_left(_SIZES[:-1], len(matrix))](matrix))
    scale = max(max_magnitude(reference.predictor(benchmark.ordinary_rows[:16])), float(reference.is_classifier))
    return GuardedModel(model, reference, EngineGuard(subject, engines, _TOLERANCE, cache, [scale]))


def _get_predictor(model: Model) -> Transform:
    assert isinstance(model, TabularModel), "a tree engine must return `with_predictor` of the reference"
    return model.predictor


class ThresholdBenchmark(Benchmark[Model]):
    """Verifies and times predictors on feature matrices that are drawn from the model's own splits.

    Random numbers would never hit a threshold, where `<` differs from `<=` and FP32 from FP64. They may also lie
    outside the range of the training data, so that all rows take the same path, which is much faster.
    """

    sizes = _SIZES

    def __init__(self, target: ModelTarget) -> None:
        """Compare with the target's model."""
        self._target, self._random = target, np.random.default_rng(0)

    @cached_property
    def ordinary_rows(self) -> Array:
        """Rows in which each feature is one of its thresholds or categories."""
        nodes = flatten_forest(self._target)
        assert nodes is not None, "an engine has been built"
        count = max(_SIZES[-1], min(_PROBE_ROWS, _MAX_PROBE_VALUES // nodes.width))
        matrix = np.zeros((count, nodes.width), nodes.dtype)
        for feature, values in enumerate(nodes.list_thresholds()):
            if feature in nodes.tables:
                values = np.arange(nodes.tables[feature].shape[1])
            if len(values := values[np.abs(values) < np.finfo(np.float32).max]):
                matrix[:, feature] = self._random.permutation(np.resize(self._random.permutation(values), count))
        return matrix

    @cached_property
    def _cases(self) -> list[tuple[str, Array, Array]]:
        """The description, the matrix and the library's predictions of each verified batch."""
        rows, predict = self.ordinary_rows, _get_predictor(self._target.model)
        steps = self._random.integers(-1, 2, rows.shape)
        near = np.nextafter(rows, np.where(steps, np.copysign(np.inf, steps), rows).astype(rows.dtype))
        cases = [("at the split thresholds", near, predict(near)), ("for one row", near[:1], predict(near[:1]))]
        gaps = np.where(self._random.random(rows.shape) < _MISSING_RATE, np.nan, rows)[: _SIZES[-1] - 1]
        try:
            return [*cases, ("with missing values", gaps, predict(gaps))]
        except ValueError:  # scikit-learn's GradientBoosting rejects them
            return cases

    def verify(self, result: Model, tolerance: float | None) -> str | None:
        """See `Benchmark.verify`."""
        for description, matrix, expected in self._cases:
            actual = _get_predictor(result)(matrix).reshape(len(matrix), -1)
            expected = expected.reshape(len(matrix), -1)[:, -actual.shape[1] :]  # both probabilities, or the second
            floor = np.full_like(expected[:1], max_magnitude(self._cases[0][2]))  # one row cannot set the scale
            if not are_outputs_close([np.vstack((expected, floor))], [np.vstack((actual, floor))], _TOLERANCE):
                return f"outputs differ from the library's by more than {_TOLERANCE:g} {description}"
        return None

    def time(self, best: Model, challenger: Model, size: int) -> Sequence[float]:
        """See `Benchmark.time`. Batches vary, because the CPU would learn the branches of a repeated one."""
        rows = self.ordinary_rows

        def run(predict: Transform, starts: cycle[int]) -> None:
            start = next(starts)
            predict(rows[start : start + size])

        starts = range(0, len(rows) - size + 1, size)
        calls = [partial(run, _get_predictor(model), cycle(starts)) for model in (best, challenger)]
        # CPU time excludes other members that load on the same core.
        return time_calls(calls, process_time if thread_count(self._target.device) == 1 else perf_counter)
