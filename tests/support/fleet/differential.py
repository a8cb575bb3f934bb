"""Gives one random history to an ensemble and to a Deployment of the same pod, each in a cluster of its own.

Each step sets up obstacles, makes one change, and waits for the result. It then removes the obstacles, and undoes an
edit that has not completed on both sides, so that the next step begins with equal specs.

An eviction must do better than a Deployment's: it leaves no gap while another node has capacity, even if the leader
changes. Only a budget may block it, and only where the Deployment's does.
"""

from __future__ import annotations

import asyncio
import math
import random
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace

from ensemble_operator.manifests.labels import parse_devices
from support.fleet.cluster import Fleet
from support.fleet.deployment import Deployment
from support.fleet.hardware import A100, ZONE, Model
from support.fleet.invariants import InvariantError
from support.fleet.managed import SPOT, ManagedCluster
from support.fleet.nodes import MISTYPED_IMAGE, get_amount, is_pinned
from support.sample_objects import Body
from support.simulated_cluster import get_image
from support.testbed.scale_down import CLUSTER_AUTOSCALER, KARPENTER, ScaleDownRules

NAME = "model"
PLAIN_SEEDS = frozenset({*range(7, 13), 28, 37, 52, 61, 100, 105, 435, 577})
"""These have found faults on CPU nodes without admission, and keep those histories."""
REGRESSION_SEEDS = frozenset(
    {224, 290, 1042, 1050, 1466, 2355, 5003, 6077, 6126, 7133, 92202, 92398, 124163, 135055, 135279, 150156}
)
"""These have found faults without `_add_maintenance`, and keep those histories."""
_EVICTIONS = ("evict", "drain", "expire", "drain two", "reclaim")
_MAINTENANCE_SECONDS = 240
_HANDOVER_ROUNDS = 2
_STEPS = 4
_ROUND_SECONDS = 10
_MAX_ROUNDS = 300
_STUCK_ROUNDS = 100
"""The rounds without any change of a pod after which a side is stuck. They exceed the progress deadline."""
_ROLLOUTS = (
    {},
    {},
    {"maxUnavailable": 0},
    {"maxUnavailable": 1},
    {"maxSurge": 1, "maxUnavailable": 0},
    {"maxSurge": 1, "maxUnavailable": 1},
    {"maxSurge": 0, "maxUnavailable": 1},
    {"strategy": "Recreate"},
)
_LARGE_MEMORY = "20Gi"
"""Only the larger kind of node has this."""


@dataclass(frozen=True)
class Spec:
    replicas: int
    image: str = "runtime:0"
    memory: str | None = None


@dataclass(frozen=True)
class Setting:
    """What stays the same throughout a history."""

    rules: ScaleDownRules | None
    node_seconds: int
    node_cores: int
    pod_cores: int
    rollout: Body
    node_gpus: int = 0
    """If the nodes have GPUs, each pod takes one."""
    is_karpenter_pool: bool = False
    """Whether a fixed number of GPU nodes belongs to Karpenter."""
    spare_nodes: int = 0
    forbidden_nodes: int = 0
    """The nodes from which a selector that admission adds keeps the pods."""
    zones: int = 0
    is_spot: bool = False
    has_standby: bool = False


@dataclass(frozen=True)
class Step:
    change: str
    spec: Spec
    are_nodes_full: bool
    limit: str | None
    """The quota or the queue that leaves capacity for only `spare_pods`."""
    spare_pods: int
    download_seconds: int
    restart_round: int
    """The round in which the operator restarts."""
    outage: str | None = None
    """Where the device plugin is down: on "all" nodes, or on the "home" of the oldest pod."""
    second_drain_round: int = 0
    """With "drain two", the round in which the drain of the second node begins."""
    handover: str | None = None
    """How the leader goes from `restart_round` on: it is "evicted", or it "crashes"."""


@dataclass(frozen=True)
class Result:
    has_gap: bool
    endpoints: int
    is_updated: bool
    is_blocked: bool = False
    """Whether the evictions of the step have timed out."""
    drained_pods: int = 0
    could_move: bool = False
    """Whether a replacement for the oldest pod could start on another node."""
    fewest_endpoints: int = 0
    lost_endpoints: int = 0
    """See `ManagedCluster.lost_endpoints`."""
    has_lost_spread: bool = False
    """Whether the replicas are less evenly spread over zones, although they could have stayed in theirs."""


