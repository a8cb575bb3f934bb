"""The Services of an ensemble: the one that users know, and the one through which shards find each other."""

from __future__ import annotations

from ensemble_operator.manifests import labels
from ensemble_operator.manifests.objects import Object, Owner, make_shards_name
from ensemble_operator.manifests.runtime_config import PORT
from ensemble_runtime.config import Serving


def build_service(owner: Owner, revision: str, serving: Serving) -> Object:
    """The Service of an ensemble, under its own name: never made anew, so that its address stays.

    Args:
        owner: The ensemble.
        revision: Its heads get the requests. Plans of one revision give the same answers, so that one plan can take
            the place of another copy by copy; to switch from one revision to the next is to apply this anew.
        serving: The ensemble's: whether it is encrypted, and the ports that it has besides.
    """
    secure = serving.tls is not None
    ports: list[Object] = [_HTTP_PORT | ({"appProtocol": "https"} if secure else {})]
    if serving.grpc_port:
        ports.append(_GRPC_PORT | {"port": serving.grpc_port} | ({"appProtocol": "https"} if secure else {}))
    if serving.page_port:
        ports.append(_UI_PORT | {"port": serving.page_port, "appProtocol": "https" if secure else "http"})
    return {
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": owner.metadata(owner.name, labels.build_common_labels(owner.name)),
        "spec": {
            "type": "ClusterIP",
            "selector": labels.select_heads(owner.name) | {labels.REVISION: revision},
            "ports": ports,
        },
    }


def build_shards_service(owner: Owner) -> Object:
    """The headless Service that gives each shard a name: ``<pod>.<ensemble>-shards``, also before it is ready."""
    return {
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": owner.metadata(make_shards_name(owner.name), labels.build_common_labels(owner.name)),
        "spec": {
            "clusterIP": "None",
            "selector": {labels.ENSEMBLE: owner.name},
            "publishNotReadyAddresses": True,
            "ports": [_HTTP_PORT],
        },
    }


def make_endpoint_url(owner: Owner, serving: Serving) -> str:
    """Where the ensemble answers within the cluster."""
    return f"{'http' if serving.tls is None else 'https'}://{owner.name}.{owner.namespace}.svc:{PORT}"


_HTTP_PORT = {"name": "http", "port": PORT, "targetPort": "http", "protocol": "TCP", "appProtocol": "http"}
_GRPC_PORT = {"name": "grpc", "targetPort": "grpc", "protocol": "TCP", "appProtocol": "grpc"}
_UI_PORT = {"name": "page", "targetPort": "page", "protocol": "TCP"}


# The NetworkPolicy of shards: only their own heads may connect. A token authenticates these as well.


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


# The PodDisruptionBudget of an ensemble with several copies: a drained node takes one copy at a time.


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
