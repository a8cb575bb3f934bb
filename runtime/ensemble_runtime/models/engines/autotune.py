"""Autotuning: verify candidate engines against the reference model, time them, and cache the decision."""

from __future__ import annotations

import logging
import math
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from functools import partial
from typing import Generic

import numpy as np

from ensemble_runtime.checks import tolerances
from ensemble_runtime.checks.comparators import Scale, max_magnitude, subsample_rows
from ensemble_runtime.checks.outputs import are_outputs_close, measure_scales, relative_difference
from ensemble_runtime.config import TensorSpec
from ensemble_runtime.models.backends.base import Array, Model
from ensemble_runtime.models.backends.checks import (
    find_non_finite_rows,
    is_out_of_memory,
    random_rows,
    summarize_error,
    synthetic_inputs,
)
from ensemble_runtime.models.backends.real_rows import REAL_ROWS
from ensemble_runtime.models.devices.cuda import CudaError, find_cuda_error
from ensemble_runtime.models.engines.base import Candidate, ResultT
from ensemble_runtime.models.engines.guard import EngineGuard, GuardedModel
from ensemble_runtime.models.engines.tuning_cache import REFERENCE, TuningCache

logger = logging.getLogger(__name__)

_MIN_SAMPLES, _MAX_SAMPLES = 2, 15
_SAMPLE_SECONDS = 0.002
_TIME_BUDGET_SECONDS = 1.0
"""Timing stops after this long, once every call has the minimum number of samples."""
_MIN_CLEAR_SAMPLES = 3
"""TorchScript compiles during the first two calls with a new shape."""
_STEADY_RATIO = 1.1
_CLEAR_RATIO = 1.5
_LONG_CALL_SECONDS = 5.0
"""If all calls take this long, one sample suffices: a warm-up or a disturbance changes it little."""


class Policy(Enum):
    """The rule by which `autotune` selects among the candidates that pass verification."""

    BEST = auto()
    """Try all candidates. One replaces the best so far if it wins at every batch size."""
    FIRST = auto()
    """Stop at the first candidate that beats the reference at every batch size."""
    PER_SIZE = auto()
    """Try all candidates, and select one for each batch size."""


class Benchmark(ABC, Generic[ResultT]):
    """The inputs, the output comparison and the timer for one kind of candidate."""

    sizes: Sequence[int]
    """The batch sizes to time, in ascending order."""
    max_seconds: float = math.inf
    """Once a batch takes longer than this, its result also stands for the larger sizes."""
    is_slow: bool = False
    """Whether runs delay the start noticeably. A candidate is then timed first, and verified only if it wins."""

    @abstractmethod
    def verify(self, result: ResultT, tolerance: float | None) -> str | None:
        """Return how the outputs differ from the reference's, or None if they match. `tolerance` is the engine's."""

    @abstractmethod
    def time(self, best: ResultT, challenger: ResultT, size: int) -> Sequence[float]:
        """Return the seconds per batch of the best result so far and of the challenger."""

    def warm_up(self, result: ResultT) -> None:  # an optional hook
        """Prepare a result that was rebuilt from the cache, and therefore has not run yet."""

    def reset(self) -> None:  # an optional hook
        """Clean up after a candidate has been tried, whatever the outcome."""


@dataclass(frozen=True, slots=True, eq=False)
class Choice(Generic[ResultT]):
    """A selected engine and the result that it built."""

    engine: str
    result: ResultT
    close: Callable[[ResultT], None] | None = None
    tolerance: float | None = None


