"""The reconciler with the real scheduler, against an in-memory API server."""

import asyncio
import math
import time

import pytest

from ensemble_operator.controller.kube.cache import ObjectCache
from ensemble_operator.controller.kube.resources import ENSEMBLES, NODES, PODS, PROFILES
from ensemble_operator.controller.metrics import Metrics
from ensemble_operator.controller.reconciler import Reconciler
from ensemble_operator.controller.settings import Settings
from ensemble_operator.controller.status.conditions import RuntimeStats
from ensemble_runtime.util.termination_message import pack
from support.memory_cluster import Cluster, InProcessScheduler

A100 = "NVIDIA-A100-SXM4-40GB"
DIGEST = "a" * 64
READY = {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}
SOURCES = dict.fromkeys((ENSEMBLES, NODES, PODS, PROFILES), "")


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
    """Return a reconciler after its initial list."""
    settings = Settings(runtime_image_onnx="onnx", runtime_image_full="full")
    reconciler = Reconciler(settings, cluster, ObjectCache(), InProcessScheduler(), Metrics(), SOURCES)
    await reconciler.list_all()
    return reconciler


def test_first_cycle_waits_for_every_list_and_a_later_list_shows_a_deletion():
    async def wait_until(condition):
        while not condition():  # noqa: ASYNC110 - the reconciler sets no event
            await asyncio.sleep(0.001)

    async def scenario():
        cluster = Cluster(ensemble(), node(), profile())
        settings = Settings(runtime_image_onnx="onnx", runtime_image_full="full", debounce_seconds=0.01)
        cache = ObjectCache()
        reconciler = Reconciler(settings, cluster, cache, InProcessScheduler(), Metrics(), SOURCES)
        async with asyncio.timeout(30), asyncio.TaskGroup() as tasks:
            loop = tasks.create_task(reconciler.run())
            for resource in SOURCES:
                await asyncio.sleep(2 * settings.debounce_seconds)
                assert not cluster.requests["status", "InferenceEnsemble"]
                reconciler.observe_list(resource, "", await cluster.list(resource))
            await wait_until(lambda: cluster.requests["status", "InferenceEnsemble"])
            del cluster.objects["InferenceEnsemble", "digits"]
            cluster.refuses["status", "InferenceEnsemble"] = 404
            reconciler.observe_list(ENSEMBLES, "", await cluster.list(ENSEMBLES))
            await wait_until(lambda: not cache.all(ENSEMBLES))
            loop.cancel()
        return cluster.requests

    requests = asyncio.run(scenario())
    assert (requests["list", "InferenceEnsemble"], requests["list", "Node"]) == (2, 1)


def test_rejected_status_is_retried_with_backoff(monkeypatch):
    clock = [1000.0]
    monkeypatch.setattr(time, "monotonic", lambda: clock[0])

    async def scenario():
        cluster = Cluster(ensemble(), node(), profile())
        cluster.refuses["status", "InferenceEnsemble"] = 422
        reconciler = await started(cluster)
        for _ in range(200):
            await reconciler.cycle()
            clock[0] += 1.0
        return cluster.requests["status", "InferenceEnsemble"]

    assert 5 <= asyncio.run(scenario()) <= 10


@pytest.mark.parametrize("verb", ["apply", "delete"])
def test_profiling_result_survives_api_errors(verb, monkeypatch):
    clock = [1000.0]
    monkeypatch.setattr(time, "monotonic", lambda: clock[0])
    refused = {"apply": ("apply", "ModelProfile"), "delete": ("delete", "Pod")}[verb]

    async def scenario():
        cluster = Cluster(ensemble(), node())
        reconciler = await started(cluster)
        await reconciler.cycle()
        ((_, name),) = (key for key in cluster.objects if key[0] == "Pod")
        point = {"digest": DIGEST, "deviceType": A100, "precision": "FP32", "seconds": 0.01, "memoryBytes": 2**30}
        ended = {"exitCode": 0, "message": pack([point | {"batchSize": 1}]), "finishedAt": "2026-01-01T00:00:00Z"}
        container = {"name": "runtime", "state": {"terminated": ended}}
        status = {"phase": "Succeeded", "containerStatuses": [container]}
        cluster.store(cluster.objects["Pod", name] | {"status": status})
        cluster.refuses[refused] = 500
        await reconciler.list_all()
        for _ in range(20):
            await reconciler.cycle()  # must not raise
            clock[0] += 1.0
        assert ("Pod", name) in cluster.objects and 1 < cluster.requests[refused] <= 6
        cluster.refuses.clear()
        for _ in range(60):
            await reconciler.cycle()
            clock[0] += 1.0
        assert [kind for kind, _ in cluster.objects if kind == "ModelProfile"] and ("Pod", name) not in cluster.objects
        (served,) = (body for (kind, _), body in cluster.objects.items() if kind == "Pod")
        assert served["metadata"]["labels"]["app.kubernetes.io/component"] == "shard"

    asyncio.run(scenario())


