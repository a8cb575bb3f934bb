"""Fixtures that provide a cluster of real nodes with the chart installed.

- `machines` (package): three nodes with two simulated GPUs each, Services, DNS and the project's images. `.plane` is
  the control plane. `.nodes["node-2"]` has `kill()`, `start()` and `break_gpus(uuid)`, `.add()` adds a node, and
  `.enforcing()` enforces NetworkPolicies.
- `cluster` (package): the chart, installed by Helm. The operator runs on node-1, which no test may kill. Calling
  `.chart.install()` again upgrades it. The teardown fails if RBAC denied any request of the operator.
- `serving` (package): a ready ensemble of three classifiers on the free core of node-1. Tests must not change it.
- `pair` (module): two replicas of two classifiers, which occupy all cores of node-2 and node-3.
- `served`: creates ensembles in a new namespace with their profiles: `served("name", members=2, devices={...})`.
  `apply(**spec)` applies or edits one, `wait()` waits for readiness, `predict(rows)` sends a request through the
  Service, and `load()` generates load and checks every response. node-2 and node-3 are empty when a test starts.
- `room`: a new namespace.
- `bucket`, `registry`: MinIO and an OCI registry, which require a login and which pods can reach.

If ENSEMBLES_TEST_KUBECONFIG names a cluster, the chart is installed there and tests that need `machines` are skipped.
ENSEMBLES_TEST_OPERATOR_IMAGE and ENSEMBLES_TEST_RUNTIME_IMAGE then name images that its nodes can pull.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from support.stores import RunningStore, run_registry, run_s3
from support.testbed import binaries, enclosure
from support.testbed.access import Access
from support.testbed.chart import Chart, images
from support.testbed.cluster import Cluster
from support.testbed.foreign import Foreign
from support.testbed.machines import OUTSIDE_ADDRESS, Machines
from support.testbed.served import Served

KUBECONFIG = "ENSEMBLES_TEST_KUBECONFIG"


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Iterator[None]:
    """Attach the cluster's state and logs to the report of a failed test."""
    report = yield
    cluster = getattr(item, "funcargs", {}).get("cluster")
    if report.failed and report.when != "teardown" and isinstance(cluster, Cluster):
        report.sections.append(("the cluster", cluster.report()))
    return report


@pytest.fixture(scope="package")
def machines(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Machines]:
    """A cluster shared by the package. Each test uses its own namespace and repairs what it breaks."""
    if KUBECONFIG in os.environ:
        pytest.skip(f"breaks nodes, or says what is on them: not in the cluster that {KUBECONFIG} names")
    if not enclosure.inside():
        why = enclosure.missing() or "real nodes start only in an enclosure: make test-integration"
        (pytest.fail if os.environ.get("CI") == "true" else pytest.skip)(why)
    programs = binaries.provide(enclosure.PROGRAMS, print)
    with Machines(programs, enclosure.archives(), tmp_path_factory.mktemp("machines") / "bed", count=3) as bed:
        yield bed


@pytest.fixture(scope="package")
def foreign(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Foreign | None]:
    """The user's cluster, where one is named."""
    if KUBECONFIG not in os.environ:
        yield None
        return
    kubectl = binaries.provide(["kubectl"], print)["kubectl"]
    with Foreign(kubectl, Path(os.environ[KUBECONFIG]).absolute(), tmp_path_factory.mktemp("foreign")) as plane:
        yield plane


@pytest.fixture(scope="package")
def cluster(request: pytest.FixtureRequest, foreign: Foreign | None) -> Iterator[Cluster]:
    """The chart in the cluster."""
    helm = binaries.provide(["helm"], print)["helm"]
    if foreign is None:
        machines: Machines = request.getfixturevalue("machines")
        cluster = Cluster.installed(machines, helm)
        yield cluster
        # A quota or a missing ServiceAccount may reject a dry run, which needs the same permission as a real pod.
        asked = [request for request in machines.plane.requests(cluster.chart.user) if not request.is_dry_run]
        # A terminating namespace rejects every creation, which is not an RBAC failure.
        assert asked and not [one for one in asked if one.code == 403 and "being terminated" not in one.message]
        return
    operator, runtime = (os.environ[f"ENSEMBLES_TEST_{name}_IMAGE"] for name in ("OPERATOR", "RUNTIME"))
    chart = Chart(helm, foreign, values=images(operator, runtime))
    chart.install()
    namespace = foreign.namespace(enforce="restricted")
    yield Cluster(foreign, chart, foreign.hand_out_models(namespace, runtime), foreign.service_url)
    foreign.admin.delete(f"/api/v1/namespaces/{namespace}")


@pytest.fixture(scope="package")
def serving(cluster: Cluster, foreign: Foreign | None) -> Iterator[Served]:
    """An ensemble that is ready."""
    placement = {} if foreign else {"nodeSelector": {"kubernetes.io/hostname": "node-1"}}
    namespace = cluster.plane.namespace(enforce="restricted")
    ensemble = Served(cluster, namespace, "serving", devices={"kinds": ["CPU"], "max": 1}, placement=placement)
    ensemble.profiles()
    ensemble.apply()
    ensemble.wait()
    yield ensemble
    cluster.plane.admin.delete(f"/api/v1/namespaces/{namespace}")


@pytest.fixture(scope="module")
def pair(machines: Machines, cluster: Cluster) -> Iterator[Served]:
    """Two replicas, on node-2 and node-3."""
    namespace, devices = machines.plane.namespace(enforce="restricted"), machines.whole_nodes()
    ensemble = Served(cluster, namespace, "pair", 2, devices=devices, replicas=2)
    ensemble.profiles(f"cpu-{devices['cpuCoresPerDevice']}")
    ensemble.apply()
    ensemble.has(2)
    assert {pod["spec"]["nodeName"] for pod in ensemble.pods()} == {"node-2", "node-3"}
    yield ensemble
    ensemble.delete()


@pytest.fixture(scope="module")
def custom_code(cluster: Cluster) -> Iterator[None]:
    """Let every namespace run saved code."""
    cluster.chart.install(flags=["--set", "allowCustomCode=true"])
    yield
    cluster.chart.install()


@pytest.fixture
def served(cluster: Cluster, room: str) -> Iterator[Callable[..., Served]]:
    """A factory of ensembles."""
    made: list[Served] = []

    def make(name: str, members: int = 2, **spec: object) -> Served:
        ensemble = Served(cluster, room, name, members, **spec)
        if not made:
            ensemble.profiles()
        made.append(ensemble)
        return ensemble

    yield make
    for ensemble in made:
        ensemble.delete()


@pytest.fixture
def room(request: pytest.FixtureRequest, foreign: Foreign | None) -> Iterator[str]:
    """A fresh namespace that enforces restricted pod security."""
    plane: Access = foreign or request.getfixturevalue("machines").plane
    name = plane.namespace(enforce="restricted")
    yield name
    plane.admin.delete(f"/api/v1/namespaces/{name}")


@pytest.fixture
def bucket(machines: Machines, tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningStore]:
    with run_s3(tmp_path_factory.mktemp("bucket"), OUTSIDE_ADDRESS) as store:
        yield store


@pytest.fixture
def registry(machines: Machines, tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningStore]:
    with run_registry(tmp_path_factory.mktemp("registry"), OUTSIDE_ADDRESS) as store:
        yield store
