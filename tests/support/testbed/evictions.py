"""The chart's eviction webhook, between a control plane and an operator that runs as a process."""

from __future__ import annotations

import json
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from unittest import mock

from support.testbed.client import ApiError, Manifest
from support.testbed.controlplane import ControlPlane
from support.testbed.helm import Helm
from support.testbed.operating import Operator, Space
from support.testbed.processes import wait_for

RELEASE_NAMESPACE = "eviction-webhook"
WEBHOOK = "ens-ensembles-evictions"
OPERATOR_POD = "operator"
"""A pod that stands for the operator's own. No scheduler binds it."""
_ACCOUNT = "ens-ensembles"


@contextmanager
def install_webhook(plane: ControlPlane, helm: Helm, **settings: str | float) -> Iterator[Operator]:
    """Yield an operator with the chart's permissions and its webhook. It is neither started nor connected."""
    plane.admin.apply({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": RELEASE_NAMESPACE}})
    token = plane.service_account(RELEASE_NAMESPACE, _ACCOUNT)
    objects = [*_render_objects(helm), _build_operator_pod()]
    plane.kubectl("apply", "-f", "-", manifests=objects, namespace=RELEASE_NAMESPACE)
    try:
        with mock.patch.dict("os.environ", HOSTNAME=OPERATOR_POD):
            operator = Operator(plane, token=token, eviction_webhook=f"{RELEASE_NAMESPACE}/{WEBHOOK}", **settings)
        with _disconnect_webhook(plane):
            yield operator
    finally:
        plane.kubectl("delete", "--ignore-not-found", "-f", "-", manifests=objects, namespace=RELEASE_NAMESPACE)


@contextmanager
def run_operator_with_webhook(plane: ControlPlane, helm: Helm, **settings: str | float) -> Iterator[Operator]:
    """Run the operator with the chart's permissions and its webhook."""
    with install_webhook(plane, helm, **settings) as operator, operator:
        connect_webhook(operator, starts=1)
        pod = plane.admin.path(_build_operator_pod())
        wait_for(lambda: "ensembles.dev/leader" in plane.admin.get(pod)["metadata"].get("labels", {}), "a leader")
        yield operator


def restart_with_webhook(operator: Operator) -> None:
    starts = len(_list_ports(operator))
    with _disconnect_webhook(operator.plane):
        operator.restart()
        connect_webhook(operator, starts + 1)


def evict(space: Space, pod: Manifest, **options: str) -> bool:
    """Return whether the API server accepts the eviction of a pod. Cluster Autoscaler sends the same old version."""
    name = pod["metadata"]["name"]
    path = f"/api/v1/namespaces/{pod['metadata']['namespace']}/pods/{name}/eviction"
    body = {"apiVersion": "policy/v1beta1", "kind": "Eviction", "metadata": {"name": name}}
    try:
        space.plane.admin.request("POST", path, body, **options)
    except ApiError as error:
        assert error.code in (404, 429), error
        return error.code == 404
    return True


def _render_objects(helm: Helm) -> list[Manifest]:
    """Return the role and the webhook's objects. Without kube-proxy, the Service must name the operator's host."""
    objects = []
    for body in helm.template(namespace=RELEASE_NAMESPACE):
        name = body["metadata"]["name"]
        if (body["kind"], name) == ("Service", WEBHOOK):
            body["spec"] = {"type": "ExternalName", "externalName": "localhost"}
        if name == WEBHOOK or (name == _ACCOUNT and body["kind"].startswith("ClusterRole")):
            objects.append(body)
    return objects


def _build_operator_pod() -> Manifest:
    labels = {"app.kubernetes.io/name": "ensemble-operator", "app.kubernetes.io/instance": "ens"}
    container = {"name": "operator", "image": "operator"}
    spec = {"schedulerName": "none", "serviceAccountName": _ACCOUNT, "containers": [container]}
    metadata = {"name": OPERATOR_POD, "namespace": RELEASE_NAMESPACE, "labels": labels}
    return {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec}


def _list_ports(operator: Operator) -> list[int]:
    return [line["webhookPort"] for line in operator.log() if "webhookPort" in line]


def connect_webhook(operator: Operator, starts: int) -> None:
    """Give the API server the port that the operator has picked in this start."""
    wait_for(lambda: len(_list_ports(operator)) == starts, "the webhook's port")
    operator.idle()
    _set_port(operator.plane, _list_ports(operator)[-1])
    operator.idle()


@contextmanager
def _disconnect_webhook(plane: ControlPlane) -> Iterator[None]:
    """Send the API server to a port that refuses connections, so that the operator's dry runs reach nothing else."""
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        _set_port(plane, closed.getsockname()[1])
        yield


def _set_port(plane: ControlPlane, port: int) -> None:
    patch = {"webhooks": [{"name": "evictions.ensembles.dev", "clientConfig": {"service": {"port": port}}}]}
    plane.kubectl("patch", "validatingwebhookconfiguration", WEBHOOK, "--patch", json.dumps(patch))
