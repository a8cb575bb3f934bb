"""Autotuning: verify candidate engines against the reference model, time them, and cache the decision."""

from __future__ import annotations

import json
import logging
import math
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from functools import cached_property, partial
from typing import Generic, Protocol

import numpy as np

from ensemble_runtime.backends.base import Array, Model
from ensemble_runtime.backends.checks import is_out_of_memory, random_rows, summarize_error, synthetic_inputs
from ensemble_runtime.config import TensorSpec
from ensemble_runtime.engines.base import Candidate, ResultT

logger = logging.getLogger(__name__)

REFERENCE = "reference"
"""The engine name of the unoptimized model."""

_MIN_SAMPLES, _MAX_SAMPLES = 2, 15
_SAMPLE_SECONDS = 0.002
_TIME_BUDGET_SECONDS = 1.0
"""Timing stops after this long, once every call has the minimum number of samples."""


class TextStore(Protocol):
    """A string that outlives the process, such as a field in shared memory."""

    def get(self) -> str:
        """Return the stored string."""

    def set(self, message: str) -> None:
        """Replace the stored string."""


class TuningCache:
    """Decisions made while loading a model, kept so that a restarted worker need not repeat the measurements."""

    def __init__(self, store: TextStore | None = None) -> None:
        """Read from and write to `store`. Without a store, nothing is cached."""
        self._store = store

    def __getitem__(self, key: str) -> str | int | None:
        """Return the cached value, or None."""
        return self._read().get(key)

    def __setitem__(self, key: str, value: str | int) -> None:
        if self._store is not None:
            self._store.set(json.dumps({**self._read(), key: value}))

    def _read(self) -> dict[str, str | int]:
        try:
            values: dict[str, str | int] = json.loads((self._store and self._store.get()) or "{}")
        except ValueError:  # the writer died in the middle of a write
            return {}
        return values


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
    on_reject: Callable[[str, str | Exception], None] | None = None,
) -> dict[int, Choice[ResultT]]:
    """Select the fastest candidate whose outputs match the reference's.

    Candidates are built one at a time, and losers are closed and released at once. Only the best so far and one
    challenger are alive together, apart from the reference, which the caller owns.

    Args:
        subject: What is tuned, for the log, such as ``member 'a'``.
        reference: The unoptimized model. It is selected if no candidate wins.
        candidates: The engines to try, in order. They may be generated lazily if there is no cache.
        benchmark: Verifies and times the results.
        policy: How to select.
        reference_ratio: Multiplies a candidate's `max_time_ratio` when it competes with the reference.
        cache: A cached decision is rebuilt without verification or timing.
        key: The name of the decision in the cache.
        on_reject: Called with the name of a candidate that fails, and the mismatch or the exception. It may raise.

    Returns:
        The choice for each of the benchmark's batch sizes. They are all the same unless the policy is `PER_SIZE`.

    Raises:
        Exception: A candidate with `propagates_out_of_memory` ran out of memory.
    """
    baseline = Choice(REFERENCE, reference)
    choices = None
    if cache is not None and (cached := cache[key]) is not None:
        candidates = list(candidates)
        try:
            choices = _rebuild(str(cached).split(","), baseline, candidates, benchmark)
        except Exception as error:  # for example, less memory is free than when the decision was made
            logger.info("%s: ignoring the cached autotuning result: %s", subject, summarize_error(error))
    source = "autotuning" if choices is None else "the tuning cache"
    if choices is None:
        tournament = _Tournament(subject, baseline, benchmark, policy, reference_ratio, on_reject)
        choices = tournament.run(candidates)
        if cache is not None:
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
) -> dict[int, Choice[ResultT]]:
    """Build the engines that a cached decision names, one name for each batch size."""
    built = {REFERENCE: baseline}
    for candidate in candidates:
        if candidate.name in names and (result := candidate.build()) is not None:
            benchmark.warm_up(result)
            built[candidate.name] = Choice(candidate.name, result, candidate.close)
    return {size: built[name] for size, name in zip(benchmark.sizes, names, strict=True)}


