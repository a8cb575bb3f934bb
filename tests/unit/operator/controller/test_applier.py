"""The order of the writes during a switch, and pod repair while other writes fail or hang."""

import asyncio
import random
import time
from types import SimpleNamespace

import pytest

from ensemble_operator.api.placement import Placement
from ensemble_operator.controller import applier
from ensemble_operator.controller.kube.cache import ObjectCache
from ensemble_operator.controller.kube.client import KubeError
from ensemble_operator.controller.kube.records import DIGEST
from ensemble_operator.controller.kube.resources import (
    BUDGETS,
    CONFIG_MAPS,
    ENSEMBLES,
    NODES,
    PODS,
    PROFILES,
    REVISIONS,
    SERVICES,
)
from ensemble_operator.controller.metrics import Metrics
from ensemble_operator.controller.reconciler import Reconciler
from ensemble_operator.controller.rollout.diff import Changes, ObservedObjects
from ensemble_operator.controller.settings import Settings
from ensemble_operator.controller.status.events import format_now
from ensemble_operator.inventory.device import Device
from ensemble_operator.manifests import labels
from ensemble_operator.manifests.node_selection import build_node_selection
from ensemble_runtime.config import DeviceKind
from support.memory_cluster import Cluster, InProcessScheduler
from support.sample_objects import ensemble, node, profile

SOURCES = dict.fromkeys((ENSEMBLES, NODES, PODS, PROFILES, SERVICES, BUDGETS, CONFIG_MAPS, REVISIONS), "")
READY = {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}


class Bed(Cluster):
    """An ensemble of two replicas with four GPUs. Records the Service's endpoints after every write."""

    def __init__(self, **spec):
        self.endpoints = []
        self.hangs = set()
        body = ensemble(replicas=2, devices={"kinds": ["GPU"], "max": 1}, **spec)
        super().__init__(body, node("node", gpus=4), profile())
        settings = Settings(runtime_image_onnx="onnx", runtime_image_full="full")
        self.reconciler = Reconciler(settings, self, ObjectCache(), InProcessScheduler(), Metrics(), SOURCES)

    def store(self, body):
        if "uid" not in body["metadata"]:
            new = {"uid": f"uid-{self.version}", "creationTimestamp": format_now()}
            before = self.objects.get((body["kind"], body["metadata"]["name"]), {"metadata": new})["metadata"]
            body = body | {"metadata": body["metadata"] | {key: before[key] for key in new}}
        stored = super().store(body)
        self.endpoints.append(self.list_endpoints())
        return stored

    async def apply(self, body, **options):
        if body["kind"] in self.hangs:
            self.record_request("apply", body["kind"])
            await asyncio.Event().wait()
        return await super().apply(body, **options)

    async def delete(self, *arguments, **options):
        await super().delete(*arguments, **options)
        self.endpoints.append(self.list_endpoints())

    def list_pods(self):
        return [body for (kind, _), body in self.objects.items() if kind == "Pod"]

    def list_endpoints(self):
        """Return the revision of each ready pod that the Service selects."""
        service = self.objects.get(("Service", "digits"))
        if service is None:
            return []
        marks = [pod["metadata"]["labels"] for pod in self.list_pods() if "status" in pod]
        return [one[labels.REVISION] for one in marks if service["spec"]["selector"].items() <= one.items()]

    def start_pods(self, count=None):
        for pod in [pod for pod in self.list_pods() if "status" not in pod][:count]:
            self.store(pod | {"spec": pod["spec"] | {"nodeName": "node"}, "status": READY})

    def edit(self, **spec):
        body = self.objects["InferenceEnsemble", "digits"]
        self.store(body | {"spec": body["spec"] | spec})

    def lose_pod(self, pod):
        del self.objects["Pod", pod["metadata"]["name"]]

    async def reconcile(self, cycles=3):
        for _ in range(cycles):
            await self.reconciler.list_all()
            await self.reconciler.cycle()

    async def serve(self):
        await self.reconcile()
        self.start_pods()
        await self.reconcile()
        self.endpoints.clear()


@pytest.fixture
def clock(monkeypatch):
    """A clock that stands still, so that no backoff ends by itself."""
    now = [1000.0]
    monkeypatch.setattr(time, "monotonic", lambda: now[0])
    return now


def test_new_pods_get_no_traffic_until_all_are_ready():
    async def scenario():
        bed = Bed()
        await bed.serve()
        old = bed.list_endpoints()
        bed.edit(restartedAt="1")
        await bed.reconcile()
        bed.start_pods(1)
        await bed.reconcile()
        assert len(bed.list_pods()) == 4 and all(endpoints == old for endpoints in bed.endpoints)

        bed.start_pods()
        await bed.reconcile()
        assert len(bed.list_endpoints()) == 2 and not set(bed.list_endpoints()) & set(old)
        assert min(map(len, bed.endpoints)) == 2

    asyncio.run(scenario())


def test_held_back_pod_serves_once_the_old_ones_are_lost_even_with_an_invalid_spec():
    async def scenario():
        bed = Bed()
        await bed.serve()
        old = bed.list_pods()
        bed.edit(restartedAt="1")
        await bed.reconcile()
        bed.start_pods(1)
        bed.edit(combination={"rule": "NoSuchPlugin"})
        for pod in old:
            bed.lose_pod(pod)
        await bed.reconcile(1)
        assert len(bed.list_endpoints()) == 1

    asyncio.run(scenario())


