"""The operator in a simulated fleet, and what a user does there."""

from __future__ import annotations

import asyncio
import json
import math
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import SimpleNamespace
from typing import Any

import pytest

from ensemble_operator.controller import autoscaler, reconciler
from ensemble_operator.controller.decision import ClusterState, Decisions
from ensemble_operator.controller.kube import resources
from ensemble_operator.controller.kube.cache import ObjectCache
from ensemble_operator.controller.kube.client import KubeError
from ensemble_operator.controller.kube.resources import Resource
from ensemble_operator.controller.metrics import Metrics
from ensemble_operator.controller.scheduler.tenant_policy import TenantPolicy
from ensemble_operator.controller.settings import Settings
from ensemble_operator.controller.status import observer
from ensemble_operator.manifests import labels
from ensemble_operator.planner.latency import prediction
from ensemble_operator.planner.search.goals import latency
from support.fleet.hardware import BATCH_SIZE, GPU, GPU_TYPES, SMALL, GpuType, Machine, Model
from support.fleet.nodes import Nodes, count_gpus, get_amount, is_serving_pod
from support.fleet.traffic import Traffic, compute_capacity
from support.memory_cluster import InProcessScheduler
from support.sample_objects import Body, ensemble
from support.simulated_cluster import ApiServer, get_key, is_available, is_live

ROUND_SECONDS = 5.0
_STATS_SECONDS = 60.0
_RESYNC_SECONDS = 600.0
_CONNECTION_SECONDS = 30.0
_SOURCES = ("ENSEMBLES", "PROFILES", "REVISIONS", "NODES", "PODS", "CONFIG_MAPS", "SERVICES", "BUDGETS")
_SOURCES += ("QUOTAS", "PRIORITY_CLASSES")
_PLANS: dict[Any, Any] = {}
"""The planner's results. They depend only on the problem, so all operators of a process share them."""


class FleetApi(ApiServer):
    """An API server that also keeps Events, and deletes pods by force."""

    def __init__(self) -> None:
        super().__init__()
        self.events: list[Body] = []
        self.created_pods: list[Body] = []
        self.admits_eviction: Callable[[Body], bool] = lambda pod: True
        self.node_selector: dict[str, str] = {}
        """Admission adds it to each of the operator's pods."""

    async def apply(self, body: Body, *, dry_run: bool = False, **options: Any) -> Body:
        if self.node_selector and body["kind"] == "Pod" and "spec" in body:
            selector = body["spec"].get("nodeSelector", {}) | self.node_selector
            body = body | {"spec": body["spec"] | {"nodeSelector": selector}}
        is_new_pod = body["kind"] == "Pod" and get_key(body) not in self.objects and not dry_run
        stored = await super().apply(body, dry_run=dry_run, **options)
        if body["kind"] == "Event":
            self.events.append(body)
        if is_new_pod:
            self.created_pods.append(stored)
        return stored

    async def evict(self, namespace: str, name: str, uid: str, *, dry_run: bool = False) -> None:
        if not dry_run and not self.admits_eviction(self.objects["Pod", namespace, name]):
            raise KubeError("a webhook denied the eviction", 429)
        await super().evict(namespace, name, uid, dry_run=dry_run)

    async def create(self, body: Body) -> None:
        if get_key(body) not in self.objects:
            self.store(body)

    async def delete(self, resource: Resource, namespace: str, name: str, uid: str, **options: Any) -> Body | None:
        if options.get("immediately"):
            self.remove((resource.kind, namespace, name))
            return None
        return await super().delete(resource, namespace, name, uid)


class _RecordingScheduler(InProcessScheduler):
    def __init__(self) -> None:
        super().__init__()
        self.scheduler.cache.solve._canonical = _PLANS
        self.scheduler.policy = TenantPolicy(("*",))  # rollouts name images of their own
        self.decisions = Decisions()

    async def decide(self, state: ClusterState, seconds: float) -> Decisions:
        self.decisions = await super().decide(state, seconds)
        return self.decisions