class _Tournament(Generic[ResultT]):
    """Compares each candidate in turn with the best so far."""

    def __init__(
        self,
        subject: str,
        baseline: Choice[ResultT],
        benchmark: Benchmark[ResultT],
        policy: Policy,
        reference_ratio: float,
        on_reject: Callable[[str, str | Exception], None] | None,
    ) -> None:
        self._subject, self._baseline, self._benchmark, self._policy = subject, baseline, benchmark, policy
        self._reference_ratio, self._on_reject = reference_ratio, on_reject
        self._best = dict.fromkeys(benchmark.sizes, baseline)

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
        try:
            mismatch = self._challenge(candidate)
        except Exception as error:  # libraries raise many classes without a common base
            if candidate.propagates_out_of_memory and is_out_of_memory(error):
                raise
            self._reject(candidate.name, error)
        else:
            if mismatch is not None:
                self._reject(candidate.name, mismatch)

    def _challenge(self, candidate: Candidate[ResultT]) -> str | None:
        """Build, verify and time a candidate. Return the mismatch if verification fails."""
        result = candidate.build()
        if result is None:
            logger.info("%s: engine '%s' does not support the model", self._subject, candidate.name)
            return None
        challenger = Choice(candidate.name, result, candidate.close)
        alive = {challenger, *self._best.values()}
        try:
            mismatch = self._benchmark.verify(result, candidate.tolerance)
            if mismatch is None:
                self._best |= dict.fromkeys(self._winning_sizes(challenger, candidate.max_time_ratio), challenger)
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
        logger.info("%s: skipping engine '%s': %s", self._subject, name, text)
        if self._on_reject is not None:
            self._on_reject(name, reason)


def _close(choices: Iterable[Choice[ResultT]]) -> None:
    for choice in set(choices):
        if choice.close is not None:
            choice.close(choice.result)


def time_calls(calls: Sequence[Callable[[], object]]) -> list[float]:
    """Return the seconds per call of each callable: the best of interleaved samples, since the machine may be busy."""
    best = [math.inf for _ in calls]
    start = time.perf_counter()
    for sample in range(_MAX_SAMPLES):
        if sample >= _MIN_SAMPLES and time.perf_counter() - start > _TIME_BUDGET_SECONDS:
            break
        for i, call in enumerate(calls):
            begin, count = time.perf_counter(), 0
            while (spent := time.perf_counter() - begin) < _SAMPLE_SECONDS or not count:
                call()
                count += 1
            best[i] = min(best[i], spent / count)
    return best


Matches = Callable[[Sequence[Array], Sequence[Array], float], bool]
"""Returns whether the expected and the actual outputs are equal within a tolerance."""


def are_outputs_close(expected: Sequence[Array], actual: Sequence[Array], tolerance: float) -> bool:
    """Return whether all values match, within a tolerance relative to each value and to its output's largest."""
    for reference, output in zip(expected, actual, strict=True):
        if reference.dtype.kind == "S":
            is_close = np.array_equal(output, reference)
        else:
            scale = float(np.abs(reference).max(initial=0)) if reference.dtype.kind == "f" else 0.0
            is_close = np.allclose(output, reference, rtol=tolerance, atol=tolerance * scale, equal_nan=True)
        if not is_close:
            return False
    return True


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
    matches: Matches = are_outputs_close
    max_seconds: float = math.inf

    def verify(self, result: Model, tolerance: float | None) -> str | None:
        """See `Benchmark.verify`."""
        tolerance = self.tolerance if tolerance is None else tolerance
        for batch, expected in zip(self._batches(), self._expected, strict=True):
            if not self.matches(expected, result.predict(batch), tolerance):
                return f"outputs differ from the reference by more than {tolerance:g} at batch size {len(batch[0])}"
        return None

    def time(self, best: Model, challenger: Model, size: int) -> Sequence[float]:
        """See `Benchmark.time`."""
        batch = synthetic_inputs(best, self.inputs, size)
        return time_calls([partial(model.predict, batch) for model in (best, challenger)])

    def _batches(self) -> Iterable[list[Array]]:
        random = np.random.default_rng(0)
        for size, length in self.shapes:
            yield [random_rows(spec, size, length, random) for spec in self.inputs]

    @cached_property
    def _expected(self) -> list[list[Array]]:
        # Copied, because a model may reuse its output buffers.
        return [[output.copy() for output in self.reference.predict(batch)] for batch in self._batches()]