@pytest.mark.parametrize("seed", range(6))
def test_update_keeps_both_endpoints_whichever_writes_fail(seed, clock):
    writes = [(verb, kind) for verb in ("apply", "patch", "delete") for kind in ("Pod", "ConfigMap")]
    writes += [("apply", "ControllerRevision"), ("status", "InferenceEnsemble")]

    async def scenario():
        choices = random.Random(seed)
        bed = Bed(rollout={"mixRevisions": bool(seed % 2)})
        await bed.serve()
        old = set(bed.list_endpoints())
        bed.edit(restartedAt="1")
        for step in range(16):
            bed.refuses = dict.fromkeys(choices.sample(writes, 4), 500) if step < 12 else {}
            await bed.reconcile(1)
            bed.start_pods(choices.choice([1, 2]))
            clock[0] += 300
        assert min(map(len, bed.endpoints)) == 2
        assert len(bed.list_pods()) == 2 and not old & set(bed.list_endpoints())

    asyncio.run(scenario())


@pytest.mark.parametrize(
    "write", [("apply", "Service"), ("apply", "PodDisruptionBudget"), ("status", "InferenceEnsemble")], ids=str
)
def test_lost_pod_does_not_wait_for_the_backoff_of_another_write(write, clock):
    async def scenario():
        bed = Bed()
        await bed.serve()
        bed.refuses[write] = 403
        before = bed.requests[write]
        del bed.objects["Service", "digits"]
        del bed.objects["PodDisruptionBudget", "digits"]
        for _ in range(3):
            bed.lose_pod(bed.list_pods()[0])
            await bed.reconcile(1)
            assert len(bed.list_pods()) == 2
        assert bed.requests[write] == before + 1

    asyncio.run(scenario())


def test_lost_pod_does_not_wait_for_a_write_that_hangs(monkeypatch):
    monkeypatch.setattr(applier, "_CHILD_WRITE_SECONDS", 0.01)

    async def scenario():
        bed = Bed()
        await bed.serve()
        bed.hangs.add("Service")
        before = bed.requests["apply", "Service"]
        del bed.objects["Service", "digits"]
        for _ in range(3):
            bed.lose_pod(bed.list_pods()[0])
            await asyncio.wait_for(bed.reconcile(1), 30)
            assert len(bed.list_pods()) == 2
        assert bed.requests["apply", "Service"] == before + 1

    asyncio.run(scenario())


def test_pod_is_not_created_without_its_config_map(clock):
    async def scenario():
        bed = Bed()
        bed.refuses["apply", "ConfigMap"] = 403
        await bed.reconcile()
        assert not bed.list_pods()

        bed.refuses.clear()
        clock[0] += 2
        await bed.reconcile(1)
        assert len(bed.list_pods()) == 2

    asyncio.run(scenario())


def test_config_map_that_was_recreated_with_other_data_is_replaced():
    class ImmutableBed(Bed):
        async def apply(self, body, **options):
            existing = self.objects.get((body["kind"], body["metadata"]["name"]))
            if body["kind"] == "ConfigMap" and existing is not None and existing["data"] != body["data"]:
                raise KubeError("data: Forbidden: field is immutable when `immutable` is set", 422)
            return await super().apply(body, **options)

    async def scenario():
        bed = ImmutableBed()
        await bed.serve()
        key = next(key for key in bed.objects if key[0] == "ConfigMap")
        original = bed.objects[key]
        bed.store(original | {"data": {"config.json": "{}"}})
        await bed.reconcile()
        assert bed.objects[key]["data"] == original["data"]
        assert bed.objects[key]["metadata"]["annotations"][DIGEST] == original["metadata"]["annotations"][DIGEST]

    asyncio.run(scenario())


def test_pinned_pod_exists_before_its_sibling_that_awaits_a_pool():
    """kube-scheduler would otherwise bind the sibling to the pinned pod's node, which is in that pool."""
    events = []

    async def create(body):
        events.append(f"sending {body['metadata']['name']}")
        await asyncio.sleep(0)
        events.append(f"created {body['metadata']['name']}")

    def build_pod(name, awaits):
        device = Device("gpu0", "a100-1", DeviceKind.GPU, "a100", 2**30, awaits=awaits)
        spec = build_node_selection("a100-1", [device], Placement(), ["linux/amd64"])
        return {"kind": "Pod", "metadata": {"name": name, "labels": {labels.CONFIG: "0"}}, "spec": spec}

    changes = Changes(apply=(build_pod("awaiting", (("pool", "a100"),)), build_pod("pinned", ())))
    writes = applier.ChangeApplier(SimpleNamespace(apply=create), ObjectCache(), lambda: None, lambda: None)
    record = SimpleNamespace(uid="uid", name="digits")
    asyncio.run(writes.apply(record, ObservedObjects({}, {}), changes, None, {}))

    assert events == ["sending pinned", "created pinned", "sending awaiting", "created awaiting"]
