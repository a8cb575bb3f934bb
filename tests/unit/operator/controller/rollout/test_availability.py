"""Under random cluster events, the operator does not take down a serving ensemble."""

from __future__ import annotations

import json
import math
import random
from datetime import UTC, datetime

import pytest

from ensemble_operator.api.ensemble import InferenceEnsemble
from ensemble_operator.controller.kube.records import parse_record
from ensemble_operator.controller.kube.resources import ENSEMBLES, PODS
from ensemble_operator.controller.rollout.diff import ObservedObjects
from ensemble_operator.controller.rollout.strategy import IN_PLACE
from ensemble_operator.controller.scheduler.cycle import Scheduler
from ensemble_operator.manifests.labels import IN_SERVICE, SHARD
from support.preflight import compute_changes_after_preflight
from support.sample_objects import A100, IMAGES, L4, Body, cluster_state, ensemble, make_object, node, pool, profile

GPU = "nvidia.com/gpu"
READY = {"type": "Ready", "status": "True"}
NOW = datetime(2026, 1, 1, tzinfo=UTC)
EVENTS = ("plugin_away", "plugin_back", "restart", "cordon", "node_comes", "scale", "edit", "pod_dies", "measured")


class ChaosCluster:
    """Two ensembles, two single-GPU nodes, and a pool whose nodes may have other GPUs than configured."""

    def __init__(self, seed: int) -> None:
        self.random, self.made = random.Random(seed), 0
        self.objects: dict[tuple[str, str], Body] = {}
        self.services: dict[str, Body] = {}
        self.scheduler, self.pool_shapes = Scheduler(600 * 2**20, {}), ""
        slow = profile("cpu-1")
        slow["spec"]["points"] = [{"batchSize": 1, "seconds": 0.1, "memoryMib": 512}]
        self.put(profile(), slow, node("n0"), node("n1"))
        for name in ("one", "two"):
            choice = self.random.choice([{}, {"max": 1}, {"kinds": ["GPU"]}])
            self.put(
                ensemble(name, self.random.choice(["a", "ab"]), replicas=self.random.choice([1, 2]), devices=choice)
            )

    def put(self, *bodies: Body) -> None:
        self.objects |= {(body["kind"], body["metadata"]["name"]): body for body in bodies}

    def all(self, kind: str) -> list[Body]:
        return [body for (own, _), body in sorted(self.objects.items()) if own == kind]

    def pods(self, name: str) -> list[Body]:
        return [pod for pod in self.all("Pod") if pod["metadata"]["labels"]["ensembles.dev/ensemble"] == name]

    def serving(self, name: str) -> list[Body]:
        """Return the ready pods that the Service selects."""
        chosen = self.services.get(name, {"none": ""}).items()
        pods = (pod for pod in self.pods(name) if chosen <= pod["metadata"]["labels"].items())
        return [pod for pod in pods if READY in pod["status"].get("conditions", ())]

    def cycle(self) -> dict[str, set[str]]:
        """Run one cycle, and return by ensemble the reasons for which ready pods were deleted."""
        static = {("n", "pools"): {"pools.yaml": json.dumps([pool()])}}
        state = cluster_state(*self.objects.values(), static_inventory=static, pool_shapes=self.pool_shapes)
        decisions = self.scheduler(state, math.inf)
        self.pool_shapes = decisions.overview.pool_shapes
        ended: dict[str, set[str]] = {}
        for body in self.all("InferenceEnsemble"):
            name, record = body["metadata"]["name"], parse_record(ENSEMBLES, body)
            manifest = InferenceEnsemble.model_validate(record.manifest())
            there = ObservedObjects(
                {pod["metadata"]["name"]: parse_record(PODS, pod).own for pod in self.pods(name)}, {}
            )
            now = compute_changes_after_preflight(record, manifest, decisions.ensembles["n", name], there, IMAGES, NOW)
            for pod in now.traffic.add:
                self.objects["Pod", pod]["metadata"]["labels"] |= IN_SERVICE
            for pod in now.traffic.remove:
                del self.objects["Pod", pod]["metadata"]["labels"][SHARD]
            for removal in now.remove:
                del self.objects["Pod", removal.pod.name]
                ended.setdefault(name, set()).update({removal.reason} if removal.pod.ready else ())
            for one in now.apply:
                if (one["kind"], one["metadata"]["name"]) == ("Service", name):
                    self.services[name] = one["spec"]["selector"]
                if one["kind"] == "Pod":
                    self.made += 1
                    born = {"uid": f"pod-{self.made}", "creationTimestamp": f"2026-01-01T00:{self.made:02}:00Z"}
                    one["metadata"] |= make_object("Pod", one["metadata"]["name"])["metadata"] | born
                    self.put(one | {"status": {"phase": "Pending"}})
        return ended

    def schedule(self) -> None:
        """Randomly bind some pods to a node with a free GPU, and mark some as ready."""
        for pod in self.all("Pod"):
            if self.random.random() < 0.3:
                continue
            if "nodeName" in pod["spec"]:
                self.put(pod | {"status": {"phase": "Running", "conditions": [READY]}})
            elif (home := next((n for n in self.all("Node") if self.accepts(n, pod)), None)) is not None:
                spec = pod["spec"] | {"nodeName": home["metadata"]["name"]}
                self.put(pod | {"spec": spec, "status": {"phase": "Running"}})

    def accepts(self, home: Body, pod: Body) -> bool:
        name, asked = home["metadata"]["name"], requested(pod)
        there = [other for other in self.all("Pod") if other["spec"].get("nodeName") == name]
        node_affinity = pod["spec"].get("affinity", {}).get("nodeAffinity", {})
        if affinity := node_affinity.get("requiredDuringSchedulingIgnoredDuringExecution"):
            chosen = affinity["nodeSelectorTerms"][0]["matchFields"][0]["values"] == [name]
        else:
            chosen = pod["spec"].get("nodeSelector", {}).items() <= home["metadata"]["labels"].items()
        free = int(home["status"]["allocatable"].get(GPU, "0")) - sum(map(requested, there))
        return chosen and free >= asked and not home.get("spec", {}).get("unschedulable")

    def inject(self, event: str) -> None:
        home, body = self.random.choice(self.all("Node")), self.random.choice(self.all("InferenceEnsemble"))
        match event:
            case "plugin_away" | "plugin_back":
                count = "1" if event == "plugin_back" else "0"
                status = home["status"] | {"allocatable": home["status"]["allocatable"] | {GPU: count}}
                self.put(home | {"status": status})
            case "restart":
                self.scheduler = Scheduler(600 * 2**20, {})
            case "cordon":
                self.put(home | {"spec": {"unschedulable": self.random.random() < 0.5}})
            case "node_comes" if any("nodeSelector" in pod["spec"] for pod in self.all("Pod")):
                type_, memory = self.random.choice([(A100, 40_960), (L4, 23_000)])
                self.put(node(f"came-{len(self.all('Node'))}", type_, memory=memory, pool="a100"))
            case "scale" | "edit":
                change = {"replicas": self.random.choice([1, 2])}
                change = change if event == "scale" else {"serving": {"maxBodyMib": self.random.randint(65, 90)}}
                self.put(body | {"spec": body["spec"] | change})
            case "pod_dies" if pods := self.all("Pod"):
                del self.objects["Pod", self.random.choice(pods)["metadata"]["name"]]
            case "measured":
                self.put(profile(L4))


def requested(pod: Body) -> int:
    return sum(int(one["resources"]["requests"].get(GPU, "0")) for one in pod["spec"]["containers"])


@pytest.mark.parametrize("seed", [0, 2, 5, 14, 17])
def test_last_serving_pod_is_deleted_only_for_an_in_place_rollout(seed: int) -> None:
    cluster = ChaosCluster(seed)
    for _ in range(25):
        event = cluster.random.choice(EVENTS)
        cluster.inject(event)
        before = {name: cluster.serving(name) for name in ("one", "two")}
        ended = cluster.cycle()
        for name, pods in before.items():
            if pods and not cluster.serving(name):
                assert ended.get(name) == {IN_PLACE}, (event, ended)
        cluster.schedule()
