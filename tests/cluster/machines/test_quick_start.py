"""Follows the Kubernetes tutorial on real nodes, which stand in for kind."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from pathlib import Path

import numpy as np
import pytest
import yaml

from support.manual.pages import Page
from support.testbed import images
from support.testbed.cluster import Cluster
from support.testbed.machines import Machines
from support.testbed.operating import Space
from support.testbed.processes import wait_for
from support.testbed.quick_start import ENSEMBLE, KUBERNETES, MEMBERS, QuickStart, list_problems

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]  # the first test brings the cluster up


@pytest.fixture
def quick_start(machines: Machines, cluster: Cluster, room: str, tmp_path: Path) -> Iterator[QuickStart]:
    """Run in a copy of the repository's layout, because the real one may hold the user's trained models."""
    (tmp_path / "examples" / "digits").mkdir(parents=True)
    quick_start = QuickStart(machines, room, tmp_path)
    quick_start.train()
    with quick_start.provide_registry():
        yield quick_start
    quick_start.clear()


@pytest.fixture
def without_gpus(machines: Machines) -> Iterator[None]:
    """Withdraw the simulated GPUs. kind has none, and the page would show their failed profiling pods."""
    nodes = machines.nodes.values()

    def count_gpus() -> int:
        return sum(node.allocatable("nvidia.com/gpu") for node in nodes)

    usual_count = count_gpus()
    for node in nodes:
        node.break_gpus(*node.place.gpus)
    wait_for(lambda: count_gpus() == 0, "no GPUs")
    yield
    for node in nodes:
        node.break_gpus()
    wait_for(lambda: count_gpus() == usual_count, "all GPUs back")


@pytest.mark.usefixtures("without_gpus")
def test_tutorial_serves_digits_and_rolls_out_a_change(quick_start: QuickStart) -> None:
    printed = {}
    quick_start.follow(printed.__setitem__)
    for step in Page("docs/start/kubernetes.md").read_steps():
        if step.output is not None:
            step.show(printed[step.text], replace={quick_start.namespace: "default"})
    assert not list_problems(quick_start.read_status())
    assert "mlp" in printed["kubectl ensemble explain digits"]
    held_out = quick_start.held_out()
    answers = quick_start.ask(held_out)
    expected = quick_start.compute(held_out)
    assert answers.keys() == expected.keys() == {ENSEMBLE, "forest", "mlp", "qda"}
    for name, probabilities in expected.items():
        np.testing.assert_allclose(answers[name], probabilities, atol=1e-5)
    soft_vote = np.load(quick_start.folder / "examples/digits/build/predictions.npz")["probabilities"]
    members = [each for name, each in expected.items() if name != ENSEMBLE]
    np.testing.assert_allclose(soft_vote, np.mean(members, axis=0), atol=1e-5)
    assert held_out.accuracy(soft_vote) > max(map(held_out.accuracy, members))


def test_example_serves_digits_from_a_claim(quick_start: QuickStart, machines: Machines, room: str) -> None:
    kubectl = partial(machines.plane.kubectl, namespace=room)
    claim, filler = yaml.safe_load_all((KUBERNETES / "pvc.yaml").read_text())
    for node in machines.nodes.values():
        node.tag(images.RUNTIME, filler["spec"]["containers"][0]["image"])
    volume = machines.provision(claim, room)
    kubectl("apply", "-f", str(KUBERNETES / "pvc.yaml"))
    kubectl("wait", "pod/digits-filler", "--for=condition=Ready", "--timeout=55s")
    for member in MEMBERS:
        kubectl("cp", f"{quick_start.folder}/examples/digits/build/{member}.onnx", "digits-filler:/models/")
    kubectl("delete", "pod", "digits-filler")

    kubectl("apply", "-f", str(KUBERNETES / "digits-cpu.yaml"))
    Space(machines.plane, room).wait(ENSEMBLE, "Ready", "True", 300)

    held_out = quick_start.held_out()
    served, expected = quick_start.ask(held_out), quick_start.compute(held_out)
    np.testing.assert_allclose(served[ENSEMBLE], np.mean([expected[member] for member in MEMBERS], axis=0), atol=1e-5)
    machines.plane.admin.delete(f"/api/v1/persistentvolumes/{volume}")