class _Side:
    """A cluster with one workload."""

    def __init__(self, fleet: Fleet, setting: Setting) -> None:
        self.fleet = fleet
        self.setting = setting
        self.cluster = ManagedCluster(fleet, setting.node_cores, setting.rules, setting.node_seconds, setting.node_gpus)
        if setting.is_karpenter_pool:
            self.cluster.node_labels = KARPENTER.node_labels
        if setting.is_spot:
            self.cluster.node_labels = self.cluster.node_labels | SPOT
        self.cluster.zones = setting.zones
        if setting.forbidden_nodes:
            self.cluster.confine(setting.forbidden_nodes)
        pods_per_node = setting.node_gpus or setting.node_cores // setting.pod_cores
        for _ in range(1 if setting.rules else math.ceil(4 / pods_per_node) + setting.spare_nodes):
            self.cluster.add_node()

    def apply(self, spec: Spec) -> None:
        raise NotImplementedError

    def list_endpoints(self) -> list[Body]:
        raise NotImplementedError

    def run_round(self) -> None:
        raise NotImplementedError

    def disturb(self, step: Step, rounds: int) -> None:
        """Act on the workload's controller, before the round that follows this many of the step."""

    def take(self, step: Step) -> Result:
        """Set up the obstacles of a step, and make its change."""
        self.cluster.may_scale_down = False
        self.cluster.download_seconds = step.download_seconds
        if step.are_nodes_full:
            self.cluster.fill_nodes()
        oldest = self.list_endpoints()[0]
        home = oldest["spec"]["nodeName"]
        millis = self.fleet.sum_requests(NAME, "cpu") + get_amount(oldest, "cpu") * step.spare_pods
        if step.limit == "quota":
            self.fleet.set_host_quota(NAME, cpu=millis)
        elif step.limit == "queue":
            self.cluster.queue_millis = millis
        if step.outage is not None:
            for node in self.cluster.list_nodes() if step.outage == "all" else [home]:
                self.fleet.set_device_plugin(node, is_down=True)
            self.run_round()

        if step.change not in _EVICTIONS:
            self.apply(step.spec)
            return self._wait(step.spec, step)
        return self._evict(step, oldest)

    def _evict(self, step: Step, oldest: Body) -> Result:
        home = oldest["spec"]["nodeName"]
        nodes = self._choose_nodes(home, count=2 if step.change == "drain two" else 1)
        neighbors = [pod for pod in self.list_endpoints() if pod["spec"]["nodeName"] in nodes]
        drained = [oldest] if step.change == "evict" else neighbors
        spare_nodes = self.cluster.list_nodes_with_capacity(oldest, excluded=nodes)
        may_surge = self.setting.rollout.get("maxSurge") != 0 and (step.limit is None or step.spare_pods > 0)
        is_in_time = step.change != "reclaim" or not step.download_seconds
        zones_before = self._count_by_zone(self._list_serving_nodes())
        could_keep_zones = self._count_by_zone([pod["spec"]["nodeName"] for pod in drained]) <= self._count_by_zone(
            spare_nodes
        )

        self.cluster.lost_endpoints = 0
        later_drains = {}
        if step.change == "evict":
            self.cluster.evict(oldest)
        elif step.change == "drain two":
            self.cluster.drain(home, _MAINTENANCE_SECONDS)
            later_drains = {step.second_drain_round: nodes[1]} if nodes[1:] else {}
        else:
            getattr(self.cluster, step.change)(home)
        result = self._wait(step.spec, step, later_drains)

        zones_after = self._count_by_zone(self._list_serving_nodes())
        return replace(
            result,
            is_blocked=self.cluster.has_timed_out,
            drained_pods=len(drained),
            could_move=may_surge and is_in_time and bool(spare_nodes),
            lost_endpoints=self.cluster.lost_endpoints,
            has_lost_spread=could_keep_zones and _count_pairs(zones_after) > _count_pairs(zones_before),
        )

    def _list_serving_nodes(self) -> list[str]:
        return [pod["spec"]["nodeName"] for pod in self.list_endpoints()]

    def _choose_nodes(self, home: str, count: int) -> list[str]:
        """Return the nodes to drain: `home`, then those of other replicas, and then empty ones."""
        candidates = dict.fromkeys((home, *self._list_serving_nodes(), *self.cluster.list_nodes()))
        return list(candidates)[:count]

    def _count_by_zone(self, nodes: list[str]) -> Counter[str | None]:
        return Counter(self.fleet.nodes.machines[node].labels.get(ZONE) for node in nodes)

    def recover(self, spec: Spec) -> Result:
        """Remove the obstacles, and let the autoscaler remove nodes once the workload has this spec."""
        # A gap that is still open belongs to the result of the step that has opened it.
        may_start_down = not self.list_endpoints()
        self.cluster.remove_other_teams()
        for node in self.cluster.list_nodes():
            self.fleet.set_device_plugin(node, is_down=False)
        self.cluster.download_seconds = 0
        self.cluster.queue_millis = math.inf
        self.fleet.set_host_quota(NAME, cpu=1_000_000)
        self.apply(spec)
        first = self._wait(spec, may_start_down=may_start_down)
        self.cluster.may_scale_down = True
        second = self._wait(spec)
        return replace(second, has_gap=first.has_gap or second.has_gap)

    def _wait(
        self,
        spec: Spec,
        step: Step | None = None,
        later_drains: Mapping[int, str] | None = None,
        *,
        may_start_down: bool = False,
    ) -> Result:
        """Run until the workload is at rest. `later_drains` has the nodes to drain, by round."""
        has_gap = False
        fewest_endpoints = len(self.list_endpoints())
        must_serve = not may_start_down
        quiet_rounds = 0
        resting_rounds = 0
        for number in range(_MAX_ROUNDS):
            before = self.fleet.api.list_objects("Pod")
            if later_drains and number in later_drains:
                self.cluster.drain(later_drains[number], _MAINTENANCE_SECONDS)
            if step is not None:
                self.disturb(step, number)
            self.run_round()
            fewest_endpoints = min(fewest_endpoints, len(self.list_endpoints()))
            is_serving = bool(self.list_endpoints())
            must_serve |= is_serving
            has_gap |= must_serve and not is_serving
            quiet_rounds = quiet_rounds + 1 if self.fleet.api.list_objects("Pod") == before else 0
            resting_rounds = resting_rounds + 1 if self.cluster.is_at_rest else 0
            is_done = quiet_rounds >= 2 and resting_rounds > 0 and self._is_updated(spec)
            # A drain that times out returns its node, and the workload needs a round to use that.
            is_stuck = quiet_rounds >= _STUCK_ROUNDS and resting_rounds > 2
            if is_done or is_stuck:
                break
        return Result(has_gap, len(self.list_endpoints()), self._is_updated(spec), fewest_endpoints=fewest_endpoints)

    def _is_updated(self, spec: Spec) -> bool:
        pods = self.fleet.api.list_objects("Pod", NAME)
        if not len(pods) == len(self.list_endpoints()) == spec.replicas:
            return False
        versions = {(get_image(pod), get_amount(pod, "memory") == 20 * 2**30) for pod in pods}
        return versions == {(spec.image, spec.memory is not None)}