def autotune(
    subject: str,
    reference: ResultT,
    candidates: Iterable[Candidate[ResultT]],
    benchmark: Benchmark[ResultT],
    *,
    policy: Policy = Policy.BEST,
    reference_ratio: float = 1.0,
    cache: TuningCache | None = None,
    key: str = "engine",
    reuse: bool = True,
    known: str | None = None,
    on_reject: Callable[[str, str | Exception], None] | None = None,
) -> dict[int, Choice[ResultT]]:
    """Select the fastest candidate whose outputs match the reference's.

    Candidates are built one at a time, and losers are closed and released at once. Only the best so far and one
    challenger are alive together, apart from the reference, which the caller owns.

    Args:
        subject: What is tuned, for the log, such as ``member 'a'``.
        reference: The unoptimized model. It is selected if no candidate wins.
        candidates: The engines to try, in order. They may be generated lazily unless a cached decision exists.
        reference_ratio: Multiplies a candidate's `max_time_ratio` when it competes with the reference.
        cache: Records the decision, and the engine to blame for a crash. Its demoted engines are not tried.
        key: The name of the decision in the cache.
        reuse: Whether to rebuild a cached decision without verification or timing.
        known: The engine that an earlier process selected, or one for each batch size, separated by commas. It counts
            as a cached decision.
        on_reject: Called with the name of a candidate that fails, and the mismatch or the exception. It may raise.

    Returns:
        The choice for each of the benchmark's batch sizes. They are all the same unless the policy is `PER_SIZE`.

    Raises:
        Exception: A candidate with `propagates_out_of_memory` ran out of memory.
    """
    baseline = Choice(REFERENCE, reference)
    cache = cache or TuningCache()
    demoted = cache.list_demoted()
    candidates = (candidate for candidate in candidates if candidate.name not in demoted)
    choices = None
    cached = cache[key] or _expand_to_all_sizes(known, benchmark.sizes)
    if reuse and cached:
        candidates = list(candidates)
        try:
            choices = _rebuild(str(cached).split(","), baseline, candidates, benchmark, cache)
        except Exception as error:  # for example, less memory is free than when the decision was made
            logger.info("%s: ignoring the cached autotuning result: %s", subject, summarize_error(error))
        cache.set_on_trial()
    source = "autotuning" if choices is None else "the tuning cache"
    if choices is None:
        choices = _Tournament(subject, baseline, benchmark, policy, reference_ratio, on_reject, cache).run(candidates)
    cache[key] = ",".join(choice.engine for choice in choices.values())
    names = [choice.engine for choice in choices.values()]
    by_size = ", ".join(f"'{choice.engine}' up to batch size {size}" for size, choice in choices.items())
    logger.info("%s: %s selected %s", subject, source, by_size if len(set(names)) > 1 else f"'{names[0]}'")
    return choices


def sole_result(choices: dict[int, Choice[ResultT]]) -> ResultT:
    """Return the result of an `autotune` call whose policy selects one candidate for all batch sizes."""
    return next(iter(choices.values())).result


def _rebuild(
    names: Sequence[str],
    baseline: Choice[ResultT],
    candidates: Sequence[Candidate[ResultT]],
    benchmark: Benchmark[ResultT],
    cache: TuningCache,
) -> dict[int, Choice[ResultT]]:
    """Build the engines that a cached decision names, one name for each batch size."""
    built = {REFERENCE: baseline}
    for candidate in (candidate for candidate in candidates if candidate.name in names):
        cache.set_on_trial(candidate.name)
        if (result := candidate.build()) is not None:
            benchmark.warm_up(result)
            built[candidate.name] = Choice(candidate.name, result, candidate.close, candidate.tolerance)
    return {size: built[name] for size, name in zip(benchmark.sizes, names, strict=True)}


