"""Ensembles served by pods on real nodes, through their Services."""

from __future__ import annotations

import json
import re
import ssl
import urllib.error
import urllib.request
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest

from support.testbed.binaries import provide
from support.testbed.certificates import certificate
from support.testbed.chart import Chart
from support.testbed.cluster import Cluster
from support.testbed.machines import Machines
from support.testbed.models import CLASSIFIERS, COLUMNS, member
from support.testbed.processes import wait_for
from support.testbed.served import Served

pytestmark = pytest.mark.timeout(600)  # the first test brings the cluster up
ROWS = np.linspace(-2, 2, 50 * COLUMNS, dtype=np.float32).reshape(50, COLUMNS)


def on_nodes(served: Served) -> dict[str, str]:
    """The role of each pod by its node."""
    return {pod["spec"]["nodeName"]: pod["metadata"]["labels"]["ensembles.dev/role"] for pod in served.pods()}


def test_single_node_ensemble_matches_local_predictions(serving: Served) -> None:
    assert serving.right(ROWS, serving.predict(ROWS))
    assert list(on_nodes(serving).values()) == ["head"]
    (row,) = serving.space.status(serving.name)["matrix"]
    assert {cell["member"] for cell in row["cells"]} == {"net-0", "net-1", "net-2"}


def test_two_node_ensemble_matches_local_predictions(machines: Machines, served: Callable[..., Served]) -> None:
    """Each device is a whole node, and each member needs more than half of its memory."""
    node = machines.nodes["node-2"]
    cores, kib = node.allocatable("cpu"), node.allocatable("memory")
    wide = served("wide", 2, devices={"kinds": ["CPU"], "cpuCoresPerDevice": cores})
    wide.profiles(f"cpu-{cores}", memory_mib=0.6 * kib / 1024)
    wide.apply()
    wide.wait()
    assert on_nodes(wide).keys() == {"node-2", "node-3"} and set(on_nodes(wide).values()) == {"head", "shard"}
    assert wide.right(ROWS, wide.predict(ROWS))
    with wide.load() as load:
        load.more()
    assert not load.failures, load.summary()


def test_tls_ensemble_serves_clients_with_api_key(
    machines: Machines, served: Callable[..., Served], tmp_path: Path
) -> None:
    made, key = certificate(tmp_path, "closed")
    closed = served("closed", 2, serving={"tls": {"secretName": "cert"}, "apiKeys": {"secretName": "keys"}})
    create = ("create", "secret", "-n", closed.space.namespace)
    machines.plane.kubectl(*create, "tls", "cert", f"--cert={made}", f"--key={key}")
    machines.plane.kubectl(*create, "generic", "keys", "--from-literal=alice=correct-horse")
    closed.apply()
    closed.wait()
    assert closed.space.status(closed.name)["endpoints"] == [f"https://closed.{closed.space.namespace}.svc:8000"]
    url = machines.service_url(closed.space.namespace, closed.name).replace("http:", "https:")

    def status(**headers: str) -> int:
        context = ssl.create_default_context(cafile=str(made))
        context.check_hostname = False
        request = urllib.request.Request(f"{url}/v2/models/{closed.name}", headers=headers)
        try:
            with urllib.request.urlopen(request, timeout=20, context=context) as answer:
                return int(answer.status)
        except urllib.error.HTTPError as error:
            return error.code

    assert (status(), status(Authorization="Bearer correct-horse")) == (401, 200)


@pytest.mark.slow
def test_fused_members_run_in_one_process(machines: Machines, served: Callable[..., Served]) -> None:
    folds = served("folds", 3)
    folds.profiles(further=1e-5)
    folds.apply()
    folds.wait()
    assert folds.right(ROWS, folds.predict(ROWS))
    url = machines.service_url(folds.space.namespace, folds.name)
    with urllib.request.urlopen(f"{url}/metrics", timeout=20) as answer:
        roles = re.findall(r'ensemble_process_cpu_seconds_total{.*role="([^"]*@[^"]*)"', answer.read().decode())
    members = [{cell.partition("@")[0] for cell in role.split(",")} for role in roles]
    assert members and all(found == {"net-0", "net-1", "net-2"} for found in members)


def test_members_come_from_a_volume(machines: Machines, served: Callable[..., Served]) -> None:
    digits = served("digits", 2)
    with digits.claim_models(machines):
        digits.apply(members=[member("pvc://models", one) for one in CLASSIFIERS[:2]])
        digits.wait()
        assert digits.right(ROWS, digits.predict(ROWS))


@pytest.mark.slow
def test_preflight_keeps_the_only_pod_until_an_edit_can_start(
    machines: Machines, served: Callable[..., Served]
) -> None:
    digits = served("checked", 2, rollout={"maxSurge": 0, "maxUnavailable": 1, "inPlace": False})
    members = [member("pvc://models", one) for one in CLASSIFIERS[:2]]

    def wait_for_cause(text: str) -> None:
        wait_for(lambda: text in digits.space.condition(digits.name, "Degraded")[2], text)

    with digits.claim_models(machines):
        digits.apply(members=members)
        digits.wait("UpToDate")
        (old,) = digits.space.list_pod_uids(digits.name)

        digits.apply(members=[member("pvc://models/typo", one) for one in CLASSIFIERS[:2]])
        wait_for_cause("No such file")
        digits.apply(members=members, serving={"apiKeys": {"secretName": "keys"}})
        wait_for_cause('secret "keys" not found')
        assert old in digits.space.list_pod_uids(digits.name)

        machines.plane.kubectl(
            "create",
            "secret",
            "generic",
            "keys",
            "--from-literal=alice=correct-horse",
            namespace=digits.space.namespace,
        )
        digits.wait("UpToDate")


@pytest.mark.slow
def test_the_operator_is_upgraded_while_an_ensemble_serves(cluster: Cluster, serving: Served) -> None:
    before = serving.containers()
    with serving.load() as load:
        load.more()
        cluster.chart.install({"podAnnotations.upgraded": "yes", "runtime.onnx.tag": "newer"})
        load.more()
        cluster.chart.install()
        load.more()
    assert not load.failures, load.summary()
    assert serving.containers() == before


@pytest.mark.slow
def test_an_operator_of_one_namespace_serves(cluster: Cluster, serving: Served, room: str) -> None:
    """Ensembles in all namespaces keep serving while the cluster-wide operator is stopped."""
    node = cluster.plane.admin.items("/api/v1/nodes")[-1]["metadata"]["name"]
    stated = [{"name": node, "cores": 2, "memoryMib": 16_384}]  # its own pod may be there, and take a part of a core
    scoped = Chart(provide(["helm"], print)["helm"], cluster.plane, room, "scoped", {"scope": "Namespace"})
    with cluster.chart.paused(), serving.load() as load:
        scoped.install(flags=("--set", "crds.install=false", "--set-json", f"inventory.static={json.dumps(stated)}"))
        small = Served(cluster, room, "small", 2)
        small.profiles()
        small.apply()
        small.wait()
        assert small.right(ROWS, small.predict(ROWS))
        small.delete()
        scoped.helm("uninstall", "scoped")
    assert not load.failures, load.summary()