class _EnsembleSide(_Side):
    def __init__(self, fleet: Fleet, setting: Setting) -> None:
        super().__init__(fleet, setting)
        self._is_leader_leaving = False
        self._leader_due = math.inf
        """When the next leader takes over."""
        if setting.has_standby:
            fleet.add_standby()
        models = [Model(f"fold-{index}", 100) for index in range(setting.pod_cores)]
        for model in models:
            fleet.add_profile(NAME, model, "cpu-1", 50)
        devices = {"kinds": ["GPU"], "max": 1} if setting.node_gpus else {"kinds": ["CPU"]}
        fleet.add_ensemble(NAME, *models, profiled=(A100,), devices=devices, rollout=setting.rollout)

    def has_tried_forbidden_node(self) -> bool:
        pinned = filter(is_pinned, self.fleet.api.created_pods)
        nodes = {device.node for pod in pinned for device in parse_devices(pod["metadata"].get("annotations", {}))}
        return not nodes.isdisjoint(self.cluster.forbidden_nodes)

    def apply(self, spec: Spec) -> None:
        resources = spec.memory and {"requests": {"memory": spec.memory}}
        self.fleet.edit(NAME, replicas=spec.replicas, placement={"image": spec.image, "resources": resources})

    def list_endpoints(self) -> list[Body]:
        return self.fleet.list_endpoints(NAME)

    def disturb(self, step: Step, rounds: int) -> None:
        if rounds == step.restart_round and step.handover is None:
            self.fleet.restart_operator()
        elif rounds == step.restart_round and step.handover == "crashes":
            self._stop_leader()
        elif rounds == step.restart_round:
            self._is_leader_leaving = True

    def _stop_leader(self) -> None:
        self.fleet.has_leader = False
        self._is_leader_leaving = False
        self._leader_due = self.fleet.api.seconds + _HANDOVER_ROUNDS * _ROUND_SECONDS

    def run_round(self) -> None:
        if self._is_leader_leaving and self.fleet.admits_operator_eviction():
            self._stop_leader()
        if self.fleet.api.seconds >= self._leader_due:
            self._leader_due = math.inf
            self.fleet.restart_operator()
        self.fleet.run(_ROUND_SECONDS, _ROUND_SECONDS)


