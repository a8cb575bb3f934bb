"""The selection rules of `autotune`, with fake candidates and scripted timings."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import pytest

from ensemble_runtime.models.engines.autotune import Benchmark, Policy, autotune
from ensemble_runtime.models.engines.base import Candidate
from ensemble_runtime.models.engines.tuning_cache import REFERENCE, TuningCache


@dataclass
class Fake:
    """A result with a time for each batch size."""

    seconds: Sequence[float]
    error: float = 0.0
    is_closed: bool = False

    def close(self) -> None:
        self.is_closed = True


class FakeBenchmark(Benchmark[Fake]):
    sizes = (1, 8)

    def verify(self, result: Fake, tolerance: float | None) -> str | None:
        return "outputs differ" if result.error > (tolerance or 1e-3) else None

    def time(self, best: Fake, challenger: Fake, size: int) -> Sequence[float]:
        return [each.seconds[self.sizes.index(size)] for each in (best, challenger)]


class Store:
    text = ""

    def get(self) -> str:
        return self.text

    def set(self, message: str) -> None:
        self.text = message


def candidate(name: str, result: Fake | Exception | None, **options: Any) -> Candidate[Fake]:
    def build() -> Fake | None:
        if isinstance(result, Exception):
            raise result
        return result

    return Candidate(name, build, close=Fake.close, **options)


def select(*candidates: Candidate[Fake], **options: Any) -> list[str]:
    return [each.engine for each in autotune("m", Fake((1, 1)), candidates, FakeBenchmark(), **options).values()]


@pytest.mark.parametrize(
    ("policy", "expected"), [(Policy.BEST, ["c", "c"]), (Policy.FIRST, ["b", "b"]), (Policy.PER_SIZE, ["a", "c"])]
)
def test_policy_selects_and_losers_are_closed(policy: Policy, expected: list[str]) -> None:
    results = {"a": Fake((0.1, 2)), "b": Fake((0.8, 0.8)), "c": Fake((0.5, 0.5))}
    assert select(*map(candidate, results, results.values()), policy=policy) == expected
    never_built = {"c"} if policy is Policy.FIRST else set()
    assert {name for name, result in results.items() if not result.is_closed} == {*expected, *never_built}


@pytest.mark.parametrize(
    ("seconds", "max_time_ratio", "reference_ratio", "wins"),
    [(1.01, 1.0, 1.0, False), (1.01, 1.02, 1.0, True), (0.97, 1.0, 0.95, False), (9, None, 1.0, True)],
)
def test_time_ratios_decide_close_results(
    seconds: float, max_time_ratio: float | None, reference_ratio: float, wins: bool
) -> None:
    challenger = candidate("a", Fake((seconds, seconds)), max_time_ratio=max_time_ratio)
    assert select(challenger, reference_ratio=reference_ratio) == 2 * ["a" if wins else REFERENCE]


def test_failing_candidates_are_skipped_and_logged_by_name(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)
    wrong, rejected = Fake((0, 0), error=0.01), []
    failing = candidate("wrong", wrong), candidate("broken", MemoryError()), candidate("unsupported", None)
    assert select(*failing, on_reject=lambda name, _: rejected.append(name)) == [REFERENCE, REFERENCE]
    assert wrong.is_closed and rejected == ["wrong", "broken"]
    assert all(f"engine '{each.name}'" in caplog.text for each in failing)


def test_engine_tolerance_overrides_the_default() -> None:
    assert select(candidate("a", Fake((0, 0), error=0.01), tolerance=0.05)) == ["a", "a"]


def test_propagated_out_of_memory_closes_the_best_so_far() -> None:
    best = Fake((0.5, 0.5))
    with pytest.raises(MemoryError):
        select(candidate("a", best), candidate("b", MemoryError(), propagates_out_of_memory=True))
    assert best.is_closed


def test_cached_decision_is_reused_until_its_engine_fails() -> None:
    cache = TuningCache(Store())
    assert select(candidate("a", Fake((0.5, 2))), policy=Policy.PER_SIZE, cache=cache) == ["a", REFERENCE]
    assert select(candidate("a", Fake((9, 9))), candidate("b", Fake((0, 0))), cache=cache) == ["a", REFERENCE]
    assert select(candidate("a", MemoryError()), candidate("b", Fake((0, 0))), cache=cache) == ["b", "b"]
