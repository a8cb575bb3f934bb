"""The situations of a mixed, full and partly broken fleet, with the real reconciler, scheduler and autoscaler."""

from collections.abc import Iterator

import pytest

from support.fleet.cluster import Fleet, simulate_fleet


@pytest.fixture
def fleet() -> Iterator[Fleet]:
    with simulate_fleet() as simulated:
        yield simulated
