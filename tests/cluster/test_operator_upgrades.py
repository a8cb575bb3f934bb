"""Upgrades and downgrades of the operator and its CRDs, with the sources of earlier releases."""

from __future__ import annotations

import json
import re
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache
from pathlib import Path

import pytest
import yaml

from support.releases import PREVIOUS_RELEASE, extract_release
from support.testbed.history import Recording, count_fewest_endpoints, get_ready_endpoints
from support.testbed.kwok import Kwok, gpu_node
from support.testbed.operating import ENSEMBLES, Operator, Space, ensemble, is_ready, tree_ensemble
from support.testbed.processes import wait_for

pytestmark = pytest.mark.timeout(300)
ROOT = Path(__file__).parents[2]
BEFORE_AUTOSCALING = "7f0b1a2"
"""The last release without autoscaling and rollout limits."""
SELECTING_REVISIONS = ("5d52c7f", "7f0b1a2", "d3649ced")
"""The releases whose Services select one revision."""
NODES = (gpu_node("upgrade-a", count=2), gpu_node("upgrade-b", count=2))
ONE = {"devices": {"kinds": ["GPU"], "max": 1}}

Sources = Callable[[str], Path]


@pytest.fixture(scope="module")
def sources(tmp_path_factory: pytest.TempPathFactory) -> Sources:
    """Returns the source of a release, in a folder that is named after its commit."""

    @cache
    def provide_source(commit: str) -> Path:
        return extract_release(commit, tmp_path_factory.mktemp(commit, numbered=False))

    return provide_source


@pytest.fixture
def space(kwok: Kwok, nodes: list[str], namespace: str) -> Iterator[Space]:
    found = Space(kwok.plane, namespace)
    found.profiles("a", "b")
    yield found
    found.clear()
    kwok.plane.install_crds(ROOT / "crds")