def test_rollout_after_a_rollback_surges():
    """Pods have old creation timestamps here, so unready ones miss the deadline immediately."""

    async def scenario():
        cluster = Cluster(ensemble(), node(gpus=2), profile())
        reconciler = await started(cluster)

        async def pods():
            for _ in range(5):
                await reconciler.list_all()
                await reconciler.cycle()
            return {name for kind, name in cluster.objects if kind == "Pod"}

        (serving,) = await pods()
        pod = cluster.objects["Pod", serving]
        cluster.store(pod | {"spec": pod["spec"] | {"nodeName": "node"}, "status": READY})
        assert await pods() == {serving}
        for size, generation in ((65, 2), (66, 3)):
            changed = ensemble()
            changed["spec"]["serving"] = {"maxBodyMib": size}
            changed["metadata"]["generation"] = generation
            cluster.store(changed)
            await reconciler.list_all()
            await reconciler.cycle()
            assert {serving} < {name for kind, name in cluster.objects if kind == "Pod"}
            assert await pods() == {serving}, "rolled back"

    asyncio.run(scenario())


@pytest.mark.parametrize("stages", [{"stages": [["a", "b", "c"], ["d"]]}, {}], ids=["written", "open"])
def test_observed_stage_ratios_replace_the_pods(stages):
    body = ensemble()
    body["spec"]["members"] = [member() | {"name": name} for name in "abcd"]
    body["spec"]["combination"] = {"cascade": {"sameAnswer": "Always"} | stages}

    async def scenario():
        cluster = Cluster(body, node(gpus=8), profile())
        reconciler = await started(cluster)

        async def pods():
            """Reconcile until stable, marking each new pod as ready, and return the pod names."""
            for _ in range(8):
                await reconciler.list_all()
                await reconciler.cycle()
                for (kind, _), pod in list(cluster.objects.items()):
                    if kind == "Pod" and "status" not in pod:
                        cluster.store(pod | {"spec": pod["spec"] | {"nodeName": "node"}, "status": READY})
            return {name for kind, name in cluster.objects if kind == "Pod"}

        (serving,) = await pods()
        reconciler.update_stats("digits", RuntimeStats(reached=(1.0, 0.9)))
        assert await pods() == {serving}, "that is no other plan's worth"
        reconciler.update_stats("digits", RuntimeStats(reached=(1.0, 0.05)))
        (replacement,) = await pods()
        assert replacement != serving
        assert cluster.objects["Pod", replacement]["metadata"]["annotations"]["ensembles.dev/reached"] == "[1.0,0.05]"
        reconciler.update_stats("digits", RuntimeStats(rate=10.0, reached=(1.0, 0.05)))
        assert await pods() == {replacement}

    asyncio.run(scenario())


def test_version_mismatch_of_serving_pods_is_one_warning_event():
    async def scenario():
        cluster = Cluster(ensemble(), node(), profile())
        reconciler = await started(cluster)
        await reconciler.cycle()
        for rate in (1.0, 2.0):
            reconciler.update_stats("digits", RuntimeStats(rate=rate, version_mismatch="a: trained with 1.5"))
            await reconciler.cycle()
        return [body for body in cluster.objects.values() if body.get("reason") == "VersionMismatch"]

    (event,) = asyncio.run(scenario())
    assert (event["type"], event["count"]) == ("Warning", 1)
    assert "a: trained with 1.5" in event["message"] and "--build-image" in event["message"]


