"""Chooses the nodes of a new copy: existing ones, or nodes that an autoscaler is to add."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Mapping

from ensemble_operator.api.objective import Goal
from ensemble_operator.controller.copy_placement import Solve, _place_on_offers
from ensemble_operator.controller.ledger import Ledger, Offer
from ensemble_operator.controller.request import DeviceRequest, ReplicaPlacement, RunningCells
from ensemble_runtime.errors import EnsembleError

_Offers = Mapping[str, Offer]


def place_replica(
    request: DeviceRequest,
    ledger: Ledger,
    siblings: Mapping[str, int],
    running: RunningCells,
    solve: Solve,
    *,
    ahead: bool = True,
) -> ReplicaPlacement:
    """Find devices for a copy that holds none, and plan it on them: on nodes to come only where no others will do.

    Args:
        request: The ensemble.
        ledger: What is free.
        siblings: By node, how many copies of the ensemble are there: copies spread.
        running: Cells that are there, so that a copy that has to be planned anew moves little.
        solve: The planner.
        ahead: Whether it may be a node to come.

    Raises:
        EnsembleError: There is no room; the message is that of the choice that came nearest.
    """
    millis, size = request.added
    offers = ledger.offers(
        request.terms, request.pod_millis + millis, request.pod_bytes + size, request.gpu_millis, request.avoid
    )

    def attempt(single: _Offers, several: _Offers) -> ReplicaPlacement:
        return _place_on_offers(request, ledger, single, several, siblings, running, solve)

    there = {node: offer for node, offer in offers.items() if ledger.nodes[node].pool is None}
    by_price = request.objective.goal is Goal.LOWEST_COST
    if by_price and (cheapest := _place_cheapest(ledger, offers if ahead else there, attempt)) is not None:
        return cheapest
    if len(there) == len(offers):
        return attempt(offers, offers)
    try:
        return attempt(there, there)
    except EnsembleError:
        if not ahead:
            raise
        return attempt({node: offer for node, offer in offers.items() if node not in there}, offers)


def _place_cheapest(
    ledger: Ledger, offers: _Offers, attempt: Callable[[_Offers, _Offers], ReplicaPlacement]
) -> ReplicaPlacement | None:
    """The cheapest plan on nodes of one price; of equal ones that on nodes that are there."""
    alike: dict[tuple[str, float], dict[str, Offer]] = defaultdict(dict)
    for name, offer in offers.items():
        node = ledger.nodes[name]
        alike[node.pool or "", node.price or 0.0][name] = offer
    found = []
    for _, group in sorted(alike.items()):
        try:
            found.append(attempt(group, group))
        except EnsembleError:
            continue
    return min(found, key=lambda placed: _hourly_cost(placed, ledger), default=None)


def _hourly_cost(placed: ReplicaPlacement, ledger: Ledger) -> float:
    """What a copy costs an hour: a node that comes for it alone as a whole, of others its devices' share."""
    total = 0.0
    for name in placed.nodes:
        node = ledger.nodes[name]
        if node.pool is not None and node.price is None:
            return math.inf  # unknown
        alone = node.pool is not None and ledger.untouched(name)
        shares = sum(device.price for device in placed.devices if device.node == name)
        total += (node.price or 0.0) if alone else shares
    return total
