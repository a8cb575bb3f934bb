"""The autoscaler with the real reconciler and scheduler, an in-memory API server, and an HTTP server for all pods."""

import asyncio
import json
from collections import Counter

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_operator.api.status import EnsembleStatus
from ensemble_operator.controller.autoscaler import Autoscaler, PodCounters, compute_sample
from ensemble_operator.controller.kube.cache import ObjectCache
from ensemble_operator.controller.kube.resources import (
    CONFIG_MAPS,
    ENSEMBLES,
    HPAS,
    NODES,
    PODS,
    PROFILES,
    QUOTAS,
    SLICES,
)
from ensemble_operator.controller.metrics import Metrics
from ensemble_operator.controller.reconciler import Reconciler
from ensemble_operator.controller.scheduler import scaling
from ensemble_operator.controller.settings import Settings
from ensemble_operator.controller.status.conditions import RuntimeStats
from ensemble_operator.controller.status.events import format_now
from ensemble_operator.manifests import labels
from ensemble_operator.manifests.replica import CONFIG_FILE
from ensemble_operator.manifests.revision import dump_versioned_fields, restore_spec
from ensemble_operator.planner.latency import prediction
from ensemble_operator.planner.search.goals import latency as latency_goal
from support.memory_cluster import Cluster, InProcessScheduler
from support.sample_objects import ensemble, make_object, node, pool, profile
from support.testbed.kwok import resource_slice

SOURCES = dict.fromkeys((ENSEMBLES, NODES, PODS, PROFILES, QUOTAS, HPAS, CONFIG_MAPS, SLICES), "")
WINDOW = 30
ONE_GPU = 650
"""Rows per second that one GPU serves of one member within 100 ms, rounded down."""


@pytest.fixture(autouse=True)
def short_simulations(monkeypatch):
    monkeypatch.setattr(prediction, "SIMULATED_REQUESTS", 400)
    monkeypatch.setattr(latency_goal, "_MAX_LATENCY_EVALUATIONS", 2)


def autoscaled(members="a", p99=100, *, devices=None, **settings):
    settings = {"maxDevices": 8, "scaleDownSeconds": WINDOW} | settings
    return ensemble(members=members, objective={"p99Ms": p99}, autoscaling=settings, devices=devices or {})