def test_edit_that_first_appears_in_a_status_response_is_reconciled(monkeypatch):
    """The watch event of that edit arrives later. It triggers nothing, because it is older than the cached object."""
    triggers = []
    monkeypatch.setattr(Reconciler, "trigger", lambda _: triggers.append(True))

    async def scenario():
        cluster = Cluster(ensemble(), node(), profile())
        reconciler = await started(cluster)

        async def run_until_idle():
            while triggers:
                triggers.clear()
                await reconciler.cycle()
            return [body for (kind, _), body in cluster.objects.items() if kind == "Pod"]

        (pod,) = await run_until_idle()
        cluster.store(pod | {"spec": pod["spec"] | {"nodeName": "node"}, "status": READY})
        await reconciler.list_all()
        await run_until_idle()
        reconciler.update_stats("digits", RuntimeStats(rate=10.0))
        cluster.store(ensemble() | {"spec": ensemble()["spec"] | {"suspend": True}})
        assert not await run_until_idle()

    asyncio.run(scenario())


def test_deadline_that_passes_during_a_cycle_starts_another(monkeypatch):
    monkeypatch.setattr(Reconciler, "trigger", lambda _: None)

    async def scenario():
        reconciler = await started(Cluster(ensemble(), node(), profile()))
        await reconciler.cycle()
        reconciler._memory.ensembles["digits"].due = time.monotonic()
        await asyncio.wait_for(reconciler._wait_for_work(math.inf), 60)
        await reconciler.cycle()
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(reconciler._wait_for_work(math.inf), 0.05)

    asyncio.run(scenario())


def test_rejected_profiling_pod_is_reported_without_another_event(monkeypatch):
    triggers = []
    monkeypatch.setattr(Reconciler, "trigger", lambda _: triggers.append(True))

    async def scenario():
        cluster = Cluster(node())
        cluster.refuses = {("apply", "Pod"): 403, ("apply", "ConfigMap"): 403}
        reconciler = await started(cluster)
        await reconciler.cycle()
        cluster.store(ensemble())
        await reconciler.list_all()
        while triggers:
            triggers.clear()
            await reconciler.cycle()
        return cluster.objects["InferenceEnsemble", "digits"]["status"]["reason"]

    assert asyncio.run(scenario()) == "ProfilingFailed"


def test_status_is_retried_after_a_conflict(monkeypatch):
    """The client returns None for a conflict, as it does for a deleted ensemble."""
    clock = [1000.0]
    monkeypatch.setattr(time, "monotonic", lambda: clock[0])

    async def conflict(_):
        return None

    async def scenario():
        cluster = Cluster(ensemble(), node(), profile())
        reconciler = await started(cluster)
        cluster.apply_status = conflict
        for _ in range(5):
            await reconciler.cycle()
            clock[0] += 60
        del cluster.apply_status
        await reconciler.cycle()
        assert "status" in cluster.objects["InferenceEnsemble", "digits"]

    asyncio.run(scenario())


@pytest.mark.parametrize("is_scheduling", [False, True], ids=["between-cycles", "during-scheduling"])
def test_node_that_rejects_a_pod_is_avoided(is_scheduling, monkeypatch):
    other = node()
    other["metadata"]["name"] = "other"
    cluster = Cluster(ensemble(), node(), other, profile())
    decide = InProcessScheduler.decide

    def find_planned_node():
        (row,) = cluster.objects["InferenceEnsemble", "digits"]["status"]["matrix"]
        return row["node"]

    async def scenario():
        reconciler = await started(cluster)
        await reconciler.cycle()
        home = find_planned_node()
        (pod,) = (body for (kind, _), body in cluster.objects.items() if kind == "Pod")

        async def reject_pod():
            status = {"phase": "Failed", "reason": "TopologyAffinityError"}
            cluster.store(pod | {"spec": pod["spec"] | {"nodeName": home}, "status": status})
            await reconciler.list_all()

        async def reject_pod_and_decide(*arguments):
            monkeypatch.setattr(InProcessScheduler, "decide", decide)
            await reject_pod()
            return await decide(*arguments)

        if is_scheduling:
            monkeypatch.setattr(InProcessScheduler, "decide", reject_pod_and_decide)
        else:
            await reject_pod()
        for _ in range(3):
            await reconciler.cycle()
            await reconciler.list_all()
        assert find_planned_node() != home

    asyncio.run(scenario())
