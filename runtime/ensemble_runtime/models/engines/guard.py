"""Guards an engine while it serves: failed batches are retried on the reference model, and samples are compared."""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Sequence
from contextlib import suppress
from time import perf_counter

from ensemble_runtime.checks.comparators import Scale
from ensemble_runtime.checks.outputs import measure_error
from ensemble_runtime.checks.running_scale import RunningScale
from ensemble_runtime.checks.tolerances import INT8, widen_for_serving
from ensemble_runtime.models.backends.attributes import read_attributes
from ensemble_runtime.models.backends.base import Array, Model
from ensemble_runtime.models.backends.checks import exclude_nan_inputs, find_non_finite_rows, summarize_error
from ensemble_runtime.models.devices.resources import return_free_pages
from ensemble_runtime.models.engines.base import UnsupportedBatchError
from ensemble_runtime.models.engines.sticky_size import StickyBatchSize
from ensemble_runtime.models.engines.tuning_cache import TuningCache

logger = logging.getLogger(__name__)

MAX_FAILURES = 3
"""An engine is demoted after this many failures that the reference does not share, without a good sample between."""
NOT_FINITE = "it returned NaN or infinity"

_MAX_SHAPES = 1024
_LARGE_SAMPLE_BYTES = 2**24
"""The comparison of such outputs leaves about their size on the heap, which an idle fold would keep."""
_SAMPLE_INTERVAL = 200
"""After a sample, the engine computes for this multiple of the sample's time, so samples take 0.5% of the time."""
_MAX_EXCESS_OUTLIERS = 6
"""An INT8 engine is demoted once this many more sampled rows have differed than its share of outliers explains."""

_ComparedOutput = tuple[Array, Array, Scale]
"""The reference's values of an output, the engine's, and their scale."""


class EngineGuard:
    """Decides when to sample an engine's outputs, and when to demote it."""

    def __init__(
        self, subject: str, engines: Sequence[str], tolerance: float, cache: TuningCache, scales: Sequence[Scale] = ()
    ) -> None:
        """Start trusting the engines.

        Args:
            subject: The member or group, for the log.
            engines: The engines that are demoted together.
            tolerance: The tolerance at load time. With that of INT8, a share of the rows may exceed it.
            cache: Records a demotion.
            scales: The result of `measure_scales` at load time.
        """
        self._subject, self._engines, self._cache = subject, engines, cache
        self.is_quantized = tolerance >= INT8.relative
        self._load_tolerance = tolerance
        self._tolerance = widen_for_serving(tolerance)
        self._excess_outliers = 0.0
        self._scales: dict[int, RunningScale] = defaultdict(lambda: RunningScale(tolerance))
        for output, scale in enumerate(scales):
            self._scales[output] = RunningScale(tolerance, scale)
        self._failures = 0
        self._seconds_until_sample = 0.0
        self.is_demoted = False

    @property
    def is_serving(self) -> bool:
        """Whether the batches hold real requests."""
        return self._cache.is_serving

    def add_engine(self, engine: str) -> None:
        """Demote a further engine together with the others."""
        self._engines = [*self._engines, engine]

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
        indices = floats or range(len(expected))
        compared = [(expected[i], actual[i], self._scales[first + i].update(expected[i])) for i in indices]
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
        expected, _, _ = compared[0]
        rows = len(expected)
        outliers = sum(not self._are_rows_close(compared, slice(row, row + 1)) for row in range(rows))
        self._excess_outliers = max(0.0, self._excess_outliers + outliers - INT8.outlier_share * rows)

    def _are_rows_close(self, compared: Sequence[_ComparedOutput], rows: slice) -> bool:
        return all(
            measure_error(expected[rows], actual[rows], self._load_tolerance, scale) <= self._tolerance
            for expected, actual, scale in compared
        )

    def _demote(self, reason: str) -> None:
        if not self.is_demoted:
            self.is_demoted = True
            self._cache.demote(*self._engines)
            logger.error("%s: demoted engine '%s', because %s", self._subject, ", ".join(self._engines), reason)


