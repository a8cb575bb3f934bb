"""Guards an engine while it serves: failed batches are retried on the reference model, and samples are compared."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from time import perf_counter

import numpy as np

from ensemble_runtime.backends.base import Array, Model
from ensemble_runtime.backends.checks import exclude_nan_inputs, find_non_finite_rows, max_magnitude, summarize_error
from ensemble_runtime.config import Precision
from ensemble_runtime.config.tolerances import get_tolerance
from ensemble_runtime.engines.base import UnsupportedBatchError
from ensemble_runtime.engines.tuning_cache import TuningCache

logger = logging.getLogger(__name__)

MAX_FAILURES = 3
"""An engine is demoted after this many failures that the reference does not share, without a good sample between."""
NOT_FINITE = "it returned NaN or infinity"

_MAX_SHAPES = 1024
_SAMPLE_INTERVAL = 200
"""After a sample, the engine computes for this multiple of the sample's time, so samples take 0.5% of the time."""
_TOLERANCE_FACTOR, _MAX_TOLERANCE = 10, 0.1
"""Real inputs may round worse than the synthetic ones at load time, and a false alarm costs throughput."""
_INT8 = get_tolerance(Precision.INT8)
_MAX_EXCESS_OUTLIERS = 6
"""An INT8 engine is demoted once this many more sampled rows have differed than its share of outliers explains."""

_ComparedOutput = tuple[int, Array, Array]
"""An output's index among the scales, the reference's values and the engine's."""


class EngineGuard:
    """Decides when to sample an engine's outputs, and when to demote it."""

    def __init__(
        self, subject: str, engines: Sequence[str], tolerance: float, cache: TuningCache, scales: Sequence[float] = ()
    ) -> None:
        """Start trusting the engines.

        Args:
            subject: The member or group, for the log.
            engines: The engines that are demoted together.
            tolerance: The tolerance at load time. One as wide as INT8's would accept anything if it were widened,
                so it is kept, and a share of the rows may exceed it.
            cache: Records a demotion.
            scales: The largest value of each output at load time. One row alone may be too near 0 to set the scale.
        """
        self._subject, self._engines, self._cache = subject, engines, cache
        self.is_quantized = tolerance >= _INT8.relative
        widened = min(_TOLERANCE_FACTOR * tolerance, max(_MAX_TOLERANCE, 2 * tolerance))
        self._tolerance = tolerance if self.is_quantized else widened
        self._excess_outliers = 0.0
        self._scales = dict(enumerate(scales))
        self._failures = 0
        self._seconds_until_sample = 0.0
        self.is_demoted = False

    def is_sample_due(self, seconds: float) -> bool:
        """Account for a batch that took the engine this long, and return whether to compare it with the reference."""
        self._seconds_until_sample -= seconds
        return self._seconds_until_sample <= 0 and self._cache.is_serving

    def compare(self, expected: Sequence[Array], actual: Sequence[Array], started: float, first: int = 0) -> None:
        """Demote the engine unless its outputs match.

        Args:
            expected: The reference's outputs.
            started: The `perf_counter` at which the sample began.
            first: The index of the first of these outputs among the scales.
        """
        # Rounding can flip the label of a near tie, so labels count only if there are no scores.
        floats = [i for i, output in enumerate(expected) if output.dtype.kind == "f"]
        compared = [(first + i, expected[i], actual[i]) for i in floats or range(len(expected))]
        for output, values, _ in compared:
            if values.dtype.kind == "f":
                self._scales[output] = max(self._scales.get(output, 0.0), max_magnitude(values))
        if self.is_quantized:
            self._count_outliers(compared)
            matches = self._excess_outliers <= _MAX_EXCESS_OUTLIERS
        else:
            matches = self._are_rows_close(compared, slice(None))
        if matches:
            self._failures = 0
        else:
            self._demote(f"its outputs differ from the reference's by more than {self._tolerance:g}")
        is_suspect = self._excess_outliers > 1  # more than one stray row: the next batch is sampled too
        self._seconds_until_sample = 0.0 if is_suspect else _SAMPLE_INTERVAL * (perf_counter() - started)

    def record_failure(self, reason: str | Exception) -> None:
        """Count a batch on which the engine failed and the reference did not."""
        if not self._cache.is_serving:
            return
        self._failures += 1
        text = reason if isinstance(reason, str) else summarize_error(reason)
        logger.warning("%s: the reference model computed a batch on which the engine failed: %s", self._subject, text)
        if self._failures >= MAX_FAILURES:
            self._demote(f"it failed on {MAX_FAILURES} batches that the reference model computed: {text}")

    def _count_outliers(self, compared: Sequence[_ComparedOutput]) -> None:
        """Add a sample to a cumulative sum (CUSUM), since a batch may have too few rows to show a share."""
        _, expected, _ = compared[0]
        rows = len(expected)
        outliers = sum(not self._are_rows_close(compared, slice(row, row + 1)) for row in range(rows))
        self._excess_outliers = max(0.0, self._excess_outliers + outliers - _INT8.outlier_share * rows)

    def _are_rows_close(self, compared: Sequence[_ComparedOutput], rows: slice) -> bool:
        return all(
            is_close(expected[rows], actual[rows], self._tolerance, self._scales.get(output, 0.0))
            for output, expected, actual in compared
        )

    def _demote(self, reason: str) -> None:
        if not self.is_demoted:
            self.is_demoted = True
            self._cache.demote(*self._engines)
            logger.error("%s: demoted engine '%s', because %s", self._subject, ", ".join(self._engines), reason)


