"""In-place updates under load, on an ensemble that holds the only device it may use."""

from __future__ import annotations

import json
import os
import re
import signal
import time
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest

from support.testbed.load import Load, Rows
from support.testbed.machines import Machines
from support.testbed.models import CLASSIFIERS, Classifier, member
from support.testbed.processes import wait_for
from support.testbed.scraping import samples
from support.testbed.served import Served

pytestmark = pytest.mark.timeout(600)  # the first test brings the cluster up

FIRST, SECOND = CLASSIFIERS[:2]
RETRAINED = Classifier("retrained", SECOND.weights * 1.02)
PERMUTED = Classifier("permuted", np.roll(SECOND.weights, 1, axis=1))


def kill_worker(machines: Machines, pod: dict[str, Any]) -> None:
    processes = (labels for labels, _ in samples(pod, "ensemble_process_resident_bytes") if f"{SECOND.name}@" in labels)
    (pid,) = {int(found[1]) for labels in processes if (found := re.search(r'pid="(\d+)"', labels))}
    os.kill(machines.nodes["node-2"].processes(pod)[pid], signal.SIGKILL)


def kill_operator(machines: Machines) -> None:
    listed = machines.plane.kubectl("get", "pods", "-A", "-l", "app.kubernetes.io/name=ensemble-operator", "-o", "json")
    (pod,) = json.loads(listed)["items"]
    os.kill(machines.nodes["node-1"].processes(pod, pod["spec"]["containers"][0]["name"])[1], signal.SIGKILL)


def test_weights_and_members_change_without_a_failed_request_or_a_restart(
    machines: Machines, served: Callable[..., Served]
) -> None:
    for one in (RETRAINED, PERMUTED):
        (machines.models.folder / f"{one.name}.onnx").write_bytes(one.content)
    devices, place = machines.whole_nodes(), {"nodeSelector": {"kubernetes.io/hostname": "node-2"}}
    rule = {"rule": "WeightedMean", "predictions": "Probabilities"}
    ensemble = served("live", devices=devices, placement=place, combination=rule)
    ensemble.profiles(f"cpu-{devices['cpuCoresPerDevice']}")
    ensemble.apply()
    ensemble.wait("UpToDate")
    before, allowed = ensemble.containers(), [(SECOND, 1.0)]

    def is_allowed(rows: Rows, output: Rows) -> bool:
        means = ((FIRST.predict(rows) + weight * one.predict(rows)) / (1 + weight) for one, weight in tuple(allowed))
        return any(np.allclose(output, mean, atol=1e-5) for mean in means)

    def apply(second: Classifier, **analysis: float) -> None:
        url = machines.models.url
        members = [member(url, FIRST), member(url, second, name=SECOND.name, weight=3.0)]
        ensemble.apply(members=members, rollout={"analysis": {"minAgreement": 0.8, **analysis}})

    def rollout() -> dict[str, Any]:
        now = ensemble.space.ensemble("live")
        return now["status"]["rollout"] if now["status"]["observedGeneration"] == now["metadata"]["generation"] else {}

    def reach(phase: str) -> dict[str, Any]:
        wait_for(lambda: rollout().get("phase") == phase, f"phase {phase}", 90)
        return rollout()

    with Load(f"{ensemble.cluster.url(ensemble.space.namespace, 'live')}/v2/models/live/infer", is_allowed) as load:
        allowed.append((SECOND, 3.0))
        apply(SECOND)
        started = time.monotonic()
        assert reach("Complete")["method"] == "InPlace"
        print(f"a new weight served after {time.monotonic() - started:.1f} s")
        load.more(8)
        del allowed[0]

        apply(PERMUTED)
        assert reach("RolledBack")["analysis"]["reason"] in ("LowAgreement", "LowMemberAgreement")
        ensemble.wait("Stalled")

        apply(RETRAINED, minRows=10**6)
        assert "guess" in reach("Analyzing")["message"]
        kill_worker(machines, ensemble.on("node-2"))
        kill_operator(machines)
        load.more(80)

        allowed.append((RETRAINED, 3.0))
        apply(RETRAINED, minRows=100)
        assert reach("Complete")["analysis"]["outcome"] == "Passed"
        load.more(8)
        del allowed[0]
        load.more()
    assert not load.failures, load.summary()
    assert ensemble.containers() == before
    ensemble.wait("UpToDate")
    for reason in ("RolledBack", "Promoted"):
        ensemble.space.wait_for_events(reason)