class GuardedModel:
    """An engine's model, with the reference model as its fallback."""

    def __init__(self, model: Model, reference: Model, guard: EngineGuard) -> None:
        """Serve with `model` until the guard demotes it."""
        self.model, self.reference, self._guard = model, reference, guard

    def add_engine(self, engine: str, model: Model) -> GuardedModel:
        """Return the model of an engine that builds on this one, under the same guard and with the same fallback."""
        self._guard.add_engine(engine)
        return GuardedModel(model, self.reference, self._guard)

    def reserve_memory(self, inputs: Sequence[Array]) -> None:
        """While the model loads, let the reference allocate what it needs for a batch, so that profiles include it."""
        if not self._guard.is_serving:
            with suppress(Exception):  # the engine may serve all the same
                self.reference.predict(inputs)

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
        if guard.is_demoted:
            outputs = expected
        del expected  # its pages can only be returned once it is freed
        if sum(output.nbytes for output in outputs) >= _LARGE_SAMPLE_BYTES:
            return_free_pages()
        return outputs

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

    def __init__(self, model: Model, sticky_size: StickyBatchSize | None = None) -> None:
        """With `sticky_size`, a batch is padded further to spare the model new plans."""
        self.model = model
        self.sticky_size = sticky_size
        self._reserved_elements = 0
        self._last_shape: tuple[int, ...] | None = None
        self._largest: dict[tuple[int, ...], int] = {}
        """The largest batch so far for each row shape. Padding stays below it, and so within the profiled memory."""

    def predict(self, inputs: Sequence[Array]) -> list[Array]:
        count, shape = len(inputs[0]), inputs[0].shape[1:]
        largest = max(count, self._largest.get(shape, 0))
        # A sticky size should grow in few steps. The profile covers the largest batch with rows of any shape.
        limit = largest if self.sticky_size is None else max(count, *self._largest.values(), 0)
        size = self._select_size(min(1 << (count - 1).bit_length(), limit), shape)
        if size > count:
            inputs = [values.take(range(size), axis=0, mode="wrap") for values in inputs]
        self._reserve_for_fallback(inputs)
        outputs = self.model.predict(inputs)
        if len(self._largest) >= _MAX_SHAPES and shape not in self._largest:
            self._largest.clear()
        self._largest[shape] = largest
        return [output[:count] for output in outputs] if size > count else outputs

    def forget_sizes(self) -> None:
        """Pad the next batches as a newly loaded model does."""
        self._largest.clear()

    def _reserve_for_fallback(self, inputs: Sequence[Array]) -> None:
        """A reference model has an arena of its own, which would otherwise grow with the first large sample."""
        if isinstance(self.model, GuardedModel) and inputs[0].size > self._reserved_elements:
            self._reserved_elements = inputs[0].size
            self.model.reserve_memory(inputs)

    def _select_size(self, size: int, shape: tuple[int, ...]) -> int:
        if self.sticky_size is None:
            return size
        is_new_shape = shape != self._last_shape
        self._last_shape = shape
        return self.sticky_size.restart(size) if is_new_shape else self.sticky_size.select(size)


def pad_batches(model: Model, cache: TuningCache | None, members: Sequence[Model] = ()) -> PaddedModel:
    """Wrap a model on a GPU. `cache` is its cell's, and `members` are the models that it fuses."""
    cache = cache or TuningCache()
    plans_one_shape = any(read_attributes(unwrap_engine(each)).plans_one_shape for each in (model, *members))
    return PaddedModel(model, StickyBatchSize(lambda: cache.is_serving) if plans_one_shape else None)


def list_padded_models(model: object) -> list[PaddedModel]:
    """Return the padded models within a member's wrappers: that of its preprocessing step, and its own."""
    if isinstance(model, PaddedModel):
        return [model]
    parts = [getattr(model, name) for name in ("step", "model") if hasattr(model, name)]
    return [padded for part in parts for padded in list_padded_models(part)]


def list_sticky_sizes(model: Model) -> list[StickyBatchSize]:
    """Return the sticky sizes within a member's wrappers."""
    return [padded.sticky_size for padded in list_padded_models(model) if padded.sticky_size is not None]


def set_standby(model: Model, *, is_standby: bool) -> None:
    """Record whether a model computes only samples and retries. It then keeps the plans that it has."""
    for sticky_size in list_sticky_sizes(model):
        sticky_size.may_decrease = not is_standby


def unwrap_engine(model: Model) -> Model:
    """Return the model that an engine or a backend built, without guard and padding."""
    return unwrap_engine(model.model) if isinstance(model, GuardedModel | PaddedModel) else model


def unwrap_reference(model: Model) -> Model:
    """Return the reference model behind a guard, or the model itself."""
    if isinstance(model, PaddedModel):
        return PaddedModel(unwrap_reference(model.model), model.sticky_size)
    return unwrap_reference(model.reference) if isinstance(model, GuardedModel) else model
