"""Runs the documented quick start on real nodes with kubectl."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest

from support.testbed.cluster import Cluster
from support.testbed.machines import Machines
from support.testbed.quick_start import ENSEMBLE, KUBERNETES, QuickStart

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]  # the first test brings the cluster up


@pytest.fixture
def quick_start(machines: Machines, cluster: Cluster, room: str, tmp_path: Path) -> Iterator[QuickStart]:
    """Run in a copy of the repository's layout, because the real one may hold the user's trained models."""
    (tmp_path / "examples" / "digits").mkdir(parents=True)
    (tmp_path / "examples" / "kubernetes").symlink_to(KUBERNETES)
    quick_start = QuickStart(machines, room, tmp_path)
    quick_start.train()
    quick_start.provide()
    yield quick_start
    quick_start.clear()


def test_the_quick_start_serves_the_digits_example(quick_start: QuickStart) -> None:
    said = {}
    quick_start.follow(said.__setitem__)
    assert "wide-mlp" in said["kubectl ensemble explain digits"]
    held_out = quick_start.held_out()
    answers = quick_start.ask(held_out)
    expected = quick_start.compute(held_out)
    assert answers.keys() == expected.keys() == {ENSEMBLE, "cnn", "wide-mlp", "gru"}
    for name, probabilities in expected.items():
        np.testing.assert_allclose(answers[name], probabilities, atol=1e-5)
    right = {name: held_out.accuracy(each) for name, each in answers.items()}
    assert right.pop(ENSEMBLE) > max(right.values())