@dataclass
class _Tournament(Generic[ResultT]):
    """Compares each candidate in turn with the best so far."""

    _subject: str
    _baseline: Choice[ResultT]
    _benchmark: Benchmark[ResultT]
    _policy: Policy
    _reference_ratio: float
    _on_reject: Callable[[str, str | Exception], None] | None
    _cache: TuningCache
    _may_have_lost_gpu: bool = False

    def __post_init__(self) -> None:
        self._best = dict.fromkeys(self._benchmark.sizes, self._baseline)

    def run(self, candidates: Iterable[Candidate[ResultT]]) -> dict[int, Choice[ResultT]]:
        try:
            for candidate in candidates:
                try:
                    self._try(candidate)
                finally:
                    self._benchmark.reset()
                if self._policy is Policy.FIRST and self._baseline not in self._best.values():
                    break
        except BaseException:
            _close(self._best.values())
            raise
        return self._best

    def _try(self, candidate: Candidate[ResultT]) -> None:
        """Try one candidate. After a CUDA error it stays on trial, because all later work on the GPU may fail."""
        if not self._may_have_lost_gpu:
            self._cache.set_on_trial(candidate.name)
        try:
            mismatch = self._challenge(candidate)
        except Exception as error:  # libraries raise many classes without a common base
            is_cuda_error = isinstance(error, CudaError) or find_cuda_error(error) is not None
            self._may_have_lost_gpu |= is_cuda_error and not is_out_of_memory(error)
            if candidate.propagates_out_of_memory and is_out_of_memory(error):
                raise
            self._reject(candidate.name, error)
        else:
            if mismatch is not None:
                self._reject(candidate.name, mismatch)
        finally:
            if not self._may_have_lost_gpu:
                self._cache.set_on_trial()

    def _challenge(self, candidate: Candidate[ResultT]) -> str | None:
        """Build, verify and time a candidate. Return the mismatch if verification fails."""
        result = candidate.build()
        if result is None:
            logger.info("%s: engine '%s' does not support the model", self._subject, candidate.name)
            return None
        challenger = Choice(candidate.name, result, candidate.close, candidate.tolerance)
        alive = {challenger, *self._best.values()}
        try:
            won = self._winning_sizes(challenger, candidate.max_time_ratio) if self._benchmark.is_slow else None
            mismatch = None if won == [] else self._benchmark.verify(result, candidate.tolerance)
            if mismatch is None:
                won = self._winning_sizes(challenger, candidate.max_time_ratio) if won is None else won
                self._best |= dict.fromkeys(won, challenger)
            return mismatch
        finally:
            _close(alive.difference(self._best.values()))

    def _winning_sizes(self, challenger: Choice[ResultT], max_ratio: float | None) -> list[int]:
        if max_ratio is None:
            return list(self._best)
        won = []
        for size, best in self._best.items():
            best_seconds, seconds = self._benchmark.time(best.result, challenger.result, size)
            logger.info(
                "%s: batch size %d takes %.3g ms with '%s' and %.3g ms with '%s'",
                *(self._subject, size, 1e3 * seconds, challenger.engine, 1e3 * best_seconds, best.engine),
            )
            if seconds <= max_ratio * (self._reference_ratio if best is self._baseline else 1) * best_seconds:
                won.append(size)
                if best_seconds > self._benchmark.max_seconds:
                    return won + [larger for larger in self._best if larger > size]
            elif self._policy is not Policy.PER_SIZE:
                return []
        return won

    def _reject(self, name: str, reason: str | Exception) -> None:
        text = reason if isinstance(reason, str) else summarize_error(reason)
        level = logging.WARNING if isinstance(reason, str) and self._on_reject is None else logging.INFO
        logger.log(level, "%s: skipping engine '%s': %s", self._subject, name, text)
        if self._on_reject is not None:
            self._on_reject(name, reason)


def _close(choices: Iterable[Choice[ResultT]]) -> None:
    for choice in set(choices):
        if choice.close is not None:
            choice.close(choice.result)


def _expand_to_all_sizes(engines: str | None, sizes: Sequence[int]) -> str | None:
    """Return a decision with one engine for each batch size, if it names a single engine."""
    if not engines or "," in engines:
        return engines
    return ",".join(engines for _ in sizes)


def is_beside_serving() -> bool:
    """Return whether this thread loads a model while the main thread serves requests."""
    return threading.current_thread() is not threading.main_thread()


def read_cpu_time() -> float:
    """Return the CPU seconds of this process, including the threads of engines, but not those spent on requests."""
    if not is_beside_serving():
        return time.process_time()
    main_clock = time.pthread_getcpuclockid(threading.main_thread().ident or 0)
    serving_seconds = time.clock_gettime(main_clock)
    return time.process_time() - serving_seconds


def time_calls(calls: Sequence[Callable[[], object]], clock: Callable[[], float] = time.perf_counter) -> list[float]:
    """Return the seconds per call of each callable: the best of interleaved samples, since the machine may be busy."""
    samples: list[list[float]] = [[] for _ in calls]
    start = time.perf_counter()
    for turn in range(_MAX_SAMPLES):
        if turn >= _MIN_SAMPLES and time.perf_counter() - start > _TIME_BUDGET_SECONDS:
            break
        for call, seconds in zip(calls, samples, strict=True):
            begin, count = clock(), 0
            while (spent := clock() - begin) < _SAMPLE_SECONDS or not count:
                call()
                count += 1
            seconds.append(spent / count)
        if min(map(min, samples)) >= _LONG_CALL_SECONDS or _has_clear_winner(samples):
            break
    return [min(seconds) for seconds in samples]


def _has_clear_winner(samples: Sequence[Sequence[float]]) -> bool:
    """Return whether two calls are far apart, and a second sample has confirmed the best time of each."""
    if len(samples) != 2 or len(samples[0]) < _MIN_CLEAR_SAMPLES:
        return False
    faster, slower = sorted(sorted(seconds) for seconds in samples)
    is_steady = all(seconds[1] <= _STEADY_RATIO * seconds[0] for seconds in (faster, slower))
    return is_steady and slower[0] >= _CLEAR_RATIO * faster[0]


