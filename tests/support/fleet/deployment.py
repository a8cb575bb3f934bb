"""The controllers of a Deployment and of its ReplicaSets, in a simulated fleet."""

from __future__ import annotations

import copy
import itertools
import math

from ensemble_operator.controller.kube.client import KubeError
from support.fleet.cluster import Fleet
from support.fleet.hardware import ZONE
from support.fleet.nodes import is_pinned
from support.sample_objects import Body
from support.simulated_cluster import is_available, is_live


class Deployment:
    """A Deployment in a namespace of its name, with a PodDisruptionBudget that allows one eviction at a time."""

    def __init__(self, fleet: Fleet, name: str, pod: Body, rollout: Body) -> None:
        """Take the template from an ensemble's `pod`, and the limits from its `spec.rollout`."""
        self._fleet = fleet
        self._name = name
        self._pod = pod
        self._rollout = rollout
        self._numbers = itertools.count()
        self._replicas = 0
        self._revision = ""
        self._templates: dict[str, Body] = {}
        self._sizes: dict[str, int] = {}
        """The replicas of each ReplicaSet, the oldest first."""

    def apply(self, replicas: int, image: str, memory: str | None) -> None:
        spec = copy.deepcopy(self._pod["spec"])
        del spec["nodeName"]
        if is_pinned(self._pod):
            del spec["affinity"]
        container = spec["containers"][0]
        container["image"] = image
        if memory is not None:
            container["resources"]["requests"]["memory"] = memory
            container["resources"]["limits"]["memory"] = memory
        self._replicas = replicas
        self._revision = f"{image}-{memory}"
        self._templates[self._revision] = spec
        # By default, kube-scheduler spreads the pods of a ReplicaSet.
        term = {"topologyKey": "kubernetes.io/hostname", "labelSelector": {"matchLabels": {"revision": self._revision}}}
        preferences = {"preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 100, "podAffinityTerm": term}]}
        spec.setdefault("affinity", {})["podAntiAffinity"] = preferences
        spec["topologySpreadConstraints"] = [term | {"topologyKey": ZONE}]
        self._sizes.setdefault(self._revision, 0)
        budget = {"minAvailable": replicas - 1, "selector": {"matchLabels": {"app": self._name}}}
        metadata = {"namespace": self._name, "name": self._name}
        self._fleet.api.store({"kind": "PodDisruptionBudget", "metadata": metadata, "spec": budget})

    def list_endpoints(self) -> list[Body]:
        return list(filter(is_available, self._fleet.api.list_objects("Pod", self._name)))

    def step(self) -> None:
        if self._rollout.get("strategy") == "Recreate":
            self._recreate()
        else:
            self._roll()
        for revision, size in self._sizes.items():
            self._scale_replica_set(revision, size)

    def _list_pods(self, revision: str) -> list[Body]:
        pods = self._fleet.api.list_objects("Pod", self._name)
        return [pod for pod in pods if pod["metadata"]["labels"]["revision"] == revision]

    def _count_available(self, revision: str) -> int:
        return sum(map(is_available, self._list_pods(revision)))

    def _list_old_revisions(self) -> list[str]:
        return [revision for revision in self._sizes if revision != self._revision]

    def _recreate(self) -> None:
        old = self._list_old_revisions()
        self._sizes |= dict.fromkeys(old, 0)
        if not any(map(self._list_pods, old)):
            self._sizes[self._revision] = self._replicas

    def _roll(self) -> None:
        new = self._revision
        max_surge = self._rollout.get("maxSurge", math.ceil(self._replicas / 4))
        min_available = self._replicas - self._rollout.get("maxUnavailable", self._replicas // 4)
        spare = max(0, self._replicas + max_surge - sum(self._sizes.values()))
        self._sizes[new] = min(self._replicas, self._sizes[new] + spare)

        # Old pods stop only as far as the available new ones make up for them, and the unready ones first.
        old = self._list_old_revisions()
        removable = sum(self._sizes[revision] for revision in old) + self._count_available(new) - min_available
        for keeps_available in (True, False):
            for revision in old:
                kept = self._count_available(revision) if keeps_available else 0
                count = max(0, min(removable, self._sizes[revision] - kept))
                self._sizes[revision] -= count
                removable -= count

    def _scale_replica_set(self, revision: str, size: int) -> None:
        live = filter(is_live, self._list_pods(revision))
        pods = sorted(live, key=lambda pod: (not is_available(pod), "nodeName" not in pod["spec"]))
        for pod in pods[size:]:
            self._fleet.api.terminate(pod)
        for _ in range(size - len(pods)):
            pod = self._build_pod(revision)
            try:
                self._fleet.api.admit_pod(pod)
            except KubeError:
                return
            self._fleet.api.store(pod)

    def _build_pod(self, revision: str) -> Body:
        # Only its owner lets an autoscaler evict the pod, as for any Deployment whose volumes are disposable.
        annotations = self._pod["metadata"]["annotations"]
        metadata = {
            "namespace": self._name,
            "name": f"{self._name}-{next(self._numbers)}",
            "labels": {"app": self._name, "revision": revision},
            "annotations": {key: value for key, value in annotations.items() if key.endswith("local-volumes")},
            "ownerReferences": [{"kind": "ReplicaSet", "controller": True}],
        }
        return {"kind": "Pod", "metadata": metadata, "spec": self._templates[revision]}
