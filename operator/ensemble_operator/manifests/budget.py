"""The PodDisruptionBudget of an ensemble with several copies: a drained node takes one copy at a time."""

from __future__ import annotations

from ensemble_operator.manifests import labels
from ensemble_operator.manifests.objects import Object, Owner


def build_disruption_budget(owner: Owner, copies: int, pods: int = 0) -> Object | None:
    """All pods but one have to stay; None for a single copy, which would keep its node from ever being drained.

    Args:
        owner: The ensemble.
        copies: How many there are.
        pods: Those of all copies, where some have several: a copy that loses any of them is down.
    """
    if copies < 2:
        return None
    several = pods > copies
    chosen = (
        {labels.ENSEMBLE: owner.name, labels.COMPONENT: labels.SERVING} if several else labels.select_heads(owner.name)
    )
    return {
        "apiVersion": "policy/v1",
        "kind": "PodDisruptionBudget",
        "metadata": owner.metadata(owner.name, labels.build_common_labels(owner.name)),
        "spec": {
            "minAvailable": max(copies, pods) - 1,
            "selector": {"matchLabels": chosen},
            "unhealthyPodEvictionPolicy": "AlwaysAllow",
        },
    }