class _DeploymentSide(_Side):
    def __init__(self, fleet: Fleet, setting: Setting, pod: Body) -> None:
        super().__init__(fleet, setting)
        self._deployment = Deployment(fleet, NAME, pod, setting.rollout)

    def apply(self, spec: Spec) -> None:
        self._deployment.apply(spec.replicas, spec.image, spec.memory)

    def list_endpoints(self) -> list[Body]:
        return self._deployment.list_endpoints()

    def run_round(self) -> None:
        self._deployment.step()
        self.fleet.nodes.step()
        self.fleet.api.seconds += _ROUND_SECONDS
        self.cluster.step()


def _count_pairs(replicas_by_zone: Counter[str | None]) -> int:
    """Return the number of pairs of replicas that share a zone."""
    return sum(math.comb(count, 2) for count in replicas_by_zone.values())


def _draw_setting(draw: random.Random) -> Setting:
    # A node above the autoscaler's threshold holds as many pods as fit, so the order of placement decides no count.
    node_cores, pod_cores = draw.choice(((1, 1), (2, 1), (2, 2), (4, 2), (16, 2)))
    rules = draw.choice((None, CLUSTER_AUTOSCALER, CLUSTER_AUTOSCALER, KARPENTER))
    return Setting(rules, draw.choice((90, 200)), node_cores, pod_cores, draw.choice(_ROLLOUTS))


def _draw_step(draw: random.Random, spec: Spec, number: int) -> Step:
    edits = {
        "image": replace(spec, image=f"runtime:{number}"),
        "wrong image": replace(spec, image=f"{MISTYPED_IMAGE}:{number}"),
        "memory": replace(spec, memory=None if spec.memory else _LARGE_MEMORY),
        "scale": replace(spec, replicas=draw.randint(1, 4)),
    }
    change = draw.choice((*edits, "image", "image", "evict", "drain"))
    return Step(
        change=change,
        spec=edits.get(change, spec),
        are_nodes_full=draw.random() < 0.6,
        limit=draw.choice((None, None, "quota", "queue")),
        spare_pods=draw.randint(0, 1),
        download_seconds=draw.choice((0, 90)),
        restart_round=draw.randrange(80),
    )


def _vary_setting(draw: random.Random, setting: Setting) -> Setting:
    setting = replace(setting, spare_nodes=draw.randint(0, 1), forbidden_nodes=draw.choice((0, 0, 3)))
    if draw.random() < 0.5:
        return setting
    # An autoscaler adds GPU nodes only to a declared pool, for which a Deployment has no equivalent.
    return replace(
        setting, rules=None, node_cores=16, node_gpus=draw.randint(1, 2), is_karpenter_pool=setting.rules is not None
    )


def _vary_step(draw: random.Random, step: Step, spec: Spec, setting: Setting) -> Step:
    if draw.random() < 0.2:
        step = replace(step, change=draw.choice(("drain", "expire", "expire")), spec=spec, are_nodes_full=False)
    if setting.node_gpus and draw.random() < 0.4:
        step = replace(step, outage=draw.choice(("all", "home")))
    return step


def _add_maintenance(draw: random.Random, setting: Setting) -> Setting:
    zones = draw.choice((0, 2, 3))
    return replace(
        setting,
        zones=zones,
        spare_nodes=setting.spare_nodes + draw.choice((0, zones, zones)),
        is_spot=draw.random() < 0.4,
        has_standby=draw.random() < 0.5,
    )


def _draw_maintenance_step(draw: random.Random, step: Step, spec: Spec, setting: Setting) -> Step:
    if draw.random() < 0.3:
        return step
    changes = ("drain", "drain two", "drain two", "expire", "evict", *(["reclaim"] * 4 * setting.is_spot))
    step = replace(
        step,
        change=draw.choice(changes),
        spec=spec,
        are_nodes_full=draw.random() < 0.4,
        download_seconds=draw.choice((0, 90, 240)),
        second_drain_round=draw.choice((0, 3)),
    )
    # Without a standby, a crash is an outage of the operator, which holds no eviction.
    handover = draw.choice((None, "evicted", "crashes" if setting.has_standby else "evicted"))
    return step if handover is None else replace(step, handover=handover, restart_round=draw.randint(1, 5))


