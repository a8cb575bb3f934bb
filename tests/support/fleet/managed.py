"""What a managed cluster adds to a fleet: a node autoscaler, a queue, the Eviction API and slow downloads."""

from __future__ import annotations

import itertools
import math
from collections.abc import Collection
from dataclasses import dataclass

from support.fleet.cluster import Fleet
from support.fleet.hardware import A100, GPU, ZONE
from support.fleet.nodes import get_amount, is_pinned
from support.sample_objects import Body
from support.simulated_cluster import is_available, is_live
from support.testbed.scale_down import KARPENTER, ScaleDownRules

NODE_MIB = (16 * 1024, 128 * 1024)
"""The memory of the autoscaler's two kinds of nodes. It adds the first that fits a pod."""
_UNNEEDED_SECONDS = 60
_DRAIN_SECONDS = 1500
"""The timeout of a drain. It outlasts the progress deadline, for which an eviction may wait for a replacement."""
SPOT = {"karpenter.sh/capacity-type": "spot"}
_NOTICE_SECONDS = 120
_PLATFORM = {"kubernetes.io/os": "linux", "kubernetes.io/arch": "amd64"}


@dataclass
class _Drain:
    node: str
    starts: float
    ends: float
    only_uid: str | None = None
    """Set if one pod is evicted, and its node stays schedulable."""
    maintenance_seconds: float = 0.0
    """The time for which the node stays cordoned once it is empty."""
    is_reclaimed: bool = False
    """Whether the node vanishes at the end, even with pods."""


def _is_unschedulable(pod: Body) -> bool:
    return any(one.get("reason") == "Unschedulable" for one in pod.get("status", {}).get("conditions", ()))


