"""Connectivity while kube-router's controller enforces NetworkPolicies."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass

import numpy as np
import pytest
import yaml

from support.testbed.access import Access
from support.testbed.chart import SELECTOR
from support.testbed.client import Manifest
from support.testbed.cluster import Cluster
from support.testbed.images import REPOSITORY, RUNTIME
from support.testbed.load import Load, Rows
from support.testbed.machines import OUTSIDE_ADDRESS, Machines
from support.testbed.models import CLASSIFIERS, COLUMNS, Classifier, member, profile
from support.testbed.processes import wait_for
from support.testbed.served import Served
from support.testbed.store import KEY, SECRET, Store

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]  # the first test brings the cluster up
ROWS = np.linspace(-2, 2, 4 * COLUMNS, dtype=np.float32).reshape(4, COLUMNS)
GATEWAY, METRICS = 8000, 8081
GRPC, POD_METRICS = 8001, 8002
CONNECT = """
import socket, sys
try:
    socket.create_connection((sys.argv[1], int(sys.argv[2])), timeout=5).close()
    print("reached")
except ConnectionRefusedError:
    print("refused")
"""


@dataclass(frozen=True)
class Pod:
    """A pod, by its name and namespace, with Python in it."""

    plane: Access
    namespace: str
    name: str

    @property
    def address(self) -> str:
        """Its IP address."""
        pod = self.plane.admin.get(f"/api/v1/namespaces/{self.namespace}/pods/{self.name}")
        return str(pod["status"]["podIP"])

    def reaches(self, other: Pod, port: int) -> bool:
        """Return whether the pod can connect. kube-router rejects connections instead of dropping them."""
        command = ("exec", self.name, "--", "python", "-c", CONNECT, other.address, str(port))
        said = self.plane.kubectl(*command, namespace=self.namespace).strip()
        assert said in ("reached", "refused"), said
        return said == "reached"


@pytest.fixture(scope="module")
def monitoring(machines: Machines) -> Iterator[Pod]:
    """The namespace in which the docs place Prometheus."""
    namespace: Manifest = {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "monitoring"}}
    machines.plane.admin.apply(namespace)
    yield started(machines, "monitoring", "prometheus")
    machines.plane.admin.delete("/api/v1/namespaces/monitoring")


def started(machines: Machines, namespace: str, name: str, **labels: str) -> Pod:
    """Start a pod that can open and accept connections."""
    plane, meta = machines.plane, {"name": name, "namespace": namespace, "labels": labels}
    container = {
        "name": "python",
        "image": RUNTIME,
        "command": ["python", "-m", "http.server", str(GATEWAY), "--directory", "/tmp"],
        "securityContext": {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}},
    }
    spec = {
        "containers": [container],
        "nodeSelector": {"kubernetes.io/hostname": "node-1"},
        "securityContext": {"runAsNonRoot": True, "seccompProfile": {"type": "RuntimeDefault"}},
        "terminationGracePeriodSeconds": 1,
    }
    wait_for(
        lambda: plane.admin.exists(f"/api/v1/namespaces/{namespace}/serviceaccounts/default"), f"account of {namespace}"
    )
    plane.admin.create({"apiVersion": "v1", "kind": "Pod", "metadata": meta, "spec": spec})
    plane.kubectl("wait", f"pod/{name}", "--for=condition=Ready", "--timeout=50s", namespace=namespace)
    return Pod(plane, namespace, name)


@contextmanager
def install_documented_policies(cluster: Cluster) -> Iterator[None]:
    """Upgrade the release with the values in docs/design/security.md."""
    page = (REPOSITORY / "docs" / "design/security.md").read_text()
    blocks = [yaml.safe_load(text) for text in re.findall(r"```yaml\n(.*?)```", page, re.DOTALL)]
    (values,) = (block["networkPolicy"] for block in blocks if "networkPolicy" in block)
    try:
        cluster.chart.install(flags=("--set-json", f"networkPolicy={json.dumps(values)}"))
        yield
    finally:
        cluster.chart.install()


def test_shard_accepts_only_head_and_documented_peers(
    machines: Machines, served: Callable[..., Served], monitoring: Pod
) -> None:
    devices, kib = machines.whole_nodes(), machines.nodes["node-2"].allocatable("memory")
    wide = served("wide", 2, devices=devices)
    wide.profiles(f"cpu-{devices['cpuCoresPerDevice']}", memory_mib=0.6 * kib / 1024)
    wide.apply()
    wide.wait()
    namespace = wide.space.namespace
    by_role = {pod["metadata"]["labels"]["ensembles.dev/role"]: pod["metadata"]["name"] for pod in wide.pods()}
    head, shard = (Pod(machines.plane, namespace, by_role[role]) for role in ("head", "shard"))
    stranger, client = (
        started(machines, namespace, "stranger"),
        started(machines, namespace, "client", **{"may-predict": "true"}),
    )

    def reaching(target: Pod) -> set[str]:
        """Return the pods that can reach its gateway."""
        asking = (head, stranger, client, monitoring) if target is shard else (stranger, client, monitoring)
        return {"head" if pod is head else pod.name for pod in asking if pod.reaches(target, GATEWAY)}

    everybody = {"stranger", "client", "prometheus"}
    assert reaching(shard) == {"head", *everybody}, "nothing is enforced yet"
    with machines.enforcing():
        wait_for(lambda: not stranger.reaches(shard, GATEWAY), "the shard's policy enforced")
        assert reaching(shard) == {"head"}
        assert reaching(head) == everybody
        with install_documented_policies(wide.cluster):
            wait_for(lambda: reaching(head) == {"client", "prometheus"}, "the documented policies enforced")
            wait_for(lambda: monitoring.reaches(shard, GATEWAY), "the documented policies enforced")
            assert reaching(shard) == {"head", "prometheus"}
            assert operator_of(wide.cluster).reaches(shard, GATEWAY)
            assert wide.right(ROWS, wide.predict(ROWS))
        wait_for(lambda: stranger.reaches(head, GATEWAY), "the removal of the policies")
    assert reaching(shard) == {"head", *everybody}, "it is the enforcer that refuses"


def test_the_operator_works_within_the_charts_policy(
    machines: Machines, cluster: Cluster, served: Callable[..., Served], monitoring: Pod
) -> None:
    """The operator restarts under the policy, so that all of its connections are new."""
    peers = '[{"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "monitoring"}}}]'
    fence = ("--set", "networkPolicy.enabled=true", "--set-json", f"networkPolicy.metricsFrom={peers}")
    small = served("small", 1, devices={"kinds": ["CPU"], "max": 1})
    stranger = started(machines, small.space.namespace, "stranger")
    before = operator_of(cluster)
    assert before.reaches(stranger, GATEWAY) and stranger.reaches(before, METRICS)
    with machines.enforcing():
        try:
            cluster.chart.install({"podAnnotations.fenced": "yes"}, fence)
            operator = operator_of(cluster)
            assert operator != before
            wait_for(lambda: not stranger.reaches(operator, METRICS), "the chart's policy enforced")
            assert monitoring.reaches(operator, METRICS)
            small.apply()
            small.wait()
            (pod,) = small.pods()
            ensemble = Pod(machines.plane, small.space.namespace, pod["metadata"]["name"])
            assert operator.reaches(ensemble, GATEWAY) and not operator.reaches(stranger, GATEWAY)
        finally:
            cluster.chart.install()


def test_autoscaling_and_analyzed_update_from_a_private_store_work_under_the_policies(
    machines: Machines, cluster: Cluster, served: Callable[..., Served], monitoring: Pod
) -> None:
    first = CLASSIFIERS[0]
    retrained = Classifier("retrained", first.weights * 1.02)
    ensemble = served(
        "private",
        1,
        devices={"kinds": ["CPU"], "max": 1},
        objective={"p99Ms": 5000},
        autoscaling={"maxDevices": 2},
        rollout={"analysis": {"minRows": 100, "minAgreement": 0.8}},
        serving={"metricsPort": POD_METRICS, "grpcPort": GRPC},
    )
    namespace = ensemble.space.namespace
    for model in (first, retrained):  # by these profiles, any steady load needs a second replica
        machines.plane.admin.apply(profile(model, namespace, seconds=1.0))
    stranger = started(machines, namespace, "stranger")
    client = started(machines, namespace, "client", **{"may-predict": "true"})

    def roll_out(model: Classifier) -> None:
        private = member("s3://models", model, name="net", batchSizes=[1])
        private["model"]["secretName"] = "reader"
        ensemble.apply(members=[private])
        ensemble.wait("UpToDate")

    def is_correct(rows: Rows, output: Rows) -> bool:
        return any(np.allclose(output, model.predict(rows), atol=1e-5) for model in (first, retrained))

    files = {f"{model.name}.onnx": model.content for model in (first, retrained)}
    with Store(files, OUTSIDE_ADDRESS) as store, machines.enforcing(), install_documented_policies(cluster):
        keys = {"AWS_ACCESS_KEY_ID": KEY, "AWS_SECRET_ACCESS_KEY": SECRET, "AWS_ENDPOINT_URL": store.url}
        metadata = {"name": "reader", "namespace": namespace}
        machines.plane.admin.create({"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "stringData": keys})
        roll_out(first)
        head = Pod(machines.plane, namespace, ensemble.pods()[0]["metadata"]["name"])
        wait_for(lambda: not stranger.reaches(head, GATEWAY), "the policies enforced")
        wait_for(lambda: client.reaches(head, GRPC) and monitoring.reaches(head, POD_METRICS), "the named ports")
        assert not client.reaches(head, POD_METRICS)

        with Load(f"{cluster.url(namespace, 'private')}/v2/models/private/infer", is_correct, per_second=8) as load:
            ensemble.has(2)
            before = ensemble.containers()
            roll_out(retrained)

        rollout = ensemble.space.status("private")["rollout"]
        assert (rollout["method"], rollout["analysis"]["outcome"]) == ("InPlace", "Passed")
        assert ensemble.containers() == before
        assert not load.failures, load.summary()
        np.testing.assert_allclose(ensemble.predict(ROWS), retrained.predict(ROWS), atol=1e-5)
        assert SECRET not in machines.plane.kubectl(
            "exec", head.name, "-c", "runtime", "--", "env", namespace=namespace
        )


def operator_of(cluster: Cluster) -> Pod:
    """The operator's pod."""
    namespace = cluster.chart.namespace
    pods = cluster.plane.admin.items(f"/api/v1/namespaces/{namespace}/pods", labelSelector=SELECTOR[1])
    (name,) = (pod["metadata"]["name"] for pod in pods if "deletionTimestamp" not in pod["metadata"])
    return Pod(cluster.plane, namespace, str(name))