def _compare_evictions(ours: Result, theirs: Result, step: Step) -> Iterator[str]:
    """Yield the invariants that the ensemble violates while pods are evicted."""
    if ours.has_gap and ours.could_move:
        yield "an eviction leaves a gap"
    # With more pods on its nodes, a Deployment would wait for their capacity too, or lose them with a spot node.
    is_comparable = ours.drained_pods <= theirs.drained_pods
    if ours.is_blocked and is_comparable and not theirs.is_blocked:
        yield "an eviction stays blocked"
    if ours.fewest_endpoints < theirs.fewest_endpoints and (is_comparable or step.change != "reclaim"):
        yield "evictions take more replicas than a Deployment's"
    if ours.lost_endpoints > theirs.lost_endpoints and is_comparable and step.spec.replicas > 1:
        yield "a spot node vanishes with an endpoint"
    if ours.has_lost_spread and not theirs.has_lost_spread:
        yield "less spread over zones than a Deployment"


def _compare(ours: Result, theirs: Result, *, may_trade_gap: bool) -> Iterator[str]:
    """Yield the invariants that the ensemble violates."""
    if ours.drained_pods > theirs.drained_pods and (ours.is_blocked or not theirs.is_updated):
        return  # it had more pods on the node, and the others have no capacity for them
    has_gained_update = may_trade_gap and ours.is_updated and not theirs.is_updated
    if ours.has_gap and not theirs.has_gap and not has_gained_update:
        yield "less available than a Deployment"
    if ours.endpoints < theirs.endpoints:
        yield "fewer endpoints than a Deployment"
    if theirs.is_updated and not ours.is_updated:
        yield "less updated than a Deployment"


def compare_with_deployment(fleet: Fleet, seed: int, log: Callable[[str], None]) -> list[InvariantError]:
    """Run the history of a seed, and return the violations of its first step that has any."""
    draw = random.Random(seed)
    setting = _draw_setting(draw)
    variation = None if seed in PLAIN_SEEDS else random.Random(f"variation {seed}")
    if variation is not None:
        setting = _vary_setting(variation, setting)
    spec = Spec(draw.choice((1, 1, 2, 4)))
    maintenance = random.Random(f"maintenance {seed}")
    has_maintenance = seed not in PLAIN_SEEDS | REGRESSION_SEEDS and maintenance.random() < 0.6
    if has_maintenance:
        setting = _add_maintenance(maintenance, setting)
        spec = Spec(maintenance.randint(1, 4))
    log(f"{setting}, {spec}")
    ours = _EnsembleSide(fleet, setting)
    if not ours.recover(spec).is_updated:
        return [InvariantError("less updated than a Deployment", "at the start")]
    with asyncio.Runner() as runner:
        theirs = _DeploymentSide(Fleet(runner), setting, ours.list_endpoints()[0])
    assert theirs.recover(spec).is_updated

    for number in range(1, _STEPS + 1):
        step = _draw_step(draw, spec, number)
        if variation is not None:
            step = _vary_step(variation, step, spec, setting)
        if has_maintenance:
            step = _draw_maintenance_step(maintenance, step, spec, setting)
        log(f"{fleet.api.seconds:6g} s: {step}")
        results = ours.take(step), theirs.take(step)
        violated = list(_compare_evictions(*results, step)) if step.change in _EVICTIONS else []
        # All pods of a spot node vanish with it, whichever controller has put them there.
        has_lost_more = step.change == "reclaim" and results[0].drained_pods > results[1].drained_pods
        if not has_lost_more:
            # Unless the spec has `maxUnavailable`, an update that cannot surge stops a replica, and a Deployment hangs.
            violated += list(_compare(*results, may_trade_gap="maxUnavailable" not in setting.rollout))
        if all(result.is_updated for result in results):
            spec = step.spec
        log(f"{fleet.api.seconds:6g} s: {results}")
        recovered = ours.recover(spec), theirs.recover(spec)
        has_undone_update = results[0].is_updated and not results[1].is_updated
        violated += _compare(*recovered, may_trade_gap=False) if not has_undone_update else ()
        nodes = len(ours.fleet.nodes.machines), len(theirs.fleet.nodes.machines)
        log(f"{fleet.api.seconds:6g} s: {recovered}, with {nodes} nodes")
        if nodes[0] > nodes[1]:
            violated.append("more nodes than a Deployment")
        if ours.has_tried_forbidden_node():
            violated.append("a pod is pinned to a forbidden node")
        if violated:
            return [InvariantError(invariant, f"in step {number}, {step}") for invariant in violated]
    return []