MakeRows = Callable[[int, int, np.random.Generator], list[Array]]
"""Returns a batch of varied rows for all inputs, given the number of rows and the length of variable dimensions."""


@dataclass
class ModelBenchmark(Benchmark[Model]):
    """Verifies and times `Model.predict` on synthetic inputs."""

    reference: Model
    inputs: Sequence[TensorSpec]
    shapes: Sequence[tuple[int, int]]
    """The batches to verify: the batch size, and the length of variable dimensions."""
    sizes: Sequence[int]
    tolerance: float
    """Applies to engines that declare no tolerance."""
    compares_labels: bool = True
    """Whether labels beside float outputs count, unless the tolerance is so wide that near ties flip."""
    max_seconds: float = math.inf
    is_slow: bool = False
    checks_indices: bool = False
    """See `find_distinct_rows`."""
    scales: Sequence[Scale] | None = None
    """The scale of each output. `guard` measures it unless it is known."""
    make_rows: MakeRows | None = None
    """Replaces the synthetic inputs, to which a model may hardly respond."""
    uses_cpu_time: bool = False
    """Whether to time by CPU time, which excludes requests, and other members that load on the same core."""
    _max_tolerance: float = field(default=math.inf, init=False)
    """`tolerances.SIMILAR_ROWS`, if the rows are distinct only at that tolerance."""
    _cases: list[tuple[list[Array], list[Array]]] = field(default_factory=list, init=False)
    """The inputs and the reference's outputs of each batch."""
    _typical_outputs: list[list[Array]] = field(default_factory=list, init=False)
    """The outputs that set the scales. The batches repeat distinct rows, which tend to be the extreme ones."""

    def verify(self, result: Model, tolerance: float | None) -> str | None:
        tolerance = self.tolerance if tolerance is None else tolerance
        self.record_cases(tolerance)
        compares_labels = self.compares_labels and tolerance <= tolerances.HALF.relative
        tolerance = min(tolerance, self._max_tolerance)
        scales = measure_scales(self._typical_outputs, tolerance)
        for batch, expected in self._cases:
            actual = result.predict(batch)
            if compares_labels:
                matches = are_outputs_close(expected, actual, tolerance, scales)
            else:
                matches = relative_difference(expected, actual, tolerance, scales) <= tolerance
            if not matches:
                return f"outputs differ from the reference by more than {tolerance:g} at batch size {len(batch[0])}"
        return None if self._cases else UNVERIFIED

    def time(self, best: Model, challenger: Model, size: int) -> Sequence[float]:
        batch = synthetic_inputs(best, self.inputs, size)
        calls = [partial(model.predict, batch) for model in (best, challenger)]
        return time_calls(calls, read_cpu_time) if self.uses_cpu_time else time_calls(calls)

    def record_cases(self, tolerance: float | None = None) -> None:
        """Record the reference's outputs, unless that is done. Verification does so when it first needs them."""
        if self._cases:
            return
        tolerance = tolerance or self.tolerance
        self._cases = self._run_distinct_batches(tolerance)
        if not self._cases and tolerance > tolerances.SIMILAR_ROWS.relative:
            self._cases = self._run_distinct_batches(tolerances.SIMILAR_ROWS.relative)
            self._max_tolerance = tolerances.SIMILAR_ROWS.relative if self._cases else math.inf

    def run_reference(self) -> None:
        """Run the reference on the largest recorded batch, so that it allocates its peak memory."""
        if self._cases:
            self.reference.predict(max((batch for batch, _ in self._cases), key=lambda batch: batch[0].size))

    def guard(
        self, subject: str, choices: Iterable[Choice[Model]], model: Model, fallback: Model, cache: TuningCache | None
    ) -> Model:
        """Return the selected `model` with a fallback while it serves, unless it is the reference itself."""
        engines = {
            choice.engine: choice.tolerance or self.tolerance for choice in choices if choice.engine != REFERENCE
        }
        if not engines:
            return model
        tolerance = max(engines.values())
        if self._cases or self.scales is None:
            self.record_cases()  # a cached decision has not been verified
            self.scales = measure_scales(self._typical_outputs, tolerance)
        guard = EngineGuard(subject, list(engines), tolerance, cache or TuningCache(), self.scales)
        return GuardedModel(model, fallback, guard)

    def _run_distinct_batches(self, tolerance: float) -> list[tuple[list[Array], list[Array]]]:
        """Run the reference on batches that start with distinct rows. Return none if there are no such rows."""
        random, is_fixed = np.random.default_rng(0), all(spec.fixed for spec in self.inputs)
        distinct: dict[int, DistinctRows] = {}
        has_only_single_rows = all(size == 1 for size, _ in self.shapes)
        cases = []
        for turn, (size, length) in enumerate(self.shapes):
            length = 1 if is_fixed else length
            if length not in distinct:
                largest = max(rows for rows, other in self.shapes if is_fixed or other == length)
                probe = find_distinct_rows(
                    *(self.reference, self.inputs, length, tolerance, largest),
                    is_slow=self.is_slow,
                    checks_indices=self.checks_indices,
                    make_rows=self.make_rows,
                )
                if probe is None:
                    return []
                distinct[length] = probe
                self._typical_outputs.append(probe.tried_outputs)
            if has_only_single_rows:  # the reference has just computed this very batch
                cases.append(distinct[length].get_case(turn))
                continue
            known = distinct[length].inputs
            batch = self._make_batch(size, length, random)
            for values, rows in zip(batch, known, strict=True):
                values[: len(rows)] = np.roll(rows, -turn, axis=0)[:size]
            # Copied, because a model may reuse its output buffers.
            outputs = [output.copy() for output in self.reference.predict(batch)]
            cases.append((batch, outputs))
            self._typical_outputs.append([output[len(known[0]) :] for output in outputs])
        return cases

    def _make_batch(self, size: int, length: int, random: np.random.Generator) -> list[Array]:
        if self.make_rows is not None:
            return self.make_rows(size, length, random)
        return make_varied_batch(self.inputs, size, length, random)