def is_close(expected: Array, actual: Array, tolerance: float, scale: float) -> bool:
    """Return whether floats are within `tolerance * scale`, or all but that fraction of other values are equal."""
    if expected.shape != actual.shape:
        return False
    if expected.dtype.kind != "f":
        return bool(np.count_nonzero(actual != expected) <= tolerance * expected.size)
    return bool(np.allclose(actual, expected, rtol=0, atol=tolerance * scale, equal_nan=True))


class GuardedModel:
    """An engine's model, with the reference model as its fallback."""

    def __init__(self, model: Model, reference: Model, guard: EngineGuard) -> None:
        """Serve with `model` until the guard demotes it."""
        self.model, self.reference, self._guard = model, reference, guard

    def predict(self, inputs: Sequence[Array]) -> list[Array]:
        """See `Model.predict`. An error of the reference model is the request's fault, and propagates."""
        guard, started = self._guard, perf_counter()
        if guard.is_demoted:
            return self.reference.predict(inputs)
        try:
            outputs = self.model.predict(inputs)
        except UnsupportedBatchError:
            return self._predict_unsupported(inputs)
        except Exception as error:  # an engine may raise anything
            outputs = self.reference.predict(inputs)
            guard.record_failure(error)
            return outputs
        if (bad := find_non_finite_rows(outputs)) is not None and exclude_nan_inputs(bad, inputs) is not None:
            outputs = self.reference.predict(inputs)
            if exclude_nan_inputs(find_non_finite_rows(outputs), inputs) is None:
                guard.record_failure(NOT_FINITE)
            return outputs
        finished = perf_counter()
        if not guard.is_sample_due(finished - started):
            return outputs
        outputs = [output.copy() for output in outputs]  # the two models may share buffers
        expected = self.reference.predict(inputs)
        guard.compare(expected, outputs, finished)
        return expected if guard.is_demoted else outputs

    def _predict_unsupported(self, inputs: Sequence[Array]) -> list[Array]:
        """Use the reference. INT8 differs visibly from it, so there one row's NaN must not change the other rows."""
        outputs = self.reference.predict(inputs)
        non_finite = find_non_finite_rows(inputs) if self._guard.is_quantized else None
        if non_finite is None or non_finite.all():
            return outputs
        outputs = [output.copy() for output in outputs]  # the two models may share buffers
        others = self.predict([values[~non_finite] for values in inputs])
        if all(a.shape[1:] == b.shape[1:] for a, b in zip(outputs, others, strict=True)):
            for output, values in zip(outputs, others, strict=True):
                output[~non_finite] = values
        return outputs


class PaddedModel:
    """Pads batches to a few sizes with their own rows. On a GPU, libraries plan their kernels again for each shape."""

    def __init__(self, model: Model) -> None:
        self.model = model
        self._largest: dict[tuple[int, ...], int] = {}
        """The largest batch so far for each row shape. Padding stays below it, and so within the profiled memory."""

    def predict(self, inputs: Sequence[Array]) -> list[Array]:
        count, shape = len(inputs[0]), inputs[0].shape[1:]
        largest = max(count, self._largest.get(shape, 0))
        padding = min(1 << (count - 1).bit_length(), largest) - count
        outputs = self.model.predict([np.concatenate((x, x[:padding])) for x in inputs] if padding else inputs)
        if len(self._largest) >= _MAX_SHAPES and shape not in self._largest:
            self._largest.clear()
        self._largest[shape] = largest
        return [output[:count] for output in outputs] if padding else outputs


def unwrap_engine(model: Model) -> Model:
    """Return the model that an engine or a backend built, without guard and padding."""
    return unwrap_engine(model.model) if isinstance(model, GuardedModel | PaddedModel) else model


def unwrap_reference(model: Model) -> Model:
    """Return the reference model behind a guard, or the model itself."""
    if isinstance(model, PaddedModel):
        return PaddedModel(unwrap_reference(model.model))
    return unwrap_reference(model.reference) if isinstance(model, GuardedModel) else model