class Fleet:
    """A cluster in which each ensemble has a namespace of its own name. Create it with `simulate_fleet`."""

    def __init__(self, runner: asyncio.Runner) -> None:
        self._runner = runner
        self.api = FleetApi()
        self.nodes = Nodes(self.api)
        self.traffic = Traffic()
        self.loads: dict[str, float] = {}
        """The rows per second that arrive, by ensemble."""
        self.single_connections: set[str] = set()
        """The ensembles whose load arrives on one connection, which changes its pod every 30 seconds."""
        self.quotas: dict[str, int] = {}
        """The GPUs that a namespace may use."""
        self.host_quotas: dict[str, dict[str, int]] = {}
        """The millicores and bytes that a namespace may request."""
        self.dropped: dict[str, float] = {}
        """The rows per second that were dropped in the last round, by ensemble."""
        self.after_round: Callable[[], None] = lambda: None
        self.has_leader = True
        """Without one, no cycle runs and the eviction webhook does not respond."""
        self.api.store({"kind": "PriorityClass", "metadata": {"name": "high"}, "value": 1000})
        self.api.admit_pod = self._admit_pod
        self.api.admits_eviction = self.admits_eviction
        self._settings: dict[str, Any] = {}
        self.set_pools()
        self.restart_operator()

    def restart_operator(self, **overrides: Any) -> None:
        given = (
            {"runtime_image_onnx": "runtime:onnx", "runtime_image_full": "runtime:full"} | self._settings | overrides
        )
        settings = Settings(**given, static_inventory="pools", static_namespace="operator", node_patience_seconds=120)
        sources = {getattr(resources, name): "" for name in _SOURCES}
        cache = ObjectCache()
        self.scheduler = _RecordingScheduler()
        self.metrics = Metrics()
        self._operator = reconciler.Reconciler(settings, self.api, cache, self.scheduler, self.metrics, sources)
        self._autoscaler = autoscaler.Autoscaler(cache, self._operator, clock=lambda: self.api.seconds)
        is_previous_release = not hasattr(self._operator, "update_loads")
        options = {} if is_previous_release else {"publish_loads": self._operator.update_loads}
        self._observer = observer.PodObserver(cache, self._operator.update_stats, **options)
        self._polled_at = self.api.seconds
        self._cycled_at = -math.inf
        self.has_leader = True

    def add_standby(self) -> None:
        """Restart the operator as the chart does with two replicas. An earlier release has no settings for that."""
        settings = {"eviction_webhook": "operator/evictions", "has_standby": True}
        self._settings = {name: value for name, value in settings.items() if name in Settings.model_fields}
        self.restart_operator()

    def admits_eviction(self, pod: Body) -> bool:
        """Send a request to the operator's eviction webhook, which an earlier release lacks."""
        if not self.has_leader or not hasattr(self._operator, "should_hold_eviction"):
            return True
        return not self._operator.should_hold_eviction(pod["metadata"]["namespace"], pod["metadata"]["name"])

    def admits_operator_eviction(self) -> bool:
        """Send a request to evict the leader, whose node runs no replica."""
        return not self._operator.should_hold_own_eviction("system")

    def set_pools(self, *pools: Body) -> None:
        """Declare node pools. They add a node only when a test does."""
        metadata = {"name": "pools", "namespace": "operator"}
        self.api.store({"kind": "ConfigMap", "metadata": metadata, "data": {"pools.yaml": json.dumps(pools)}})

    def set_quota(self, name: str, gpus: int) -> None:
        self.quotas[name] = gpus
        metadata = {"namespace": name, "name": "gpus"}
        self.api.store(
            {"kind": "ResourceQuota", "metadata": metadata, "spec": {"hard": {f"requests.{GPU}": str(gpus)}}}
        )

    def set_host_quota(self, name: str, **amounts: int) -> None:
        """Limit the requests of `cpu` in millicores, or of `memory` in bytes."""
        self.host_quotas[name] = amounts
        self._update_host_quotas()

    def has_host_quota(self, name: str, **amounts: int) -> bool:
        limits = self.host_quotas.get(name, {}).items()
        return all(amounts[resource] <= max(0, limit - self.sum_requests(name, resource)) for resource, limit in limits)

    def sum_requests(self, name: str, resource: str) -> int:
        pods = self.api.list_objects("Pod", name)
        running = (pod for pod in pods if pod.get("status", {}).get("phase") not in ("Succeeded", "Failed"))
        return sum(get_amount(pod, resource) for pod in running)

    def _update_host_quotas(self) -> None:
        for name, amounts in self.host_quotas.items():
            hard = {}
            used = {}
            for resource, amount in amounts.items():
                unit = "m" if resource == "cpu" else ""
                hard[f"requests.{resource}"] = f"{amount}{unit}"
                used[f"requests.{resource}"] = f"{self.sum_requests(name, resource)}{unit}"
            empty = {"kind": "ResourceQuota", "metadata": {"namespace": name, "name": "host"}}
            stored = self.api.objects.get(get_key(empty), empty)
            self.api.store(stored | {"spec": {"hard": hard}, "status": {"used": used}})

    def count_quota_left(self, name: str) -> float:
        return self.quotas.get(name, math.inf) - self.sum_requests(name, GPU)

    def _admit_pod(self, pod: Body) -> None:
        if count_gpus(pod) > max(0, self.count_quota_left(pod["metadata"]["namespace"])):
            raise KubeError("exceeded quota: gpus", 403)
        amounts = {resource: get_amount(pod, resource) for resource in ("cpu", "memory")}
        if not self.has_host_quota(pod["metadata"]["namespace"], **amounts):
            raise KubeError("exceeded quota: host", 403)

    def add_node(self, name: str, gpu: GpuType | None = None, count: int = 1, **fields: Any) -> Machine:
        machine = self.nodes.machines[name] = Machine(name, gpu, count, **fields)
        self.api.store(machine.build_node())
        return machine

    def cordon(self, name: str, *, is_cordoned: bool = True) -> None:
        machine = self.nodes.machines[name]
        machine.is_cordoned = is_cordoned
        self.api.store(machine.build_node())

    def set_device_plugin(self, name: str, *, is_down: bool) -> None:
        machine = self.nodes.machines[name]
        machine.is_plugin_down = is_down
        node = machine.build_node()
        self.api.update(node, {"status": node["status"]})

    def remove_node(self, name: str) -> None:
        """Let a node vanish with its pods."""
        del self.nodes.machines[name]
        self.api.remove(("Node", "", name))
        for pod in self.api.list_objects("Pod"):
            if pod["spec"].get("nodeName") == name:
                self.nodes.remove_pod(pod)

    def add_foreign_pod(self, node: str, gpus: int = 1, cores: float = 0) -> Body:
        """Add another workload's pod, which is scheduled at once if the node has its resources."""
        container = {"name": "main", "resources": {"requests": {GPU: str(gpus), "cpu": str(cores)}}}
        terms = {"nodeSelectorTerms": [{"matchFields": [{"values": [node]}]}]}
        affinity = {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": terms}}
        metadata = {"namespace": "batch", "name": f"job-{self.api.version}"}
        pod = self.api.store(
            {"kind": "Pod", "metadata": metadata, "spec": {"containers": [container], "affinity": affinity}}
        )
        self.nodes.schedule(pod)
        return pod

    def count_foreign_gpus(self, machine: Machine) -> int:
        return sum(pod["spec"].get("nodeName") == machine.name for pod in self.api.list_objects("Pod", "batch"))

    def add_ensemble(
        self, name: str, *models: Model, profiled: tuple[GpuType, ...] = (*GPU_TYPES.values(),), **spec: Any
    ) -> None:
        """Add an ensemble with one GPU for each model, and its profiles on the `profiled` types."""
        models = models or (SMALL,)
        for model in models:
            for gpu in profiled:
                self.add_profile(name, model, gpu.name, gpu.rate)
        body = ensemble(name, **{"devices": {"kinds": ["GPU"], "max": len(models)}} | spec)
        body["metadata"]["namespace"] = name
        body["spec"]["members"] = self._build_members(models)
        self.api.store(body)
        self.api.seconds += 1  # of two ensembles, the first is older

    def add_profile(self, namespace: str, model: Model, device_type: str, rate: float) -> None:
        spec = {"model": {"sha256": model.digest}, "deviceType": device_type, "points": [model.measure(rate)]}
        metadata = {"namespace": namespace, "name": f"{model.name}-{device_type.lower()}"}
        self.api.store(resources.PROFILES.build_object(metadata, spec=spec))

    def _build_members(self, models: tuple[Model, ...]) -> list[Body]:
        members = []
        for index, model in enumerate(models):
            self.nodes.models[model.digest] = model
            source = {"uri": f"https://models.example/{model.name}.onnx", "format": "ONNX", "sha256": model.digest}
            members.append({"name": f"m{index}", "model": source, "batchSizes": [BATCH_SIZE]})
        return members

    def edit(self, name: str, **spec: Any) -> None:
        body = self.get_ensemble(name)
        self.api.update(body, {"metadata": {"generation": body["metadata"]["generation"] + 1}, "spec": spec})

    def roll_out(self, name: str, image: str) -> None:
        """Make a change that needs new pods."""
        self.edit(name, placement={"image": image})

    def delete_ensemble(self, name: str) -> None:
        for key, body in list(self.api.objects.items()):
            if key[1] == name and key[0] == "Pod":
                self.api.terminate(body)
            elif key[1] == name:
                self.api.remove(key)
        self.loads.pop(name, None)
        self.dropped.pop(name, None)

    def list_ensembles(self) -> list[str]:
        return [body["metadata"]["name"] for body in self.api.list_objects("InferenceEnsemble")]

    def get_ensemble(self, name: str) -> Body:
        return self.api.objects["InferenceEnsemble", name, name]

    def get_status(self, name: str) -> Body:
        return self.get_ensemble(name).get("status", {})

    def get_condition(self, name: str, kind: str) -> Body:
        return next((one for one in self.get_status(name).get("conditions", ()) if one["type"] == kind), {})

    def list_events(self, name: str, reason: str) -> list[Body]:
        return [one for one in self.api.events if (one["involvedObject"]["name"], one["reason"]) == (name, reason)]

    def list_pods(self, name: str) -> list[Body]:
        """Return the serving and profiling pods of an ensemble that are not terminating."""
        return list(filter(is_live, self.api.list_objects("Pod", name)))

    def list_ready_heads(self, name: str) -> list[Body]:
        pods = filter(is_serving_pod, self.list_pods(name))
        return [pod for pod in pods if is_available(pod) and pod["metadata"]["labels"][labels.ROLE] == labels.HEAD]

    def list_endpoints(self, name: str) -> list[Body]:
        """Return the pods that the ensemble's Service sends requests to."""
        heads = self.list_ready_heads(name)
        return [pod for pod in heads if labels.IN_SERVICE.items() <= pod["metadata"]["labels"].items()]

    def list_serving_nodes(self, name: str) -> list[str]:
        return sorted(pod["spec"]["nodeName"] for pod in self.list_endpoints(name))

    def compute_capacities(self, name: str) -> list[float]:
        """Return the rows per second that each endpoint can really serve."""
        capacities = []
        for pod in self.list_endpoints(name):
            members = {cell["member"] for cell in json.loads(pod["metadata"]["annotations"][labels.CELLS])}
            capacities.append(compute_capacity(self.nodes.containers[pod["metadata"]["uid"]], len(members)))
        return capacities

    def reconcile(self) -> None:
        """Run one cycle of the operator, without the rest of the cluster."""
        self._runner.run(self._reconcile())

    def run(self, seconds: float, round_seconds: float = ROUND_SECONDS) -> None:
        for _ in range(int(seconds // round_seconds)):
            self._runner.run(self._run_round(round_seconds))
            self.after_round()

    async def _reconcile(self) -> None:
        await self._operator.list_all()
        if self._is_cycle_due():
            self._operator._dirty.clear()
            self._cycled_at = self.api.seconds
            await self._operator.cycle()

    def _is_cycle_due(self) -> bool:
        """Return whether the real operator would wake up. A missing trigger or deadline thus delays it here too."""
        cycles = getattr(self._operator, "_cycles", None)  # an earlier release has none
        if cycles is None or self._operator._dirty.is_set():
            return True
        return self.api.seconds >= min(cycles.next_due(), self._cycled_at + _RESYNC_SECONDS)

    async def _run_round(self, seconds: float) -> None:
        if self.has_leader:
            await self._reconcile()
        self.nodes.step()
        self._update_host_quotas()
        self._serve_requests(seconds)
        self.api.seconds += seconds
        await self._autoscaler.step(None)
        if self.api.seconds - self._polled_at >= _STATS_SECONDS:
            self._polled_at = self.api.seconds
            await self._observer.poll_all(None)

    def _split_load(self, name: str, pods: int) -> list[float]:
        if name not in self.single_connections:
            return [1 / pods for _ in range(pods)]
        period = int(self.api.seconds // _CONNECTION_SECONDS)
        return [float(index == period % pods) for index in range(pods)]

    def _serve_requests(self, seconds: float) -> None:
        for name, rate in self.loads.items():
            pods = self.list_endpoints(name)
            shares = zip(pods, self._split_load(name, len(pods)), self.compute_capacities(name), strict=True)
            dropped = [self.traffic.serve(pod, rate * share, capacity, seconds) for pod, share, capacity in shares]
            self.dropped[name] = sum(dropped) if pods else rate


@contextmanager
def simulate_fleet() -> Iterator[Fleet]:
    """Yield an empty fleet, whose clock the operator reads and whose pods it polls without a network."""
    with pytest.MonkeyPatch.context() as patch, asyncio.Runner() as runner:
        fleet = Fleet(runner)
        patch.setattr(time, "monotonic", lambda: fleet.api.seconds)
        patch.setattr(reconciler, "datetime", SimpleNamespace(now=lambda _: fleet.api.now))
        patch.setattr(autoscaler, "fetch_pod_json", fleet.traffic.fetch_pod_json)
        patch.setattr(observer, "fetch_pod_json", fleet.traffic.fetch_pod_json)
        patch.setattr(prediction, "SIMULATED_REQUESTS", 400)
        patch.setattr(latency, "_MAX_LATENCY_EVALUATIONS", 2)
        yield fleet
