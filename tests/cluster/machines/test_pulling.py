"""Unavailable images and models are reported in a condition, and affect nothing else."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from support.testbed import enclosure
from support.testbed.images import RUNTIME
from support.testbed.machines import Machines
from support.testbed.processes import wait_for
from support.testbed.served import Served

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]  # the first test brings the cluster up
SECONDS = 30.0


def on_node(served: Callable[..., Served], node: str, name: str, **spec: Any) -> Served:
    """An ensemble of one member on a node."""
    placement = {"nodeSelector": {"kubernetes.io/hostname": node}}
    return served(name, 1, devices={"kinds": ["CPU"], "max": 1}, placement=placement, **spec)


def with_model(ensemble: Served, **changed: str) -> list[dict[str, Any]]:
    """Its members, with another model."""
    (member,) = ensemble.manifest["spec"]["members"]
    return [member | {"model": member["model"] | changed}]


def wait_for_message(ensemble: Served, condition: str, words: str) -> tuple[str, str]:
    """Wait until a condition's message contains the text, and return its reason and message."""

    def said() -> tuple[str, str, str]:
        return ensemble.space.condition(ensemble.name, condition)

    try:
        wait_for(lambda: words in said()[2], f"{condition}: {words}", SECONDS)
    except TimeoutError as error:
        raise TimeoutError(f"{error}; it says {said()}") from None
    return said()[1:]


def test_image_pull_failure_is_reported_promptly(
    machines: Machines, serving: Served, served: Callable[..., Served]
) -> None:
    node = machines.nodes["node-2"]
    node.forget(RUNTIME)
    with serving.load() as load:
        one = on_node(served, node.name, "one")
        one.apply()
        reason, message = wait_for_message(one, "Degraded", RUNTIME)
        (pod,) = one.pods()
        assert reason in ("ErrImagePull", "ImagePullBackOff") and message.startswith(f"pod {pod['metadata']['name']}: ")
        load.more()
        node.load(next(archive for archive in enclosure.archives() if "runtime" in archive.name))
        one.wait()
    assert not load.failures, load.summary()


def test_model_download_failure_is_reported_promptly(
    machines: Machines, serving: Served, served: Callable[..., Served]
) -> None:
    """One profiled model has disappeared, and an unprofiled one does not match its digest."""
    assert {"node-2", "node-3"} < machines.nodes.keys()
    with serving.load() as load:
        gone, other = on_node(served, "node-2", "gone"), on_node(served, "node-3", "other")
        right = {one.name: with_model(one) for one in (gone, other)}
        gone.apply(members=with_model(gone, uri=f"{gone.cluster.models}/absent.onnx"))
        other.apply(members=with_model(other, sha256="0" * 64))
        reason, message = wait_for_message(gone, "Degraded", "404")
        (pod,) = gone.pods()
        assert message.startswith(f"pod {pod['metadata']['name']}: {reason}: container fetch-0 ended with 66: ")
        assert "absent.onnx" in message
        reason, message = wait_for_message(other, "Profiled", "0" * 64)
        assert reason in ("Error", "ProfilingFailed") and message.startswith("pod profile-")
        load.more()
        for one in (gone, other):
            one.apply(members=right[one.name])
        for one in (gone, other):
            one.wait()
    assert not load.failures, load.summary()
