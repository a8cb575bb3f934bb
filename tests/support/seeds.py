"""Seeds the property tests and the fleet simulation, so that every run of a commit draws the same examples."""

from __future__ import annotations

import os
import random
from collections import defaultdict

import pytest
from hypothesis import HealthCheck, settings
from hypothesis.internal.conjecture import providers

from support.selection import ROOT, read_commit_date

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


def rotate_slow_cases(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Keep `count` slow cases of each test marked `rotate(count)`. The seed or else the commit's date selects them."""
    cases: dict[tuple[str, int], list[pytest.Item]] = defaultdict(list)
    for item in items:
        marker = item.get_closest_marker("rotate")
        if marker is not None and item.get_closest_marker("slow") is not None:
            function = item.nodeid.partition("[")[0]
            cases[function, marker.args[0]].append(item)

    turn = read_seed()
    if turn is None:
        turn = read_commit_date(ROOT).toordinal()

    resting: set[pytest.Item] = set()
    for (function, count), slow_cases in cases.items():
        # The order is the same in every run, so each date continues with the cases after those of the day before.
        random.Random(function).shuffle(slow_cases)
        start = turn * count % len(slow_cases)
        queue = slow_cases[start:] + slow_cases[:start]
        resting.update(queue[count:])
    config.hook.pytest_deselected(items=list(resting))
    items[:] = [item for item in items if item not in resting]