UNVERIFIED = "nothing was verified, because the outputs are the same for all synthetic inputs"

_SCALES = (1, 10, 1000)
"""Ranges of synthetic floats. Larger ones round worse, so they are tried only if the smaller ones do not suffice."""
_ROWS, _ENOUGH_ROWS = 4, 3
_MAX_TRIED_BYTES = 2**26
"""Once the outputs of two or more rows have this size, no further rows are run."""
_TOKENS_PER_SCALE = 8
"""The lowest token IDs are often unused, and have nearly the same embedding."""
_MARGIN = 2
"""Rows count as distinct if their outputs differ by this multiple of the tolerance."""


@dataclass(frozen=True)
class DistinctRows:
    """Input rows whose outputs differ."""

    inputs: list[Array]
    outputs: list[Array]
    tried_outputs: list[Array]
    """A subsample of the outputs of all rows from which they were selected."""

    def get_case(self, turn: int) -> tuple[list[Array], list[Array]]:
        """Return the inputs and outputs of one row as a batch. Consecutive turns have different rows."""
        index = turn % len(self.inputs[0])
        row = slice(index, index + 1)
        return [values[row] for values in self.inputs], [values[row] for values in self.outputs]


def find_distinct_rows(
    model: Model,
    inputs: Sequence[TensorSpec],
    length: int,
    tolerance: float,
    max_batch_size: int,
    *,
    is_slow: bool = False,
    checks_indices: bool = False,
    make_rows: MakeRows | None = None,
) -> DistinctRows | None:
    """Return two or more rows whose outputs all differ by more than the tolerance, or None if none are found.

    With such rows, a verification notices swapped or stale outputs.

    Args:
        length: The length of variable dimensions.
        tolerance: The allowed error, relative to the largest output value.
        max_batch_size: The largest batch that the model may be given.
        is_slow: Run fewer rows, and settle for two distinct ones.
        checks_indices: Whether the process survives an index out of range, as it does on a CPU but not on a GPU. Only
            then are many token IDs tried, and large values in flat rows, whose columns may be category numbers.
        make_rows: Replaces the synthetic rows.

    Raises:
        Exception: The model fails on ordinary synthetic rows.
    """
    random = np.random.default_rng(0)
    best: DistinctRows | None = None
    for attempt, make in enumerate(_list_row_sources(inputs, make_rows, checks_indices=checks_indices)):
        count = 2 + attempt if is_slow else _ROWS << attempt
        rows = make(count, length, random)
        try:
            tried = _run_first_rows(model, rows, max_batch_size)
        except Exception as error:  # the model may reject large values
            if not attempt or is_out_of_memory(error):
                raise
            break
        kept = _select_distinct(tried, tolerance)
        if len(kept) > (1 if best is None else len(best.inputs[0])):
            best = DistinctRows([x[kept] for x in rows], [y[kept] for y in tried], list(map(subsample_rows, tried)))
        is_cut_short = len(tried[0]) < count
        if len(kept) >= (2 if is_slow or is_cut_short else _ENOUGH_ROWS):
            break
    return best