class ManagedCluster:
    """Acts after each round of a fleet, whose nodes all have the same number of cores and of GPUs."""

    def __init__(
        self, fleet: Fleet, cores: int, rules: ScaleDownRules | None, node_seconds: float = 90, gpus: int = 0
    ) -> None:
        """Without `rules`, the cluster has no autoscaler. With them, a new node takes `node_seconds`."""
        self.fleet = fleet
        self.download_seconds = 0.0
        self.queue_millis = math.inf
        """The quota of a queue such as Kueue, which gates the pods beyond it."""
        self.may_scale_down = True
        self.forbidden_nodes: set[str] = set()
        """The nodes of another team, which no autoscaler manages."""
        self.has_timed_out = False
        """Whether one of the last drains or evictions has left a pod on its node."""
        self.lost_endpoints = 0
        """The pods that were still ready when the last spot node vanished."""
        self.zones = 0
        """The number of zones, over which new nodes are dealt out."""
        self.node_labels = rules.node_labels if rules else {}
        self._cores = cores
        self._gpus = gpus
        self._rules = rules
        self._node_seconds = node_seconds
        self._numbers = itertools.count()
        self._orders: dict[str, tuple[float, int]] = {}
        """By the UID of a pod, when its node joins, and the node's memory."""
        self._admitted: set[str] = set()
        self._drains: list[_Drain] = []
        self._returns: dict[str, float] = {}
        """When each node's maintenance ends."""
        self._changed_at = 0.0
        self._bind = fleet.nodes.schedule
        fleet.nodes.schedule = self._schedule
        fleet.after_round = self.step

    @property
    def is_at_rest(self) -> bool:
        is_busy = self._orders or self._drains or self._returns
        return not is_busy and self._choose_unneeded_node() is None

    def add_node(self, memory_mib: int = NODE_MIB[0]) -> None:
        labels = self.fleet.api.node_selector | self.node_labels
        number = next(self._numbers)
        if self.zones:
            labels[ZONE] = f"zone-{number % self.zones}"
        self._add_machine(f"node-{number}", memory_mib, labels)
        self._changed_at = self.fleet.api.seconds

    def confine(self, forbidden_nodes: int) -> None:
        """Add nodes of another team, and let admission confine pods to the nodes that are added later."""
        self.fleet.api.node_selector = {"team": "ours"}
        self.forbidden_nodes = {f"foreign-{index}" for index in range(forbidden_nodes)}
        for name in sorted(self.forbidden_nodes):
            self._add_machine(name, NODE_MIB[0], {"team": "others"})

    def list_nodes(self) -> list[str]:
        """Return the nodes that the pods may use."""
        return [name for name in self.fleet.nodes.machines if name not in self.forbidden_nodes]

    def fill_nodes(self) -> None:
        """Give all their free cores and GPUs to another team's pods."""
        for name in self.list_nodes():
            pods = self._list_pods_on(name)
            millis = 1000 * self._cores - sum(get_amount(pod, "cpu") for pod in pods)
            gpus = self._gpus - sum(get_amount(pod, GPU) for pod in pods)
            if millis:
                self.fleet.add_foreign_pod(name, gpus=gpus, cores=millis / 1000)

    def list_nodes_with_capacity(self, pod: Body, excluded: Collection[str]) -> list[str]:
        """Return the other nodes on which a copy of a pod could start."""
        nodes = self.fleet.nodes
        names = []
        for name in self.list_nodes():
            machine = nodes.machines[name]
            has_gpus = get_amount(pod, GPU) <= len(nodes.list_free_gpus(machine))
            has_capacity = has_gpus and nodes.has_capacity(machine, get_amount(pod, "cpu"), get_amount(pod, "memory"))
            if has_capacity and name not in excluded:
                names.append(name)
        return names

    def remove_other_teams(self) -> None:
        for pod in self.fleet.api.list_objects("Pod", "batch"):
            self.fleet.nodes.remove_pod(pod)

    def has_budget(self, pod: Body) -> bool:
        """Return whether the PodDisruptionBudgets allow the eviction of a pod."""
        namespace = pod["metadata"]["namespace"]
        ready = list(filter(is_available, self.fleet.api.list_objects("Pod", namespace)))
        for budget in self.fleet.api.list_objects("PodDisruptionBudget", namespace):
            selector = budget["spec"]["selector"]["matchLabels"].items()
            selected = [other for other in ready if selector <= other["metadata"]["labels"].items()]
            if pod in selected and len(selected) <= budget["spec"]["minAvailable"]:
                return False
        return True

    def evict(self, pod: Body) -> None:
        """Begin to evict one pod without a cordon or a taint, as the descheduler does."""
        now = self.fleet.api.seconds
        self._begin_drain(_Drain(pod["spec"]["nodeName"], now, now + _DRAIN_SECONDS, pod["metadata"]["uid"]))

    def drain(self, node: str, maintenance_seconds: float = 0) -> None:
        """Begin to drain a node as kubectl does, which evicts right after it cordons. The node then returns."""
        now = self.fleet.api.seconds
        self.fleet.cordon(node)
        self._begin_drain(_Drain(node, now, now + _DRAIN_SECONDS, maintenance_seconds=maintenance_seconds))

    def reclaim(self, node: str) -> None:
        """Give a spot node its notice. Karpenter taints it, and evicts its pods until the machine is gone."""
        now = self.fleet.api.seconds
        self._taint(node, KARPENTER.taint)
        self._begin_drain(_Drain(node, now, now + _NOTICE_SECONDS, is_reclaimed=True))

    def expire(self, node: str) -> None:
        """Begin to end a node as Karpenter does at `expireAfter`: it taints the node and evicts in the same step."""
        self._taint_and_drain(node, KARPENTER.taint, KARPENTER.delay_seconds, _DRAIN_SECONDS)

    def step(self) -> None:
        if self._rules is not None:
            self._scale_up()
        for node, due in list(self._returns.items()):
            if due <= self.fleet.api.seconds:
                del self._returns[node]
                self.fleet.cordon(node, is_cordoned=False)
        if self._drains or self._returns:
            for drain in list(self._drains):
                self._continue_drain(drain)
        elif self.fleet.api.seconds >= self._changed_at + _UNNEEDED_SECONDS:
            self._scale_down()

    def _add_machine(self, name: str, memory_mib: int, labels: dict[str, str]) -> None:
        gpu = A100 if self._gpus else None
        self.fleet.add_node(name, gpu, self._gpus, cores=self._cores, memory_mib=memory_mib, labels=_PLATFORM | labels)

    def _list_pods_on(self, node: str) -> list[Body]:
        return [pod for pod in self.fleet.api.list_objects("Pod") if pod["spec"].get("nodeName") == node]

    def _schedule(self, pod: Body) -> None:
        if not self._admit(pod):
            gated = {"type": "PodScheduled", "status": "False", "reason": "SchedulingGated"}
            self.fleet.api.update(pod, {"status": {"phase": "Pending", "conditions": [gated]}})
            return
        self._bind(pod)
        if container := self.fleet.nodes.containers.get(pod["metadata"]["uid"]):
            container.due += self.download_seconds

    def _admit(self, pod: Body) -> bool:
        uid = pod["metadata"]["uid"]
        namespace = pod["metadata"]["namespace"]
        pods = self.fleet.api.list_objects("Pod", namespace)
        used = sum(get_amount(other, "cpu") for other in pods if other["metadata"]["uid"] in self._admitted)
        if namespace == "batch" or used + get_amount(pod, "cpu") <= self.queue_millis:
            self._admitted.add(uid)
        return uid in self._admitted

    def _scale_up(self) -> None:
        now = self.fleet.api.seconds
        for pod in self.fleet.api.list_objects("Pod"):
            sizes = [size for size in NODE_MIB if get_amount(pod, "memory") <= size * 2**20]
            if sizes and _is_unschedulable(pod) and is_live(pod) and not is_pinned(pod):
                self._orders.setdefault(pod["metadata"]["uid"], (now + self._node_seconds, sizes[0]))
        for uid, (due, size) in list(self._orders.items()):
            if due <= now:
                del self._orders[uid]
                self.add_node(size)

    def _choose_unneeded_node(self) -> str | None:
        if self._rules is None or not self.may_scale_down:
            return None
        api = self.fleet.api
        nodes = [api.objects["Node", "", name] for name in self.list_nodes()]
        return self._rules.choose_node(nodes, api.list_objects("Pod"), self.has_budget)

    def _scale_down(self) -> None:
        node = None if self._orders else self._choose_unneeded_node()
        if node is not None:
            self._taint_and_drain(node, self._rules.taint, self._rules.delay_seconds, self._rules.eviction_seconds)

    def _taint(self, node: str, key: str) -> None:
        taint = {"key": key, "effect": "NoSchedule"}
        self.fleet.api.update(self.fleet.api.objects["Node", "", node], {"spec": {"taints": [taint]}})

    def _taint_and_drain(self, node: str, key: str, delay_seconds: float, eviction_seconds: float) -> None:
        self._taint(node, key)
        starts = self.fleet.api.seconds + delay_seconds
        self._begin_drain(_Drain(node, starts, starts + eviction_seconds))

    def _begin_drain(self, drain: _Drain) -> None:
        if not self._drains:
            self.has_timed_out = False
        self._drains.append(drain)
        self._continue_drain(drain)

    def _continue_drain(self, drain: _Drain) -> None:
        now = self.fleet.api.seconds
        pods = [pod for pod in self._list_pods_on(drain.node) if pod["metadata"]["namespace"] != "batch"]
        pods = [pod for pod in pods if drain.only_uid in (None, pod["metadata"]["uid"])]
        if pods and now < drain.ends:
            if now >= drain.starts:
                for pod in pods:
                    self._request_eviction(pod)
            return
        self._end_drain(drain, pods)

    def _end_drain(self, drain: _Drain, pods: list[Body]) -> None:
        now = self.fleet.api.seconds
        if drain.is_reclaimed:
            self.lost_endpoints = sum(map(is_available, pods))
            pods = []
        self.has_timed_out |= bool(pods)
        if drain.maintenance_seconds and not pods:
            self._returns[drain.node] = now + drain.maintenance_seconds
        elif pods or drain.only_uid or self.fleet.nodes.machines[drain.node].is_cordoned:
            self.fleet.cordon(drain.node, is_cordoned=False)  # this also removes the taint
        else:
            self.fleet.remove_node(drain.node)
            if self._rules is None or not self.fleet.nodes.machines:  # a fixed size, or a minimum of one node
                self.add_node()
        self._drains.remove(drain)
        self._changed_at = now

    def _request_eviction(self, pod: Body) -> None:
        """The API server calls webhooks before it checks the budgets."""
        if is_live(pod) and self.fleet.admits_eviction(pod) and self.has_budget(pod):
            self.fleet.api.terminate(pod)
