"""A simulated cluster around the operator: an API server with quotas, kube-scheduler, kubelets and a clock."""

from __future__ import annotations

import asyncio
import copy
import json
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from typing import Any
from unittest import mock

from ensemble_operator.controller import reconciler
from ensemble_operator.controller.kube import resources
from ensemble_operator.controller.kube.cache import ObjectCache
from ensemble_operator.controller.kube.client import KubeError, Listing
from ensemble_operator.controller.kube.resources import Resource
from ensemble_operator.controller.metrics import Metrics
from ensemble_operator.controller.rollout.in_place import PodReport
from ensemble_operator.controller.scheduler.tenant_policy import TenantPolicy
from ensemble_operator.controller.settings import Settings
from ensemble_operator.manifests import labels
from ensemble_operator.manifests.revision import RUNTIME_ANNOTATION
from support.memory_cluster import InProcessScheduler
from support.sample_objects import Body, ensemble, node, profile
from support.testbed.kwok import resource_slice

try:
    from ensemble_runtime.config.rollouts.analysis import AnalysisSums, Share
    from ensemble_runtime.config.rollouts.updates import Update, UpdatePhase, UpdateState
except ModuleNotFoundError:  # the fleet simulation also runs on the source of earlier releases
    from ensemble_runtime.config.analysis import AnalysisSums, Share
    from ensemble_runtime.config.updates import Update, UpdatePhase, UpdateState

GOOD, OTHER, UNPROFILED, TOO_LARGE, CRASHING = (letter * 64 for letter in "abcde")
"""Model digests. Pods with the last one never become ready."""
BROKEN_TAG = "broken"
"""Pods with an image of this tag never become ready."""
GPU = "nvidia.com/gpu"
DRA_QUOTA = "gpu.nvidia.com.deviceclass.resource.k8s.io/devices"
_SOURCES = (
    *("ENSEMBLES", "PROFILES", "REVISIONS", "NODES", "SLICES", "PODS", "CLAIMS", "TEMPLATES"),
    *("CONFIG_MAPS", "SERVICES", "BUDGETS", "QUOTAS", "PRIORITY_CLASSES"),
)
SUCCEEDED = {"phase": "Succeeded", "containerStatuses": [{"name": "runtime", "state": {"terminated": {"exitCode": 0}}}]}
_START = datetime(2026, 1, 1, tzinfo=UTC)
_ROUND_SECONDS = 3.0
_MAX_ROUNDS = 60

Key = tuple[str, str, str]
"""Kind, namespace and name."""


def get_key(body: Body) -> Key:
    return body["kind"], body["metadata"].get("namespace", ""), body["metadata"]["name"]


def is_live(pod: Body) -> bool:
    return "deletionTimestamp" not in pod["metadata"]


def is_available(pod: Body) -> bool:
    conditions = pod.get("status", {}).get("conditions", ())
    return is_live(pod) and any((one["type"], one["status"]) == ("Ready", "True") for one in conditions)


def is_preflight_pod(pod: Body) -> bool:
    return pod["metadata"].get("labels", {}).get(labels.COMPONENT) == "preflight"


def get_model(pod: Body) -> str:
    """Return the digest of the model that a serving pod is to serve."""
    return Update.parse(pod["metadata"]["annotations"][labels.UPDATE].encode()).current.members["a"].sha256


def get_image(pod: Body) -> str:
    return pod["spec"]["containers"][0]["image"]


def _merge_patch(target: Body, patch: Body) -> Body:
    merged = dict(target)
    for name, value in patch.items():
        if value is None:
            merged.pop(name, None)
        else:
            merged[name] = _merge_patch(merged.get(name, {}), value) if isinstance(value, dict) else value
    return merged


