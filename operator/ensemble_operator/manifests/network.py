"""The NetworkPolicy of shards: only their own heads may connect. A token authenticates these as well."""

from __future__ import annotations

from ensemble_operator.manifests import labels
from ensemble_operator.manifests.names import make_shards_name
from ensemble_operator.manifests.objects import Object, Owner
from ensemble_operator.manifests.runtime_config import PORT

HBONE_PORT = 15008
"""Where an ambient mesh brings what is meant for any port of a pod."""


def build_shard_network_policy(owner: Owner) -> Object:
    """A NetworkPolicy for the shards that are not heads; it counts where the cluster's network enforces such."""
    ports = [{"protocol": "TCP", "port": port} for port in (PORT, HBONE_PORT)]
    peers = {"podSelector": {"matchLabels": labels.select_heads(owner.name)}}
    return {
        "apiVersion": "networking.k8s.io/v1",
        "kind": "NetworkPolicy",
        "metadata": owner.metadata(make_shards_name(owner.name), labels.build_common_labels(owner.name)),
        "spec": {
            "podSelector": {"matchLabels": {labels.ENSEMBLE: owner.name, labels.ROLE: labels.REMOTE}},
            "policyTypes": ["Ingress"],
            "ingress": [{"from": [peers], "ports": ports}],
        },
    }