def _list_row_sources(
    inputs: Sequence[TensorSpec], make_rows: MakeRows | None, *, checks_indices: bool
) -> list[MakeRows]:
    """Return the rows of each attempt. Synthetic ones follow the stored ones, of which there may be only one."""
    if make_rows is not None:
        return [make_rows] * len(_SCALES)
    sources: list[MakeRows] = [partial(REAL_ROWS.draw, inputs)] if REAL_ROWS.has_inputs(inputs) else []
    for scale in _SCALES:
        sources.append(partial(_make_scaled_rows, inputs, scale=scale, checks_indices=checks_indices))
    return sources


def _run_first_rows(model: Model, rows: Sequence[Array], max_batch_size: int) -> list[Array]:
    """Return the outputs of the rows, or of the first ones if they are large."""
    parts = []
    size = 0
    for start in range(0, len(rows[0]), max_batch_size):
        if start >= 2 and size >= _MAX_TRIED_BYTES:
            break
        outputs = model.predict([values[start : start + max_batch_size] for values in rows])
        parts.append([output.copy() for output in outputs])
        size += sum(output.nbytes for output in outputs)
    return [np.concatenate(outputs) for outputs in zip(*parts, strict=True)]


def _make_scaled_rows(
    inputs: Sequence[TensorSpec],
    count: int,
    length: int,
    random: np.random.Generator,
    scale: int,
    *,
    checks_indices: bool,
) -> list[Array]:
    """Return synthetic rows whose values are as large as is safe; see `find_distinct_rows`."""
    scales = [scale if checks_indices or len(spec.shape) > 1 else 1 for spec in inputs]
    rows = [varied_rows(spec, count, length, random, each) for spec, each in zip(inputs, scales, strict=True)]
    for spec, values in zip(inputs, rows, strict=True):
        if scale > 1 and checks_indices and spec.name == "input_ids" and values.dtype in (np.int32, np.int64):
            values[..., :-1] += random.integers(0, _TOKENS_PER_SCALE * scale, values[..., :-1].shape, values.dtype)
    return rows


def make_varied_batch(
    inputs: Sequence[TensorSpec], count: int, length: int, random: np.random.Generator
) -> list[Array]:
    """Return rows of the samples file if there are any, or else `varied_rows`."""
    if REAL_ROWS.has_inputs(inputs):
        return REAL_ROWS.draw(inputs, count, length, random)
    return [varied_rows(spec, count, length, random) for spec in inputs]


def varied_rows(spec: TensorSpec, count: int, length: int, random: np.random.Generator, scale: float = 1) -> Array:
    """Return synthetic rows that differ as a whole, since pooling layers average the noise within a row away."""
    rows = random_rows(spec, count, length, random)
    levels = random.uniform(-1, 1, (count, *(1,) * (rows.ndim - 1)))
    if rows.dtype.kind == "f":
        is_flat = rows.ndim <= 2
        return (scale * (rows if is_flat else (rows + levels) / 2)).astype(rows.dtype)
    if spec.name.endswith("attention_mask") and rows.ndim == 2 and not spec.text:
        # In turn: with a gap and padding, not padded, and random. The output of a row without tokens is undefined.
        rows[::3] = rows[1::3] = 1
        rows[::3, 1:2] = rows[::3, -1] = 0
        rows[:, 0] = 1
    if rows.dtype == np.uint8 and rows.ndim > 2:  # an image; other integers may be indices
        noise = random.integers(0, 128, rows.shape, np.uint8)
        pixels: Array = noise + (64 * (levels + 1)).astype(np.uint8)
        return pixels
    return rows


def _select_distinct(outputs: Sequence[Array], tolerance: float) -> list[int]:
    """Return rows of which every pair differs in some output."""
    invalid = find_non_finite_rows(outputs)
    margins = [_MARGIN * tolerance * max_magnitude(output) for output in outputs]

    def differ(a: int, b: int) -> bool:
        return any(
            bool((np.abs(x[a] - x[b]) > margin).any()) if x.dtype.kind == "f" else np.mean(x[a] != x[b]) > tolerance
            for x, margin in zip(outputs, margins, strict=True)
        )

    kept: list[int] = []
    for row in range(len(outputs[0])):
        if (invalid is None or not invalid[row]) and all(differ(row, other) for other in kept):
            kept.append(row)
    return kept
