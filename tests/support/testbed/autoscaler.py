"""A simulated autoscaler for KWOK nodes. A pool grows for unschedulable pods and shrinks when idle.

Like Cluster Autoscaler, it knows only each pool's node template. A pod gets a node if its selector, affinity,
tolerations and requests fit the template. `matchFields` never fits an unnamed node, and Karpenter rejects it.
"""

from __future__ import annotations

import copy
import threading
import time
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from types import TracebackType
from typing import Any, Self

from ensemble_operator.inventory.node import parse_resource_list
from ensemble_operator.inventory.usage import parse_pod_usage
from support.testbed.client import Manifest
from support.testbed.kwok import Kwok

_PERIOD = 0.2


@dataclass
class Group:
    """A pool of identical nodes."""

    name: str
    template: Manifest
    """The node template."""
    most: int = 10
    comes: Manifest | None = None
    """The node that is really created, if it differs from the template."""
    publishes: Callable[[str], Manifest] | None = None
    """The ResourceSlice that the DRA driver of such a node publishes, by the node's name."""
    nodes: list[str] = field(default_factory=list)


class Autoscaler:
    """A context manager that polls pods and nodes several times per second."""

    def __init__(self, kwok: Kwok, *groups: Group, idle_seconds: float = 2.0) -> None:
        """Create the autoscaler. It removes a node that has been empty for `idle_seconds`."""
        self.kwok, self.groups, self.idle_seconds = kwok, groups, idle_seconds
        self.refused: dict[str, str] = {}
        """The pods that fit no pool, with the reason for the last pool."""
        self._idle: dict[str, float] = {}
        self._made = 0
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._stop.set()
        self._thread.join()
        self.kwok.remove(name for group in self.groups for name in group.nodes)

    def _run(self) -> None:
        while not self._stop.wait(_PERIOD):
            pods = [pod for pod in self.kwok.plane.admin.items("/api/v1/pods") if _alive(pod)]
            self._grow([pod for pod in pods if _unplaced(pod)])
            self._shrink({pod["spec"]["nodeName"] for pod in pods if pod["spec"].get("nodeName")})

    def _grow(self, waiting: list[Manifest]) -> None:
        """Add nodes for the pending pods, unless a new node is still waiting for its pods."""
        joined = {name for group in self.groups for name in group.nodes} & self._idle.keys()
        planned: list[tuple[Group, Counter[str]]] = []
        for pod in waiting:
            needs, reason = Counter(_requests(pod)), "there is no pool"
            if any(_take(left, needs) for group, left in planned if refusal(pod, group.template) is None):
                continue
            for group in self.groups:
                reason = refusal(pod, group.template) or ""
                room = Counter(parse_resource_list(group.template["status"]["allocatable"]))
                if not reason and not _take(room, needs):
                    reason = "it is larger than a node"
                if not reason and len(group.nodes) + sum(g is group for g, _ in planned) >= group.most:
                    reason = "the pool is at its largest"
                if not reason:
                    planned.append((group, room))
                    break
            if reason:
                self.refused[pod["metadata"]["name"]] = reason
        for group, _ in [] if joined else planned:
            self._add(group)

    def _add(self, group: Group) -> None:
        self._made += 1
        body = copy.deepcopy(group.comes or group.template)
        name = f"{group.name}-{self._made}"
        body["metadata"]["name"] = body["metadata"]["labels"]["kubernetes.io/hostname"] = name
        group.nodes.append(name)
        self._idle[name] = time.monotonic()
        if group.publishes is not None:
            self.kwok.plane.admin.create(group.publishes(name))
        self.kwok.add(body)

    def _shrink(self, used: set[str]) -> None:
        now = time.monotonic()
        for group in self.groups:
            for name in list(group.nodes):
                if name in used:
                    self._idle.pop(name, None)
                elif now - self._idle.setdefault(name, now) > self.idle_seconds:
                    group.nodes.remove(name)
                    del self._idle[name]
                    self.kwok.remove([name])


def refusal(pod: Manifest, node: Manifest) -> str | None:
    """Return why a pod does not fit a node, or None if it fits."""
    spec, labels = pod["spec"], node["metadata"]["labels"]
    for key, value in (spec.get("nodeSelector") or {}).items():
        if labels.get(key) != value:
            return f"its node selector wants {key}={value}"
    affinity = (spec.get("affinity") or {}).get("nodeAffinity") or {}
    terms = (affinity.get("requiredDuringSchedulingIgnoredDuringExecution") or {}).get("nodeSelectorTerms") or ()
    if any(term.get("matchFields") for term in terms):
        return "matchFields is not supported"
    if terms and not any(_matches(term, labels) for term in terms):
        return "its affinity wants another node"
    for taint in node["spec"].get("taints") or () if "spec" in node else ():
        if not any(_tolerates(toleration, taint) for toleration in spec.get("tolerations") or ()):
            return f"it does not tolerate {taint['key']}"
    return None


def _matches(term: Mapping[str, Any], labels: Mapping[str, str]) -> bool:
    return all(e["operator"] == "In" and labels.get(e["key"]) in e["values"] for e in term["matchExpressions"])


def _tolerates(toleration: Mapping[str, str], taint: Mapping[str, str]) -> bool:
    if toleration.get("key") not in (None, taint["key"]) or toleration.get("effect") not in (None, taint["effect"]):
        return False
    return toleration.get("operator") == "Exists" or toleration.get("value", "") == taint.get("value", "")


def _alive(pod: Manifest) -> bool:
    return "deletionTimestamp" not in pod["metadata"] and pod["status"].get("phase") not in ("Succeeded", "Failed")


def _unplaced(pod: Manifest) -> bool:
    said = {c["type"]: (c["status"], c.get("reason")) for c in pod["status"].get("conditions") or ()}
    return said.get("PodScheduled") == ("False", "Unschedulable")


def _requests(pod: Manifest) -> Mapping[str, int]:
    placed = {**pod, "spec": {**pod["spec"], "nodeName": "any"}}
    use = parse_pod_usage(placed)
    return use.requests if use is not None else {}


def _take(left: Counter[str], needs: Counter[str]) -> bool:
    if any(left[resource] < count for resource, count in needs.items()):
        return False
    left.subtract(needs)
    return True
