"""Seeds the property tests and the fleet simulation, so that every run of a commit draws the same examples."""

from __future__ import annotations

import os
import random
from typing import Any

import pytest
from hypothesis import HealthCheck, settings
from hypothesis.internal.conjecture import providers

SEED_VARIABLE = "ENSEMBLES_SEED"


def read_seed() -> int | None:
    """Return the seed that the environment selects, or None for the default examples.

    Raises:
        pytest.UsageError: It is not an integer.
    """
    text = os.environ.get(SEED_VARIABLE)
    if not text:
        return None
    try:
        return int(text)
    except ValueError:
        raise pytest.UsageError(f"{SEED_VARIABLE}: got '{text}', expected an integer") from None


def seed_hypothesis(config: pytest.Config) -> None:
    """Make the examples depend only on the test and the seed. Call this before Hypothesis's plug-in is configured."""
    seed = read_seed()
    if seed is not None:
        config.option.hypothesis_seed = str(seed)

    settings.register_profile(
        "ensembles",
        parent=settings.get_profile("default"),  # otherwise it is another profile wherever `CI` is set
        max_examples=int(os.environ.get("ENSEMBLES_EXAMPLES", "100")),
        derandomize=seed is None,
        database=None,
        print_blob=True,
        # Timings belong in benchmarks.
        deadline=None,
        suppress_health_check=[HealthCheck.too_slow],
    )
    settings.load_profile("ensembles")

    # Hypothesis also draws the literals of each of our modules that is imported, and has no setting for that. The
    # examples would then depend on the tests that the same worker ran before, and no seed could replay a failure.
    providers.is_local_module_file = lambda path: False


def rotate_seeds(seeds: range, *, fixed: int, drawn: int) -> list[Any]:
    """Return the parameters of a test that has too many seeds to run them all at once.

    Args:
        seeds: All of the test's seeds.
        fixed: How many of the first seeds run in CI.
        drawn: How many of the others run in the slow tier. The run's seed selects them, so each night runs other ones.
    """
    others = random.Random(read_seed() or 0).sample(seeds[fixed:], drawn)
    return [*seeds[:fixed], *(pytest.param(seed, marks=pytest.mark.slow) for seed in sorted(others))]