class ApiServer:
    """The requests of `KubeClient`, on objects in memory. A deleted pod terminates until a kubelet removes it."""

    def __init__(self) -> None:
        self.seconds = 0.0
        self.version = 0
        self.objects: dict[Key, Body] = {}
        self.rejected_kinds: set[str] = set()
        """The kinds that the operator cannot write."""
        self.admit_pod: Callable[[Body], None] = lambda pod: None
        self.on_removal: Callable[[str, Body], None] = lambda verb, pod: None
        """Called before the operator deletes or evicts a pod."""

    @property
    def now(self) -> datetime:
        return _START + timedelta(seconds=self.seconds)

    def list_objects(self, kind: str, namespace: str | None = None) -> list[Body]:
        """Return the objects of a kind, the oldest first."""
        return [body for key, body in self.objects.items() if key[0] == kind and namespace in (None, key[1])]

    def store(self, body: Body) -> Body:
        before = self.objects.get(get_key(body))
        if before == body:
            return body
        self.version += 1
        identity = {"uid": f"uid-{self.version}", "creationTimestamp": self.now.isoformat()}
        if before is not None:
            identity = {name: before["metadata"][name] for name in identity}
        metadata = {"generation": 1} | body["metadata"] | identity | {"resourceVersion": str(self.version)}
        self.objects[get_key(body)] = body | {"metadata": metadata}
        return self.objects[get_key(body)]

    def update(self, body: Body, patch: Body) -> Body:
        return self.store(_merge_patch(self.objects[get_key(body)], patch))

    def remove(self, key: Key) -> None:
        if self.objects.pop(key, None) is not None:
            self.version += 1

    def terminate(self, pod: Body) -> Body:
        return self.update(pod, {"metadata": {"deletionTimestamp": self.now.isoformat()}})

    def _check_write(self, kind: str) -> None:
        if kind in self.rejected_kinds:
            raise KubeError(f"a webhook denied the {kind}", 400)

    async def list(self, resource: Resource, *, namespace: str = "", selector: str = "") -> Listing:
        return Listing(tuple(self.list_objects(resource.kind, namespace or None)), self.version)

    async def list_events(self, namespace: str, uid: str) -> tuple[Body, ...]:
        return tuple(event for event in self.list_objects("Event", namespace) if event["involvedObject"]["uid"] == uid)

    async def find_by_name(self, resource: Resource, namespace: str, name: str) -> Body | None:
        return self.objects.get((resource.kind, namespace, name))

    async def apply(self, body: Body, *, manager: str = labels.MANAGER, dry_run: bool = False, **_: Any) -> Body:
        self._check_write(body["kind"])
        exists = get_key(body) in self.objects
        if body["kind"] == "Pod" and not exists:
            self.admit_pod(body)
        if dry_run or body["kind"] == "Event":
            return body
        return self.update(body, body) if exists and body["kind"] == "Pod" else self.store(body)

    async def patch(self, resource: Resource, namespace: str, name: str, uid: str, fields: Body) -> Body | None:
        self._check_write(resource.kind)
        body = self.objects.get((resource.kind, namespace, name))
        if body is not None and resource is resources.ENSEMBLES:
            fields = _merge_patch(fields, {"metadata": {"generation": body["metadata"]["generation"] + 1}})
        return body and self.update(body, fields)

    async def apply_status(self, body: Body) -> Body:
        self._check_write(body["kind"])
        return self.store(self.objects[get_key(body)] | {"status": body["status"]})

    async def delete(self, resource: Resource, namespace: str, name: str, uid: str, **_: Any) -> Body | None:
        self._check_write(resource.kind)
        key = resource.kind, namespace, name
        if resource is resources.PODS and key in self.objects:
            self.on_removal("delete", self.objects[key])
            return self.terminate(self.objects[key])
        self.remove(key)
        return None

    async def evict(self, namespace: str, name: str, uid: str, *, dry_run: bool = False) -> None:
        if not dry_run:
            self.on_removal("evict", self.objects["Pod", namespace, name])
            self.terminate(self.objects["Pod", namespace, name])


