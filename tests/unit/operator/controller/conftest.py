"""Settings for all tests of the controller."""

import math

import pytest

from ensemble_operator.controller.scheduler import scaling


@pytest.fixture(autouse=True)
def _size_replicas_in_one_cycle(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise the speed of the machine would decide how many cycles the autoscaler's plans take."""
    monkeypatch.setattr(scaling, "_SIZING_SECONDS", math.inf)
