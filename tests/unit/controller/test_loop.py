"""The loop where the API server refuses: a cluster that is a dictionary, and the real decisions."""

import asyncio
import time
from collections import Counter

import pytest

from ensemble_operator.controller.kube.cache import ObjectCache
from ensemble_operator.controller.kube.client import KubeError, Listing
from ensemble_operator.controller.kube.resources import ENSEMBLES, NODES, PODS, PROFILES
from ensemble_operator.controller.metrics import Metrics
from ensemble_operator.controller.reconciler import Reconciler
from ensemble_operator.controller.scheduler.cycle import Scheduler
from ensemble_operator.controller.settings import Settings
from ensemble_operator.controller.status.conditions import RuntimeStats
from ensemble_runtime.util.termination_message import pack

A100 = "NVIDIA-A100-SXM4-40GB"
DIGEST = "a" * 64
READY = {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}
SOURCES = dict.fromkeys((ENSEMBLES, NODES, PODS, PROFILES), "")


class Cluster:
    """Keeps what is applied; what `refuses` names (verb and kind) it refuses with its status."""

    def __init__(self, *bodies):
        self.version, self.refuses, self.asked, self.there = 0, {}, Counter(), {}
        for body in bodies:
            self.keep(body)

    def keep(self, body):
        self.version += 1
        meta = body["metadata"] | {"resourceVersion": str(self.version)}
        meta = {"uid": meta["name"], "generation": 1, "creationTimestamp": "2026-01-01T00:00:00Z"} | meta
        key = body["kind"], meta["name"]
        self.there[key] = {"spec": {}} | self.there.get(key, {}) | body | {"metadata": meta}
        return self.there[key]

    def ask(self, verb, kind):
        self.asked[verb, kind] += 1
        if (verb, kind) in self.refuses:
            raise KubeError(f"{verb} {kind}: refused", self.refuses[verb, kind])

    async def list(self, resource, **_):
        self.ask("list", resource.kind)
        return Listing(tuple(b for (kind, _), b in self.there.items() if kind == resource.kind), self.version)

    async def find_by_name(self, *_):
        return None

    async def apply(self, body):
        self.ask("apply", body["kind"])
        return self.keep(body)

    async def apply_status(self, body):
        self.ask("status", body["kind"])
        return self.keep(body)

    async def delete(self, resource, namespace, name, uid, **_):
        self.ask("delete", resource.kind)
        self.there.pop((resource.kind, name), None)


class Here:
    """Decides in this process."""

    def __init__(self):
        self.decider = Scheduler(600 * 2**20, {})

    async def decide(self, state, seconds):
        return self.decider(state, time.monotonic() + seconds)


def member(digest=DIGEST):
    model = {"uri": "https://m/a.onnx", "format": "ONNX", "sha256": digest}
    return {"name": "a", "model": model, "batchSizes": [1]}


def ensemble():
    tensor = {"datatype": "FP32", "shape": [4]}
    ports = {"inputs": [{"name": "x", **tensor}], "outputs": [{"name": "y", **tensor}]}
    spec = {"members": [member()], **ports, "devices": {"kinds": ["GPU"]}}
    return {"kind": "InferenceEnsemble", "metadata": {"name": "digits", "namespace": "n"}, "spec": spec}


def node(gpus=1):
    labels = {"nvidia.com/gpu.product": A100, "nvidia.com/gpu.memory": "40960", "nvidia.com/gpu.count": str(gpus)}
    allocatable = {"cpu": "32", "memory": "128Gi", "nvidia.com/gpu": str(gpus)}
    status = {"allocatable": allocatable, "conditions": [{"type": "Ready", "status": "True"}]}
    return {"kind": "Node", "metadata": {"name": "node", "labels": labels}, "status": status}


def profile():
    points = [{"batchSize": 1, "seconds": 0.01, "memoryMib": 1024}]
    spec = {"model": {"sha256": DIGEST}, "deviceType": A100, "points": points}
    meta = {"name": "a", "namespace": "n"}
    return {"apiVersion": "ensembles.dev/v1alpha1", "kind": "ModelProfile", "metadata": meta, "spec": spec}


async def started(cluster):
    """A loop that has listed everything."""
    settings = Settings(runtime_image_onnx="onnx", runtime_image_full="full")
    loop = Reconciler(settings, cluster, ObjectCache(), Here(), Metrics(), SOURCES)
    await loop.list_all()
    return loop


def test_a_status_that_is_refused_is_tried_again_ever_more_rarely(monkeypatch):
    clock = [1000.0]
    monkeypatch.setattr(time, "monotonic", lambda: clock[0])

    async def play():
        cluster = Cluster(ensemble(), node(), profile())
        cluster.refuses["status", "InferenceEnsemble"] = 422
        loop = await started(cluster)
        for _ in range(200):
            await loop.cycle()
            clock[0] += 1.0
        return cluster.asked["status", "InferenceEnsemble"]

    assert 5 <= asyncio.run(play()) <= 10