class SimulatedCluster:
    """Nodes with one GPU each, which the device plugin or a DRA driver offers. Use it within `simulate_time`."""

    def __init__(self, gpus: int, *, dra: bool = False) -> None:
        self.api = ApiServer()
        self.api.admit_pod = self._admit_pod
        self.dra = dra
        self.quotas: dict[str, int] = {}
        self.agreement = 1.0
        """The share of rows on which a candidate agrees with the serving version."""
        self._users: dict[str, Key] = {}
        """The pod on each node's GPU."""
        self._claimed: set[Key] = set()
        """With DRA, the pods whose claims the quota has admitted."""
        for index in range(gpus):
            body = node(f"n{index}", gpus=0 if dra else 1)
            del body["metadata"]["namespace"]
            self.api.store(body)
            if dra:
                self.api.store(resource_slice(f"n{index}", count=1))
        self.api.store({"kind": "PriorityClass", "metadata": {"name": "high"}, "value": 1000})
        self.upgrade_operator("1")

    @contextmanager
    def simulate_time(self) -> Iterator[None]:
        """Make the operator read this cluster's clock."""
        clock = mock.Mock(now=lambda _: self.api.now)
        with mock.patch("time.monotonic", lambda: self.api.seconds), mock.patch.object(reconciler, "datetime", clock):
            yield

    def upgrade_operator(self, tag: str, **settings: Any) -> None:
        """Restart it with other default images and settings."""
        self.settings = Settings(
            runtime_image_onnx=f"runtime:{tag}-onnx", runtime_image_full=f"runtime:{tag}-full", **settings
        )
        self.restart_operator()

    def set_runtime_release(self, release: int | None) -> None:
        """Make the pods and revisions look like those of another release. With None, they record no runtime."""
        for body in (*self.api.list_objects("Pod"), *self.api.list_objects("ControllerRevision")):
            recorded = body["metadata"].get("annotations", {}).get(RUNTIME_ANNOTATION)
            if recorded is not None:
                runtime = None if release is None else json.dumps(json.loads(recorded) | {"release": release})
                self.api.update(body, {"metadata": {"annotations": {RUNTIME_ANNOTATION: runtime}}})

    def restart_operator(self) -> None:
        worker = InProcessScheduler()
        worker.scheduler.policy = TenantPolicy.from_settings(self.settings)
        sources = {getattr(resources, name): "" for name in _SOURCES}
        self.metrics = Metrics()
        self.operator = reconciler.Reconciler(self.settings, self.api, ObjectCache(), worker, self.metrics, sources)

    def add_ensemble(self, namespace: str, **spec: Any) -> None:
        """Add the namespace's only ensemble, which has its name, and the profiles of its models."""
        for digest in (GOOD, OTHER, TOO_LARGE, CRASHING):
            self.add_profile(namespace, digest)
        body = copy.deepcopy(ensemble(namespace, **{"devices": {"kinds": ["GPU"], "max": 1}} | spec))
        body["metadata"]["namespace"] = namespace
        self.api.store(body)

    def add_profile(self, namespace: str, digest: str) -> None:
        body = profile(memory_mib=90_000 if digest == TOO_LARGE else 1024)
        body["metadata"] |= {"namespace": namespace, "name": digest[0]}
        body["spec"]["model"]["sha256"] = digest
        self.api.store(body)

    def get_ensemble(self, namespace: str) -> Body:
        return self.api.objects["InferenceEnsemble", namespace, namespace]

    def get_condition(self, namespace: str, kind: str) -> Body:
        conditions = self.get_ensemble(namespace)["status"]["conditions"]
        return next((one for one in conditions if one["type"] == kind), {})

    def edit(self, namespace: str, *, model: str | None = None, weight: float | None = None, **spec: Any) -> None:
        """Patch an ensemble's spec, or the model or the weight of its member."""
        body = self.get_ensemble(namespace)
        member = body["spec"]["members"][0]
        if model is not None:
            member = _merge_patch(member, {"model": {"sha256": model}})
        if weight is not None:
            member = member | {"weight": weight}
        generation = body["metadata"]["generation"] + 1
        self.api.update(body, {"metadata": {"generation": generation}, "spec": {"members": [member], **spec}})

    def set_quota(self, namespace: str, gpus: int) -> None:
        self.quotas[namespace] = gpus
        self._update_quotas()

    def list_pods(self, namespace: str) -> list[Body]:
        """Return the serving pods of a namespace that are not terminating."""
        pods = filter(is_live, self.api.list_objects("Pod", namespace))
        return [pod for pod in pods if pod["metadata"]["labels"][labels.COMPONENT] == labels.SERVING]

    def add_competitor(self) -> None:
        """Add a pending pod of another workload, which takes any GPU that is or becomes free."""
        container = {"name": "main", "resources": {"requests": {} if self.dra else {GPU: "1"}}}
        metadata = {"namespace": "batch", "name": f"job-{self.api.version}"}
        self.api.store({"kind": "Pod", "metadata": metadata, "spec": {"containers": [container], "priority": 1000}})

    def list_idle_nodes(self) -> list[str]:
        """Return the schedulable nodes whose GPU no pod uses or waits for."""
        pods = self.api.list_objects("Pod")
        awaited = {self._get_pinned_node(pod) for pod in pods}
        return [name for name in self._list_free_nodes() if name not in awaited]

    def run_round(self) -> None:
        """Run one cycle of the operator, and then the other components of the cluster."""

        async def reconcile() -> None:
            await self.operator.list_all()
            await self.operator.cycle()

        terminating = [get_key(pod) for pod in self.api.list_objects("Pod") if not is_live(pod)]
        asyncio.run(reconcile())
        for key in terminating:
            self.remove_pod(key)
        self._schedule_pods()
        self._update_quotas()
        self._poll_pods()
        self.api.seconds += _ROUND_SECONDS

    def run_until_quiet(self, *, start_pods: bool = True) -> None:
        """Run rounds until they change nothing. Without `start_pods`, new pods stay unready."""
        quiet = 0
        for _ in range(_MAX_ROUNDS):
            before = self.api.version
            self.run_round()
            if start_pods:
                self.start_pods()
            quiet = quiet + 1 if self.api.version == before else 0
            if quiet == 3:  # an unschedulable pod counts as rejected after two rounds
                return
        raise AssertionError("the operator keeps writing")

    def start_pods(self) -> None:
        """Make the scheduled serving pods ready."""
        for _, namespace, _ in [key for key in self.api.objects if key[0] == "InferenceEnsemble"]:
            for pod in self.list_pods(namespace):
                crashes = get_model(pod) == CRASHING or BROKEN_TAG in get_image(pod)
                if "nodeName" in pod["spec"] and not is_available(pod) and not crashes:
                    ready = {"type": "Ready", "status": "True", "lastTransitionTime": self.api.now.isoformat()}
                    self.api.update(pod, {"status": {"conditions": [ready]}})

    def remove_pod(self, key: Key) -> None:
        self.api.remove(key)
        self.api.remove(("ResourceClaim", *key[1:]))
        self._claimed.discard(key)
        self._users = {name: user for name, user in self._users.items() if user != key}

    def _count_quota_used(self, namespace: str) -> int:
        if self.dra:
            return sum(key[1] == namespace for key in self._claimed)
        return sum(not is_preflight_pod(pod) for pod in self.api.list_objects("Pod", namespace))

    def _has_quota(self, namespace: str) -> bool:
        return namespace not in self.quotas or self._count_quota_used(namespace) < self.quotas[namespace]

    def _admit_pod(self, pod: Body) -> None:
        if not self.dra and not is_preflight_pod(pod) and not self._has_quota(pod["metadata"]["namespace"]):
            raise KubeError("exceeded quota: gpus", 403)

    def _update_quotas(self) -> None:
        resource = DRA_QUOTA if self.dra else f"requests.{GPU}"
        for namespace, hard in self.quotas.items():
            key = "ResourceQuota", namespace, "gpus"
            empty = {"kind": key[0], "metadata": {"namespace": namespace, "name": key[2]}}
            used = {resource: str(self._count_quota_used(namespace))}
            fields = {"spec": {"hard": {resource: str(hard)}}, "status": {"used": used}}
            self.api.store(self.api.objects.get(key, empty) | fields)

    def _list_free_nodes(self) -> list[str]:
        nodes = (body for body in self.api.list_objects("Node") if not body.get("spec", {}).get("unschedulable"))
        return [body["metadata"]["name"] for body in nodes if body["metadata"]["name"] not in self._users]

    def _get_pinned_node(self, pod: Body) -> str | None:
        annotations = pod["metadata"].get("annotations")
        return labels.parse_devices(annotations)[0].node if annotations else None

    def _schedule_pods(self) -> None:
        """Bind the pending pods, the oldest first."""
        for pod in self.api.list_objects("Pod"):
            key = get_key(pod)
            if "nodeName" in pod["spec"] or not is_live(pod):
                continue
            if is_preflight_pod(pod):
                self.api.update(pod, {"status": SUCCEEDED})
                continue
            if self.dra and self._has_quota(key[1]):
                self._claimed.add(key)
            has_claim = not self.dra or key in self._claimed
            nodes = [name for name in self._list_free_nodes() if self._get_pinned_node(pod) in (None, name)]
            if nodes and has_claim:
                self._bind(pod, nodes[0])
            else:
                unschedulable = {"type": "PodScheduled", "status": "False", "reason": "Unschedulable"}
                self.api.update(pod, {"status": {"phase": "Pending", "conditions": [unschedulable]}})

    def _bind(self, pod: Body, name: str) -> None:
        self._users[name] = get_key(pod)
        self.api.update(pod, {"spec": {"nodeName": name}, "status": {"phase": "Running", "conditions": []}})
        if self.dra:
            metadata = {field: pod["metadata"].get(field, {}) for field in ("namespace", "name", "labels")}
            metadata["ownerReferences"] = [{"kind": "Pod", "name": metadata["name"], "uid": pod["metadata"]["uid"]}]
            results = [{"driver": "gpu.nvidia.com", "pool": name, "device": "gpu-0"}]
            status = {"allocation": {"devices": {"results": results}}}
            self.api.store({"kind": "ResourceClaim", "metadata": metadata, "status": status})

    def _poll_pods(self) -> None:
        """Report that each pod has loaded its candidate, unless that crashes, and has analyzed it."""
        reports = {}
        for pod, _ in self.operator.list_updating_pods():
            update = Update.parse(pod.annotations[labels.UPDATE].encode())
            state = UpdateState(current=update.current.id)
            if update.candidate is not None:
                has_failed = update.candidate.members["a"].sha256 == CRASHING
                sums = AnalysisSums(rows=Share(total=5000, passed=int(5000 * self.agreement)))
                state = UpdateState(
                    current=update.current.id,
                    candidate=update.candidate.id,
                    phase=UpdatePhase.FAILED if has_failed else UpdatePhase.READY,
                    analysis=sums if update.analysis else None,
                )
            reports[pod.uid] = PodReport(state)
        self.operator.update_reports(reports)