@contextmanager
def running(space: Space, source: Path, crds: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Install CRDs, and run the operator of a source tree. The block starts once it has reconciled every ensemble."""
    space.plane.install_crds(crds)
    monkeypatch.setenv("PYTHONPATH", f"{source / 'operator'}:{source / 'runtime'}")
    selects_revision = source.name in SELECTING_REVISIONS

    def has_own_selectors() -> bool:
        selectors = [service["spec"]["selector"] for service in space.items("services")]
        return {"ensembles.dev/revision" in selector for selector in selectors} == {selects_revision}

    with Operator(space.plane) as operator:
        # The first cycle deletes no pod, so only a later one shows that the operator keeps them.
        wait_for(lambda: count_cycles(operator) > 0, "the first reconcile cycle")
        reconcile_ensembles(space)
        yield
        wait_for(has_own_selectors, "the Service selectors of the intended release")
        operator.program.kill(signal.SIGTERM)


def count_cycles(operator: Operator) -> float:
    try:
        return operator.metrics().get("ensembles_operator_reconcile_seconds_count", 0)
    except OSError:  # it is not listening yet
        return 0


def reconcile_ensembles(space: Space) -> None:
    """Change a field that no pod depends on, and wait until the operator reports the new generation as up to date."""
    collection = f"{ENSEMBLES}/namespaces/{space.namespace}/inferenceensembles"
    for body in space.plane.admin.items(collection):
        name = body["metadata"]["name"]
        priority = body["spec"].get("priority", 0) + 1
        space.plane.admin.merge(f"{collection}/{name}", {"spec": {"priority": priority}})
        wait_until_up_to_date(space, name)


def wait_until_up_to_date(space: Space, name: str) -> None:
    def is_up_to_date() -> bool:
        if space.condition(name, "UpToDate")[0]:
            return space.is_current(name, "UpToDate")
        return space.is_current(name, "Progressing", "False")  # release 5d52c7f has no condition UpToDate

    wait_for(is_up_to_date, f"the current generation of {name} to be up to date")


def wait_for_ready_pods(space: Space, name: str, count: int) -> set[str]:
    """Wait until an ensemble is up to date with this many ready pods, and return their UIDs."""
    wait_until_up_to_date(space, name)
    wait_for(lambda: sum(map(is_ready, space.pods(name))) == count, f"{count} ready pods of {name}")
    return space.list_pod_uids(name)


@pytest.mark.slow
def test_upgrade_and_downgrade_restart_no_pod(space: Space, sources: Sources, monkeypatch: pytest.MonkeyPatch) -> None:
    previous = sources(BEFORE_AUTOSCALING)
    with running(space, previous, previous / "crds", monkeypatch):
        space.apply("one", **ONE)
        space.apply("two", **ONE, replicas=2)
        pods = wait_for_ready_pods(space, "one", 1) | wait_for_ready_pods(space, "two", 2)

    def assert_same_pods() -> None:
        assert {pod["metadata"]["uid"] for pod in space.items("pods")} == pods
        assert len(space.pods()) == 3, "a pod is terminating"

    def has_disruption_budget() -> bool:
        return bool(space.made("one")["poddisruptionbudgets"])

    with running(space, ROOT, ROOT / "crds", monkeypatch):
        wait_for(has_disruption_budget, "the disruption budget of the single replica")
    assert_same_pods()

    with running(space, previous, ROOT / "crds", monkeypatch):  # the older chart with crds.install=false
        wait_for(lambda: not has_disruption_budget(), "the deletion of a budget that this operator cannot release")
    assert_same_pods()

    with running(space, ROOT, ROOT / "crds", monkeypatch):
        space.apply("two", **ONE, replicas=2, rollout={"maxSurge": 1}, service={"type": "NodePort"})
        space.wait("two", "UpToDate")
    assert_same_pods()

    with running(space, previous, previous / "crds", monkeypatch):  # helm rollback, with new fields in use
        pass
    assert_same_pods()


@pytest.mark.parametrize(
    "release",
    [
        "72232c88",
        "91e13555",
        "f7ceee30",
        "5f9acb54",
        pytest.param("a490328a", marks=pytest.mark.slow),
        pytest.param("d3649ced", marks=pytest.mark.slow),
        pytest.param("7f0b1a2", marks=pytest.mark.slow),
        pytest.param("5d52c7f", marks=pytest.mark.slow),
    ],
)
def test_upgrade_and_downgrade_keep_all_endpoints(
    space: Space, release: str, sources: Sources, monkeypatch: pytest.MonkeyPatch
) -> None:
    source = sources(release)
    with running(space, source, source / "crds", monkeypatch):
        space.apply("two", **ONE, replicas=2)
        wait_for_ready_pods(space, "two", 2)
        wait_for(lambda: len(get_ready_endpoints(space, "two")) == 2, "both endpoints")
    labels = {pod["metadata"]["uid"]: pod["metadata"]["labels"] for pod in space.pods()}
    recording = Recording(space, "endpointslices")

    for version in (ROOT, source):
        with running(space, version, version / "crds", monkeypatch):
            pass

    assert count_fewest_endpoints(recording, "two") == [2]
    # No pod was relabeled, so the order in which the EndpointSlice controller sees the changes cannot matter.
    assert {pod["metadata"]["uid"]: pod["metadata"]["labels"] for pod in space.items("pods")} == labels


def test_upgrade_from_the_previous_release_keeps_cpu_pods(
    space: Space, sources: Sources, monkeypatch: pytest.MonkeyPatch
) -> None:
    """New pods get an annotation and a node affinity that these lack."""
    previous = sources(PREVIOUS_RELEASE)
    space.profiles("a", "b", device_type="cpu-1", memory_mib=100)
    pods: set[str] = set()
    with running(space, previous, previous / "crds", monkeypatch):
        for name, replicas in (("one", 1), ("two", 2)):
            body = ensemble(name, space.namespace, devices={"kinds": ["CPU"]}, replicas=replicas)
            for member in body["spec"]["members"]:
                del member["deviceKinds"]
            space.plane.admin.apply(body)
            pods |= wait_for_ready_pods(space, name, replicas)

    for version in (ROOT, previous):
        with running(space, version, version / "crds", monkeypatch):
            assert {pod["metadata"]["uid"] for pod in space.pods()} == pods
            assert len(space.items("pods")) == len(pods)


@pytest.mark.slow
def test_autoscaled_ensemble_is_managed_after_the_documented_downgrade(
    space: Space, sources: Sources, monkeypatch: pytest.MonkeyPatch
) -> None:
    previous = sources(BEFORE_AUTOSCALING)
    guide = (ROOT / "docs" / "reference/older-releases.md").read_text()
    (patch,) = re.findall(r"kubectl patch ie NAME --type merge --patch '(.+)'", guide)
    with running(space, ROOT, ROOT / "crds", monkeypatch):
        space.apply("e", **ONE, objective={"p99Ms": 250}, autoscaling={"minReplicas": 3, "maxDevices": 4})
        pods = wait_for_ready_pods(space, "e", 3)
        space.plane.kubectl("patch", "ie", "e", "--type", "merge", "--patch", patch, namespace=space.namespace)
        space.wait("e", "UpToDate")

    with running(space, previous, previous / "crds", monkeypatch):
        assert space.condition("e", "Accepted")[0] == "True"
        assert space.list_pod_uids("e") == pods
        space.delete_pod(space.pods("e")[0])
        wait_for(lambda: len(space.pods("e")) == 3, "the lost pod's successor")


def test_fields_of_later_crds_are_ignored_and_reported(
    space: Space, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    crd = yaml.safe_load((ROOT / "crds" / "inferenceensembles.yaml").read_text())
    spec = crd["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["properties"]["spec"]["properties"]
    for properties in (spec, spec["serving"]["properties"], spec["members"]["items"]["properties"]):
        properties["future"] = {"type": "string", "default": "on"}
    (tmp_path / "later.json").write_text(json.dumps(crd))

    with running(space, ROOT, ROOT / "crds", monkeypatch):
        space.apply("one", **ONE)
        before = wait_for_ready_pods(space, "one", 1)
        space.plane.install_crds(tmp_path)
        wait_for(lambda: "future" in space.ensemble("one")["spec"], "the new defaults")
        space.apply("one", **ONE, replicas=2)
        assert before < wait_for_ready_pods(space, "one", 2)

        def is_reported() -> bool:
            """Send another event, since a watch that predates the new CRD prunes the fields for a few seconds."""
            mark = f"example.com/time={time.monotonic()}"
            space.plane.kubectl("annotate", "--overwrite", "inferenceensemble/one", mark, namespace=space.namespace)
            return "spec.serving.future" in space.condition("one", "Accepted")[2]

        wait_for(is_reported, "the report of the unknown fields")
        assert before < space.list_pod_uids("one")


@pytest.mark.slow
def test_private_ensemble_that_fills_its_node_gets_no_sidecar_on_its_old_runtime(
    space: Space, sources: Sources, monkeypatch: pytest.MonkeyPatch
) -> None:
    space.profiles("a", device_type="cpu-64")
    body = ensemble("private", space.namespace, devices={"kinds": ["CPU"], "cpuCoresPerDevice": 64})
    member = body["spec"]["members"][0] | {"deviceKinds": ["CPU"]}
    member["model"]["secretName"] = "reader"
    body["spec"]["members"] = [member]
    with running(space, sources("a490328a"), ROOT / "crds", monkeypatch):
        space.plane.admin.apply(body)
        space.wait("private", "UpToDate")
    before = space.list_pod_uids("private")

    with running(space, ROOT, ROOT / "crds", monkeypatch):
        body["spec"]["replicas"] = 2
        space.plane.admin.apply(body)
        wait_for(lambda: space.status("private").get("readyReplicas") == 2, "a second replica")

    assert before < space.list_pod_uids("private")
    assert {c["name"] for pod in space.pods() for c in pod["spec"]["initContainers"]} == {"fetch-0"}


def test_cpu_ensemble_keeps_its_pod_and_its_size(
    space: Space, sources: Sources, monkeypatch: pytest.MonkeyPatch
) -> None:
    def apply(name: str, **spec: str) -> str:
        body = ensemble(name, space.namespace, dict.fromkeys("abc", 1.0), devices={"kinds": ["CPU"]}, **spec)
        for member in body["spec"]["members"]:
            del member["deviceKinds"]
        space.plane.admin.apply(body)
        space.wait(name, "UpToDate")
        (pod,) = space.pods(name)
        return pod["spec"]["containers"][0]["resources"]["requests"]["cpu"]

    previous = sources("91e13555")
    space.profiles(*"abc", device_type="cpu-1", memory_mib=100)
    with running(space, previous, ROOT / "crds", monkeypatch):
        assert apply("old") == "3"
    pods = space.list_pod_uids("old")

    with running(space, ROOT, ROOT / "crds", monkeypatch):
        assert apply("new") == "2"
        assert space.list_pod_uids("old") == pods
        assert apply("old", restartedAt="1") == "3"


def test_trees_keep_their_gpu_until_the_next_rollout(
    space: Space, sources: Sources, monkeypatch: pytest.MonkeyPatch
) -> None:
    def list_gpu_pods() -> list[str]:
        limits = {pod["metadata"]["uid"]: pod["spec"]["containers"][0]["resources"]["limits"] for pod in space.pods()}
        return [uid for uid, limit in limits.items() if "nvidia.com/gpu" in limit]

    space.profiles("a", device_type="cpu-1", seconds=0.004, memory_mib=100)
    with running(space, sources("a490328a"), ROOT / "crds", monkeypatch):
        space.plane.admin.apply(tree_ensemble("trees", space.namespace, "a"))
        space.wait("trees", "UpToDate")
    (first,) = list_gpu_pods()

    with running(space, ROOT, ROOT / "crds", monkeypatch):
        space.plane.admin.apply(tree_ensemble("trees", space.namespace, "a", replicas=2))
        wait_for(lambda: space.status("trees").get("readyReplicas") == 2, "a second replica")
        assert list_gpu_pods() == [first]

        space.plane.admin.apply(tree_ensemble("trees", space.namespace, "a", replicas=2, restartedAt="1"))
        wait_for(lambda: space.is_current("trees", "UpToDate") and not list_gpu_pods(), "replicas without GPUs")
