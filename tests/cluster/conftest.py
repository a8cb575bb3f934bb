"""Fixtures that provide a real Kubernetes control plane. They need no root, and are implemented in `support.testbed`.

- `control_plane` (package): etcd, an API server with RBAC and an audit log, the controller manager, the scheduler and
  our CRDs. `.admin` is a client, `.kubectl(...)` runs kubectl, `.namespace(enforce="restricted")` creates a namespace,
  `.kubeconfig(token)` writes a kubeconfig, `.service_account(namespace, name)` returns a token without permissions, and
  `.requests(user, since=mark)` reads the audit log. `.restart_apiserver()`, `.without_apiserver()` and
  `.held(plane.etcd)` inject faults.
- `kwok` (package): the same control plane with KWOK, which simulates nodes and their pods: `.add(gpu_node(...))`.
- `helm`, `promtool`, `prometheus` and `traefik` (session): the real programs.
- `testbed.faults.FaultyProxy(plane.url, plane.ca)`: a proxy that rejects an operator's requests and cuts its watches.
- `namespace`: a new namespace, deleted after the test.
- `space`: a namespace with profiles of the members a, b and c, watched by the real `operator` (module). A test module
  sets `NODES` for the simulated nodes, and optionally `COSTS` for the profiles and `SETTINGS` for the operator.

The programs are built before the first test. If they cannot be built, tests are skipped, or fail if `CI=true`.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from support.testbed.binaries import FIXTURES, missing, provide
from support.testbed.controlplane import ControlPlane
from support.testbed.helm import Helm
from support.testbed.kwok import Kwok
from support.testbed.operating import Operator, Space

CRDS = Path(__file__).parents[2] / "crds"


def pytest_collection_finish(session: pytest.Session) -> None:
    """Build the programs that the collected tests need, before any test's timeout starts."""
    if session.config.option.collectonly:
        return
    used = {name for item in session.items for name in getattr(item, "fixturenames", ())}
    wanted = {program for fixture, programs in FIXTURES.items() if fixture in used for program in programs}
    if not missing(wanted):
        reporter = session.config.pluginmanager.get_plugin("terminalreporter")
        provide(sorted(wanted), reporter.write_line if reporter else print)


@pytest.fixture(scope="package")
def control_plane(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ControlPlane]:
    """A control plane shared by the package. Each test uses its own namespace."""
    with ControlPlane(_programs("control_plane"), tmp_path_factory.mktemp("control-plane")) as plane:
        plane.install_crds(CRDS)
        yield plane


@pytest.fixture(scope="package")
def kwok(control_plane: ControlPlane) -> Iterator[Kwok]:
    """KWOK beside the control plane; tests delete the nodes that they add."""
    with Kwok(_programs("kwok")["kwok"], control_plane) as bed:
        yield bed


@pytest.fixture(scope="session")
def helm(tmp_path_factory: pytest.TempPathFactory) -> Helm:
    """Real Helm with the chart."""
    return Helm(_programs("helm")["helm"], tmp_path_factory.mktemp("helm"))


@pytest.fixture(scope="session")
def promtool() -> Path:
    """Prometheus' tool that checks rules."""
    return _programs("promtool")["promtool"]


@pytest.fixture(scope="session")
def prometheus() -> Path:
    """Prometheus' server, for `testbed.add_ons.run_prometheus`."""
    return _programs("prometheus")["prometheus"]


@pytest.fixture(scope="session")
def traefik() -> Path:
    """Traefik, for `testbed.add_ons.run_traefik`."""
    return _programs("traefik")["traefik"]


@pytest.fixture(scope="session")
def kubeconform() -> Path:
    """A program that checks objects against schemas."""
    return _programs("kubeconform")["kubeconform"]


@pytest.fixture
def namespace(control_plane: ControlPlane) -> Iterator[str]:
    """A fresh namespace."""
    name = control_plane.namespace()
    yield name
    control_plane.admin.delete(f"/api/v1/namespaces/{name}")


@pytest.fixture(scope="module")
def nodes(request: pytest.FixtureRequest, kwok: Kwok) -> Iterator[list[str]]:
    """The names of the module's nodes."""
    names = kwok.add(*request.module.NODES)
    yield names
    kwok.remove(names)


@pytest.fixture(scope="module")
def operator(request: pytest.FixtureRequest, kwok: Kwok, nodes: list[str]) -> Iterator[Operator]:
    """The operator, started before the first ensemble is created."""
    with Operator(kwok.plane, **getattr(request.module, "SETTINGS", {})) as running:
        yield running


@pytest.fixture
def space(request: pytest.FixtureRequest, kwok: Kwok, operator: Operator, namespace: str) -> Iterator[Space]:
    """A namespace for one test. Its ensembles are deleted afterwards."""
    found = Space(kwok.plane, namespace)
    found.profiles("a", "b", "c", **getattr(request.module, "COSTS", {}))
    yield found
    found.clear()


def _programs(fixture: str) -> dict[str, Path]:
    programs = FIXTURES[fixture]
    if why := missing(programs):
        (pytest.fail if os.environ.get("CI") == "true" else pytest.skip)(why)
    return provide(programs, print)
