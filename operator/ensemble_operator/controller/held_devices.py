"""The devices that the copies of an ensemble hold, by the last allocation or by their pods."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Container, Iterable, Mapping
from dataclasses import dataclass
from itertools import count, islice

from ensemble_operator.controller.adopted_pods import AdoptedPod
from ensemble_operator.controller.allocation import Grant
from ensemble_operator.controller.arrived_nodes import resolve_planned_nodes
from ensemble_operator.controller.demand import Demand
from ensemble_operator.controller.pod_rollout import Slot
from ensemble_operator.controller.request import Replica


def choose_replica_indices(replicas: int, known: Collection[int], pods: Iterable[AdoptedPod]) -> frozenset[int]:
    """The numbers of the copies that there are to be: of too many those go first that do not serve, then the highest.

    Args:
        replicas: How many copies.
        known: The numbers until now.
        pods: Those of the ensemble.
    """
    ready = {pod.copy for pod in pods if pod.serving and pod.ready}
    stay = sorted(known, key=lambda copy: (copy not in ready, copy))[:replicas]
    more = islice((number for number in count() if number not in known), replicas - len(stay))
    return frozenset((*stay, *more))


@dataclass(frozen=True, slots=True)
class HeldDevices:
    """What each copy holds."""

    copies: Mapping[int, Replica]
    changing: frozenset[int]
    """Those that hold it under an older revision."""
    steady: frozenset[int]
    """Those that were planned by the present edition."""


def find_held_devices(
    pods: Iterable[AdoptedPod],
    granted: Mapping[int, Replica] | None,
    revision: str,
    edition: str,
    *,
    back: bool,
    anew: bool,
    copies: Container[int],
) -> HeldDevices:
    """What each copy holds.

    Args:
        pods: Those of the ensemble.
        granted: What was granted last, for this edition; None: nothing, or what came of it failed.
        revision: What its pods are to be.
        edition: What it is planned by.
        back: Whether it goes back to what served before: then what is ready counts for more than what is new.
        anew: Whether what is new counts for nothing while it waits for a node to come.
        copies: Those that take up what their pods hold where what was granted last is lost.
    """
    pods = tuple(pods)
    held = resolve_planned_nodes(granted, pods) if granted is not None else {}
    changing, steady = set[int](), set(held)
    sets: dict[int, dict[tuple[str, str], list[AdoptedPod]]] = defaultdict(lambda: defaultdict(list))
    for pod in pods:
        if pod.serving and pod.copy not in held and (granted is None or pod.copy in copies):
            sets[pod.copy][pod.revision, pod.plan].append(pod)
    for copy, of_copy in sets.items():
        of, own = max(
            of_copy.items(),
            key=lambda one: (
                not anew or all(not d.awaits for pod in one[1] for d in pod.devices),
                one[0][0] == revision,
                back and all(pod.ready for pod in one[1]),
                max(pod.created for pod in one[1]),
                one[0],
            ),
        )
        cells = {(d.node, d.name, member): size for pod in own for d, member, size in pod.running}
        held[copy] = Replica(tuple(d for pod in own for d in pod.devices), cells)
        if of[0] != revision:
            changing.add(copy)
        elif all(pod.edition in ("", edition) for pod in own):
            steady.add(copy)
    return HeldDevices(held, frozenset(changing), frozenset(steady))


def find_stranded_replicas(
    demand: Demand, grant: Grant, pods: Iterable[AdoptedPod]
) -> tuple[frozenset[int], frozenset[Slot]]:
    """Copies without a plan of which something stays, and the devices that they leave all the same.

    One that is being replaced may lose what its new pods hold: the old ones, which are not planned with, serve on.
    """
    lost = demand.numbers - grant.plans.keys() - grant.stranded.keys()
    if not lost:
        return frozenset(grant.stranded), frozenset()
    taken = frozenset((d.node, d.name) for copy in lost & demand.held.keys() for d in demand.held[copy].devices)
    serving = (pod for pod in pods if pod.copy in lost and pod.serving and pod.ready)
    stay = {pod.copy for pod in serving if taken.isdisjoint((d.node, d.name) for d in pod.devices)}
    return frozenset(grant.stranded) | stay, taken