@pytest.mark.parametrize("verb", ["apply", "delete"])
def test_what_was_measured_is_kept_until_it_is_written_whatever_is_refused(verb, monkeypatch):
    clock = [1000.0]
    monkeypatch.setattr(time, "monotonic", lambda: clock[0])
    refused = {"apply": ("apply", "ModelProfile"), "delete": ("delete", "Pod")}[verb]

    async def play():
        cluster = Cluster(ensemble(), node())
        loop = await started(cluster)
        await loop.cycle()
        ((_, name),) = (key for key in cluster.there if key[0] == "Pod")
        point = {"digest": DIGEST, "deviceType": A100, "precision": "FP32", "seconds": 0.01, "memoryBytes": 2**30}
        ended = {"exitCode": 0, "message": pack([point | {"batchSize": 1}]), "finishedAt": "2026-01-01T00:00:00Z"}
        container = {"name": "runtime", "state": {"terminated": ended}}
        status = {"phase": "Succeeded", "containerStatuses": [container]}
        cluster.keep(cluster.there["Pod", name] | {"status": status})
        cluster.refuses[refused] = 500
        await loop.list_all()
        for _ in range(20):
            await loop.cycle()  # which is not broken off
            clock[0] += 1.0
        assert ("Pod", name) in cluster.there and 1 < cluster.asked[refused] <= 6
        cluster.refuses.clear()
        for _ in range(60):
            await loop.cycle()
            clock[0] += 1.0
        assert [kind for kind, _ in cluster.there if kind == "ModelProfile"] and ("Pod", name) not in cluster.there
        (served,) = (body for (kind, _), body in cluster.there.items() if kind == "Pod")
        assert served["metadata"]["labels"]["app.kubernetes.io/component"] == "shard"

    asyncio.run(play())


def test_a_change_after_one_that_was_rolled_back_starts_beside_what_serves():
    """Pods are made long ago here, so that those which are not ready are late at once."""

    async def play():
        cluster = Cluster(ensemble(), node(gpus=2), profile())
        loop = await started(cluster)

        async def pods():
            for _ in range(5):
                await loop.list_all()
                await loop.cycle()
            return {name for kind, name in cluster.there if kind == "Pod"}

        (serving,) = await pods()
        pod = cluster.there["Pod", serving]
        cluster.keep(pod | {"spec": pod["spec"] | {"nodeName": "node"}, "status": READY})
        assert await pods() == {serving}
        for size, generation in ((65, 2), (66, 3)):
            changed = ensemble()
            changed["spec"]["serving"] = {"maxBodyMib": size}
            changed["metadata"]["generation"] = generation
            cluster.keep(changed)
            await loop.list_all()
            await loop.cycle()
            assert {serving} < {name for kind, name in cluster.there if kind == "Pod"}
            assert await pods() == {serving}, "rolled back"

    asyncio.run(play())


@pytest.mark.parametrize("stages", [{"stages": [["a", "b", "c"], ["d"]]}, {}], ids=["written", "open"])
def test_what_pods_count_of_a_cascade_brings_others_in_their_place(stages):
    body = ensemble()
    body["spec"]["members"] = [member() | {"name": name} for name in "abcd"]
    body["spec"]["combination"] = {"cascade": {"sameAnswer": "Always"} | stages}

    async def play():
        cluster = Cluster(body, node(gpus=8), profile())
        loop = await started(cluster)

        async def pods():
            """Once all is done; a pod is ready as soon as it is there."""
            for _ in range(8):
                await loop.list_all()
                await loop.cycle()
                for (kind, _), pod in list(cluster.there.items()):
                    if kind == "Pod" and "status" not in pod:
                        cluster.keep(pod | {"spec": pod["spec"] | {"nodeName": "node"}, "status": READY})
            return {name for kind, name in cluster.there if kind == "Pod"}

        (serving,) = await pods()
        loop.update_stats("digits", RuntimeStats(reached=(1.0, 0.9)))
        assert await pods() == {serving}, "that is no other plan's worth"
        loop.update_stats("digits", RuntimeStats(reached=(1.0, 0.05)))
        (anew,) = await pods()
        assert anew != serving
        assert cluster.there["Pod", anew]["metadata"]["annotations"]["ensembles.dev/reached"] == "[1.0,0.05]"
        loop.update_stats("digits", RuntimeStats(rate=10.0, reached=(1.0, 0.05)))
        assert await pods() == {anew}

    asyncio.run(play())