class Bed(Cluster):
    """A cluster in which pods become ready after one polling period, and share the load evenly."""

    def __init__(self, *bodies):
        super().__init__(*bodies)
        self.now, self.rows, self.response, self.starts_pods = 0.0, 0.0, None, True
        self.gateway_cost = None
        """A gateway's CPU seconds per row. None stands for a runtime that does not report its CPU time."""
        self.runner = asyncio.Runner()
        self.runner.run(self._listen())
        self.restart()

    async def _listen(self):
        async def load(_):
            counters = {"requests": self.rows, "rows": self.rows, "seconds": 0, "dropped": 0, "pending": 0}
            if self.gateway_cost is not None:
                counters["gateway_seconds"] = self.rows * self.gateway_cost
            return web.Response(text=self.response or json.dumps(counters))

        app = web.Application()
        app.router.add_get("/v2/ensemble/load", load)
        self.server, self.session = TestServer(app), aiohttp.ClientSession()
        await self.server.start_server()

    def close(self):
        self.runner.run(self.session.close())
        self.runner.run(self.server.close())
        self.runner.close()

    def restart(self):
        pools = "pools" if ("ConfigMap", "pools") in self.objects else ""
        settings = Settings(
            runtime_image_onnx="onnx", runtime_image_full="full", static_inventory=pools, static_namespace="n"
        )
        cache = ObjectCache()
        self.reconciler = Reconciler(settings, self, cache, InProcessScheduler(), Metrics(), SOURCES)
        self.autoscaler = Autoscaler(cache, self.reconciler, self.server.port, lambda: self.now)
        self.runner.run(self._reconcile())

    def store(self, body):
        if body["kind"] == "Pod" and "uid" not in body["metadata"]:
            body = body | {
                "metadata": body["metadata"] | {"uid": f"pod-{self.version}", "creationTimestamp": format_now()}
            }
        return super().store(body)

    async def _reconcile(self):
        for _ in range(2):
            await self.reconciler.list_all()
            await self.reconciler.cycle()

    def run(self, rate, seconds=15):
        for _ in range(seconds // 5):
            for pod in self.pods() if self.starts_pods else ():
                home = labels.parse_devices(pod["metadata"]["annotations"])[0]
                if "status" not in pod and not home.awaits:
                    ready = {
                        "phase": "Running",
                        "podIP": "127.0.0.1",
                        "conditions": [{"type": "Ready", "status": "True"}],
                    }
                    self.store(pod | {"spec": pod["spec"] | {"nodeName": home.node}, "status": ready})
            self.runner.run(self._reconcile())
            self.now, self.rows = self.now + 5, self.rows + 5 * rate / max(1, self.shapes().total())
            self.runner.run(self.autoscaler.step(self.session))
            self.runner.run(self._reconcile())
            assert self.shapes(), "no pod is ready"

    def pods(self):
        return [body for (kind, _), body in self.objects.items() if kind == "Pod"]

    def shapes(self):
        """Count the ready pods by kind and number of devices."""
        ready = (labels.parse_devices(pod["metadata"]["annotations"]) for pod in self.pods() if "status" in pod)
        return Counter(f"{len(devices)} {devices[0].kind.value}" for devices in ready)

    @property
    def status(self):
        status = self.objects["InferenceEnsemble", "digits"]["status"]
        EnsembleStatus.model_validate_json(json.dumps(status))
        return status

    def reason(self, kind="ScalingActive"):
        return next((c["reason"] for c in self.status["conditions"] if c["type"] == kind), None)

    def events(self, *reasons):
        return [body for (kind, _), body in self.objects.items() if kind == "Event" and body["reason"] in reasons]

    def edit(self, **spec):
        body = self.objects["InferenceEnsemble", "digits"]
        self.store(body | {"spec": {k: v for k, v in (body["spec"] | spec).items() if v is not None}})


@pytest.fixture
def start():
    beds = []

    def make(*bodies, gpus=8, cpu=False):
        machine = node("node", gpus=gpus)
        machine["status"]["allocatable"] |= {"cpu": "64", "memory": "512Gi"}
        if not cpu:
            bodies[0]["spec"]["devices"]["kinds"] = ["GPU"]
        beds.append(Bed(*bodies, machine, profile(), profile("cpu-1", 64)))
        beds[-1].run(0)
        return beds[-1]

    yield make
    for bed in beds:
        bed.close()


def test_scales_up_at_once_and_down_after_the_window(start):
    bed = start(autoscaled())
    (first,) = bed.pods()

    bed.run(3 * ONE_GPU, 5)
    assert len(bed.pods()) >= 3
    bed.run(10, WINDOW - 5)
    assert bed.shapes()["1 GPU"] >= 3
    bed.run(10, 2 * WINDOW)

    assert bed.pods() == [first] and bed.reason() == "Active"
    decisions = bed.status["autoscaling"]["decisions"]
    assert (decisions[0]["reason"], decisions[-1]["reason"]) == ("ScaledUp", "ScaledDown")
    assert [event["message"] for event in bed.events("ScaledUp", "ScaledDown")] == [d["message"] for d in decisions]


def test_saturated_gateway_adds_replicas_although_the_devices_are_idle(start):
    bed = start(autoscaled(maxDevices=2))
    (first,) = bed.pods()
    bed.gateway_cost = 1 / 50

    bed.run(30)
    assert bed.pods() == [first]
    bed.run(50)
    assert bed.shapes() == {"1 GPU": 2} and bed.reason() == "Active"
    assert "gateways" in bed.events("ScaledUp")[0]["message"]
    bed.run(100)
    assert bed.reason() == "ScalingLimited"
    bed.run(10, 2 * WINDOW)
    assert bed.pods() == [first]


def test_steady_load_causes_no_writes(start):
    bed = start(autoscaled())
    writes = Counter({key: count for key, count in bed.requests.items() if key[0] != "list"})
    for rate in (100, 130, 90):
        bed.run(rate)

    assert all(bed.requests[key] == count for key, count in writes.items())


def test_idle_members_start_on_one_gpu_and_are_resized_without_a_gap(start):
    bed = start(autoscaled("ab", p99=32))
    assert bed.shapes() == {"1 GPU": 1}

    bed.starts_pods = False
    bed.run(600)
    assert bed.shapes() == {"1 GPU": 1} and bed.status["autoscaling"]["devicesPerReplica"] > 1
    bed.starts_pods = True
    bed.run(600)

    assert "1 GPU" not in bed.shapes() and bed.events("Resized")
    assert bed.status["autoscaling"]["capacity"] >= 600 and bed.status["devices"] <= 8


@pytest.mark.lengthy
def test_larger_sizes_are_solved_only_when_the_load_approaches_the_capacity(start, monkeypatch):
    bed = start(autoscaled("ab"))
    pods, capacity = bed.pods(), bed.status["autoscaling"]["capacity"]

    def list_sizes():
        ((_, _, decision),) = bed.reconciler.list_ensembles()
        return list(decision.scaling.options.goodput), decision.scaling.is_sizing

    bed.run(0.2 * capacity)
    assert list_sizes() == ([1], False)

    with monkeypatch.context() as patch:
        patch.setattr(scaling, "_SIZING_SECONDS", 0.0)
        bed.run(0.7 * capacity)
        assert list_sizes() == ([1], True) and bed.pods() == pods
        bed.run(1.5 * capacity)
        assert bed.shapes()["1 GPU"] > 1 and bed.reason("Planned") == "Planned"
    bed.run(1.5 * capacity, 5)

    assert list_sizes() == ([1, 2], False)


@pytest.mark.lengthy
def test_restart_keeps_the_replicas_for_a_window(start, monkeypatch):
    bed = start(autoscaled())
    bed.run(3 * ONE_GPU)
    pods, status = bed.pods(), bed.status

    monkeypatch.setattr(scaling, "_SIZING_SECONDS", 1e-9)  # one plan per cycle
    bed.restart()
    assert bed.status == status
    bed.run(0, WINDOW - 5)
    assert bed.pods() == pods
    bed.run(0, WINDOW)

    assert len(bed.pods()) == 1
    assert bed.status["autoscaling"]["decisions"][0] == status["autoscaling"]["decisions"][0]


def test_max_devices_limits_the_scale_and_is_reported(start):
    bed = start(autoscaled(maxDevices=3))
    bed.run(10 * ONE_GPU)
    assert bed.shapes() == {"1 GPU": 3} and bed.reason() == "ScalingLimited"
    assert [event["type"] for event in bed.events("ScalingLimited")] == ["Warning"]

    before = bed.pods()
    bed.edit(autoscaling={"maxDevices": 2})
    bed.run(10 * ONE_GPU)
    assert bed.pods() == before[:2]


def test_quota_limits_the_scale_and_the_size(start):
    hard = {"requests.nvidia.com/gpu": "2"}
    quota = make_object("ResourceQuota", "gpus", spec={"hard": hard}, status={"hard": hard})
    bed = start(autoscaled("ab", p99=32), quota)
    bed.run(600, 30)

    assert bed.shapes() == {"1 GPU": 2} and bed.reason("Planned") == "DoesNotFit"


def test_replicas_beyond_the_nodes_wait_for_a_pool(start):
    pools = make_object("ConfigMap", "pools", data={"pools.yaml": json.dumps([pool()])})
    bed = start(autoscaled(), pools, gpus=1)
    bed.run(2 * ONE_GPU)
    assert len(bed.pods()) > 1 and bed.reason("Progressing") == "AwaitingNodes"

    bed.run(0, 2 * WINDOW)
    assert len(bed.pods()) == 1


HPA_TARGET = {"scaleTargetRef": {"kind": "InferenceEnsemble", "name": "digits"}}
SCALED = {"lastScaleTime": "2026-01-01T00:00:00Z"}


def hpa(is_active, **status):
    conditions = [{"type": "ScalingActive", "status": str(is_active)}]
    return make_object("HorizontalPodAutoscaler", "hpa", spec=HPA_TARGET, status={"conditions": conditions, **status})


@pytest.mark.lengthy
@pytest.mark.parametrize(
    ("body", "replicas_when_idle"),
    [
        pytest.param(hpa(False), None, id="no metrics"),
        pytest.param(hpa(False, **SCALED), None, id="only raised to its minimum"),
        pytest.param(hpa(True), 1, id="pods at its target"),
    ],
)
def test_hpa_that_has_chosen_no_number_removes_no_busy_replica(start, body, replicas_when_idle):
    bed = start(autoscaled())
    bed.run(3 * ONE_GPU)
    count = len(bed.pods())
    bed.store(body)

    bed.run(3 * ONE_GPU, 2 * WINDOW)
    assert bed.reason() == "HpaConflict" and len(bed.pods()) == count >= 3

    bed.run(10, 3 * WINDOW)
    assert len(bed.pods()) == (replicas_when_idle or count)


@pytest.mark.lengthy
def test_hpa_takes_over_and_the_conflict_is_reported(start):
    bed = start(autoscaled())
    bed.run(3 * ONE_GPU)
    count = len(bed.pods())
    bed.store(hpa(True, **SCALED))

    bed.run(3 * ONE_GPU)
    assert bed.reason() == "HpaConflict" and bed.events("HpaConflict") and len(bed.pods()) == count
    bed.edit(replicas=2)
    bed.run(3 * ONE_GPU, WINDOW)
    assert len(bed.pods()) == 2

    del bed.objects["HorizontalPodAutoscaler", "hpa"]
    bed.run(3 * ONE_GPU)
    assert bed.reason() == "Active" and len(bed.pods()) >= 3


@pytest.mark.lengthy
@pytest.mark.parametrize(
    ("scale_to_zero", "max_replicas", "reason"),
    [(True, 1, "Active"), (True, 2, "HpaConflict"), (None, 1, "HpaConflict")],
)
def test_hpa_of_keda_is_no_conflict_if_it_only_wakes_the_ensemble(start, scale_to_zero, max_replicas, reason):
    body = autoscaled()
    body["spec"]["autoscaling"]["scaleToZero"] = scale_to_zero
    bed = start(body)
    bed.store(hpa(True, **SCALED) | {"spec": HPA_TARGET | {"maxReplicas": max_replicas}})

    bed.run(3 * ONE_GPU)

    assert bed.reason() == reason
    assert (len(bed.pods()) >= 3) == (reason == "Active")


@pytest.mark.parametrize(
    "response", ["<html>", "[]", '{"rows": 1}', json.dumps(dict.fromkeys(PodCounters._fields, -1))]
)
def test_no_capacity_is_released_without_load_data(start, response):
    bed = start(autoscaled())
    bed.run(2 * ONE_GPU)
    pods, bed.response = bed.pods(), response
    bed.run(0, 2 * WINDOW)

    assert bed.pods() == pods and bed.reason() == "NoLoadData"


@pytest.mark.lengthy
def test_idle_ensemble_moves_to_cpu_and_back(start):
    bed = start(autoscaled(idle={"afterSeconds": 40}), cpu=True)
    bed.run(100, 60)
    assert bed.shapes() == {"1 GPU": 1}
    bed.run(0.2, 60)
    assert bed.shapes() == {"1 CPU": 1} and bed.status["autoscaling"]["idle"]

    pods = bed.pods()
    bed.restart()
    bed.run(0.2, 60)
    assert bed.pods() == pods
    bed.run(100)

    assert bed.shapes() == {"1 GPU": 1}
    assert [event["reason"] for event in bed.events("MovedToCpu", "MovedToGpu")] == ["MovedToCpu", "MovedToGpu"]


def test_cascade_relaxes_at_the_queue_length_of_the_target(start):
    body = autoscaled("ab")
    cascade = {"sameAnswer": "Always", "stages": [["a"], ["b"]], "underLoad": {"agreement": 0.9, "thresholds": [0.2]}}
    body["spec"]["combination"] = {"rule": "SoftVote", "cascade": cascade}
    bed = start(body)

    (config,) = (json.loads(one["data"][CONFIG_FILE]) for (kind, _), one in bed.objects.items() if kind == "ConfigMap")
    assert config["underLoadRequests"] == round(0.1 * bed.status["autoscaling"]["capacity"])


def test_rollback_keeps_autoscaling_only_for_a_revision_with_a_target():
    present, fixed = (EnsembleSpec.model_validate_json(json.dumps(b["spec"])) for b in (autoscaled(), ensemble()))
    restored = (
        EnsembleSpec.model_validate_json(restore_spec(dump_versioned_fields(s), present)) for s in (present, fixed)
    )

    assert [spec.autoscaling for spec in restored] == [present.autoscaling, None]


@pytest.mark.lengthy
def test_replicas_on_shared_gpus_follow_the_load(start):
    bed = start(autoscaled(devices={"sharing": "Namespace"}), resource_slice("node", count=4), gpus=0)
    assert labels.parse_devices(bed.pods()[0]["metadata"]["annotations"])[0].share is not None

    bed.run(2 * ONE_GPU, 30)
    assert bed.status["autoscaling"]["capacity"] >= 2 * ONE_GPU and bed.reason("Planned") == "Planned"
    assert len(bed.pods()) == bed.status["autoscaling"]["replicas"] > 1
    bed.run(1, 4 * WINDOW)

    assert len(bed.pods()) == 1


@pytest.mark.lengthy
def test_turning_autoscaling_on_and_off_keeps_serving(start):
    bed = start(ensemble(members="ab"))
    assert bed.shapes() == {"2 GPU": 1} and "autoscaling" not in bed.status

    bed.edit(**{key: autoscaled()["spec"][key] for key in ("objective", "autoscaling")})
    bed.run(5, 300)
    assert bed.shapes() == {"1 GPU": 1}

    bed.edit(autoscaling=None)
    bed.run(5)
    assert bed.shapes() == {"2 GPU": 1} and "autoscaling" not in bed.status and bed.reason() is None


def test_unreachable_target_is_reported_and_the_pods_keep_serving(start):
    bed = start(autoscaled())
    pods = bed.pods()
    bed.edit(objective={"p99Ms": 1})
    bed.run(5)

    assert bed.pods() == pods and bed.reason() == "TargetUnreachable"


@pytest.mark.parametrize(("peak", "expected"), [(10, ["about 2 of 3 GPUs"]), (400, [])])
def test_fixed_ensemble_far_below_its_capacity_gets_an_event(start, peak, expected):
    bed = start(ensemble(members="abc"))
    for rate in (5, peak, 5, 5):
        bed.reconciler.update_stats("uid-digits", RuntimeStats(rate=rate))
        bed.run(0, 5)
        bed.now += 2 * 3600

    assert [event["message"].split("; ")[1][:17] for event in bed.events("Overprovisioned")] == expected
    assert bed.shapes() == {"3 GPU": 1}


@pytest.mark.parametrize(("latency", "rate", "backlog"), [(0.01, 200, 0), (1.0, 300, 180)])
def test_dropped_and_queued_requests_count_only_if_requests_are_slow(latency, rate, backlog):
    spec = EnsembleSpec.model_validate_json(json.dumps(autoscaled()["spec"]))
    before = PodCounters(0, 0, 0, 0, 0, 0)
    after = PodCounters(5, requests=500, rows=1000, seconds=500 * latency, dropped=150, pending=100)
    sample = compute_sample([(before, after)], spec, 5)

    assert (sample.rate, sample.backlog, sample.is_slow) == (rate, backlog, backlog > 0)
