"""Builds the Services, the NetworkPolicies and the PodDisruptionBudget of an ensemble."""

from __future__ import annotations

from collections.abc import Sequence

from ensemble_operator.api.rollout import ServiceSettings, ServiceType
from ensemble_operator.manifests import labels
from ensemble_operator.manifests.objects import Object, Owner, append_suffix, make_shards_name
from ensemble_operator.manifests.runtime_config import PORT
from ensemble_operator.manifests.settings import NetworkPeers
from ensemble_runtime.config import Serving


def build_service(owner: Owner, serving: Serving, settings: ServiceSettings | None = None) -> Object:
    """Build the client-facing Service. It is never recreated, so its address is stable, and its selector is constant.

    Args:
        serving: The TLS settings and additional ports of the selected pods.
        settings: The ensemble's `spec.service`.
    """
    settings = settings or ServiceSettings()
    secure = serving.tls is not None
    ports: list[Object] = [_HTTP_PORT | ({"appProtocol": "https"} if secure else {})]
    if serving.grpc_port:
        ports.append(_GRPC_PORT | {"port": serving.grpc_port} | ({"appProtocol": "https"} if secure else {}))
    if serving.page_port:
        ports.append(_UI_PORT | {"port": serving.page_port, "appProtocol": "https" if secure else "http"})
    service_labels = (settings.labels or {}) | labels.build_common_labels(owner.name)
    return {
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": owner.metadata(owner.name, service_labels, settings.annotations),
        "spec": {
            "type": (settings.type or ServiceType.CLUSTER_IP).value,
            "selector": {**labels.select_heads(owner.name), **labels.IN_SERVICE},
            "ports": ports,
        },
    }


def build_shards_service(owner: Owner) -> Object:
    """Build the headless Service that resolves ``<pod>.<ensemble>-shards``, even before the pod is ready."""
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
    """Return the ensemble's URL within the cluster."""
    return f"{'http' if serving.tls is None else 'https'}://{owner.name}.{owner.namespace}.svc:{PORT}"


_HTTP_PORT = {"name": "http", "port": PORT, "targetPort": "http", "protocol": "TCP", "appProtocol": "http"}
_GRPC_PORT = {"name": "grpc", "targetPort": "grpc", "protocol": "TCP", "appProtocol": "kubernetes.io/h2c"}
_UI_PORT = {"name": "page", "targetPort": "page", "protocol": "TCP"}


HBONE_PORT = 15008
"""The port on which an ambient service mesh delivers the traffic for all ports of a pod."""


def build_shard_network_policy(owner: Owner) -> Object:
    """Build the NetworkPolicy that lets only an ensemble's heads connect to its shards."""
    shards = {labels.ENSEMBLE: owner.name, labels.ROLE: labels.REMOTE}
    heads = {"podSelector": {"matchLabels": labels.select_heads(owner.name)}}
    return _build_network_policy(owner, make_shards_name(owner.name), shards, [heads], [PORT])


def build_network_policies(owner: Owner, peers: NetworkPeers) -> list[Object]:
    """Build the NetworkPolicies that admit clients to the heads, and monitors to all serving pods.

    Configurable ports are named, because their numbers can differ between the pods of a rollout.
    """
    heads = labels.select_heads(owner.name)
    pods = {labels.ENSEMBLE: owner.name, labels.COMPONENT: labels.SERVING}
    clients_name = append_suffix(owner.name, "-from-clients")
    monitors_name = append_suffix(owner.name, "-from-monitors")
    return [
        _build_network_policy(owner, clients_name, heads, peers.clients, [PORT, "grpc", "page"]),
        _build_network_policy(owner, monitors_name, pods, peers.monitors, [PORT, "metrics"]),
    ]


def _build_network_policy(
    owner: Owner, name: str, selector: labels.Labels, peers: Sequence[Object], ports: Sequence[int | str]
) -> Object:
    spec: Object = {"podSelector": {"matchLabels": selector}, "policyTypes": ["Ingress"]}
    if peers:  # a rule without peers would admit everyone
        tcp_ports = [{"protocol": "TCP", "port": port} for port in (*ports, HBONE_PORT)]
        spec["ingress"] = [{"from": list(peers), "ports": tcp_ports}]
    return {
        "apiVersion": "networking.k8s.io/v1",
        "kind": "NetworkPolicy",
        "metadata": owner.metadata(name, labels.build_common_labels(owner.name)),
        "spec": spec,
    }


def build_disruption_budget(owner: Owner, replicas: int, pods: int = 0, *, is_holding: bool = False) -> Object | None:
    """Build a PodDisruptionBudget that allows one pod to be evicted at a time.

    A single replica gets none, because its node could never be drained.

    Args:
        pods: The total number of pods, if replicas have several. A replica that loses any of its pods is down.
        is_holding: Whether to allow no eviction until a replacement is ready, even for a single replica.
    """
    if replicas < 2 and not is_holding:
        return None
    all_pods = {labels.ENSEMBLE: owner.name, labels.COMPONENT: labels.SERVING}
    chosen = all_pods if pods > replicas else labels.select_heads(owner.name)
    return {
        "apiVersion": "policy/v1",
        "kind": "PodDisruptionBudget",
        "metadata": owner.metadata(owner.name, labels.build_common_labels(owner.name)),
        "spec": {
            "minAvailable": max(replicas, pods) - (0 if is_holding else 1),
            "selector": {"matchLabels": chosen},
            "unhealthyPodEvictionPolicy": "AlwaysAllow",
        },
    }
