"""Upgrades and downgrades of the operator and its CRDs, with the source of the previous release."""

from __future__ import annotations

import json
import signal
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
import yaml

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_operator.manifests.pod import SAFE_TO_EVICT
from ensemble_operator.manifests.transforms import get_transform_key
from support.releases import PREVIOUS_RELEASE, RELEASE_10, extract_release
from support.testbed.history import Recording, count_fewest_endpoints, get_ready_endpoints
from support.testbed.kwok import Kwok, gpu_node
from support.testbed.operating import ENSEMBLES, Operator, Space, ensemble, is_ready, profile
from support.testbed.processes import wait_for

pytestmark = pytest.mark.timeout(300)
ROOT = Path(__file__).parents[2]
NODES = (gpu_node("upgrade-a", count=2), gpu_node("upgrade-b", count=2))
ONE = {"devices": {"kinds": ["GPU"], "max": 1}}


@pytest.fixture(scope="module")
def previous(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return extract_release(PREVIOUS_RELEASE, tmp_path_factory.mktemp("previous"))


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

    with Operator(space.plane, allow_custom_code="true") as operator:
        # The first cycle deletes no pod, so only a later one shows that the operator keeps them.
        wait_for(lambda: count_cycles(operator) > 0, "the first reconcile cycle")
        reconcile_ensembles(space)
        yield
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
    wait_for(lambda: space.is_current(name, "UpToDate"), f"the current generation of {name} to be up to date")


def wait_for_ready_pods(space: Space, name: str, count: int) -> set[str]:
    """Wait until an ensemble is up to date with this many ready pods, and return their UIDs."""
    wait_until_up_to_date(space, name)
    wait_for(lambda: sum(map(is_ready, space.pods(name))) == count, f"{count} ready pods of {name}")
    return space.list_pod_uids(name)


def test_upgrade_and_downgrade_keep_all_endpoints(
    space: Space, previous: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with running(space, previous, previous / "crds", monkeypatch):
        space.apply("two", **ONE, replicas=2)
        wait_for_ready_pods(space, "two", 2)
        wait_for(lambda: len(get_ready_endpoints(space, "two")) == 2, "both endpoints")
    labels = {pod["metadata"]["uid"]: pod["metadata"]["labels"] for pod in space.pods()}
    recording = Recording(space, "endpointslices")

    for version in (ROOT, previous):
        with running(space, version, version / "crds", monkeypatch):
            pass

    assert count_fewest_endpoints(recording, "two") == [2]
    # No pod was relabeled, so the order in which the EndpointSlice controller sees the changes cannot matter.
    assert {pod["metadata"]["uid"]: pod["metadata"]["labels"] for pod in space.items("pods")} == labels


def apply_project(space: Space) -> None:
    """Apply an ensemble whose saved function takes much longer than its members, and the function's profile."""
    options = {
        "inputs": [{"name": "numbers", "datatype": "FP64", "shape": [2], "columns": ["a", "b"]}],
        "outputs": [{"name": "estimate", "datatype": "FP64", "shape": []}],
        "predict": True,
    }
    files = {"functions": {"uri": "https://models/functions.zip", "sha256": "f" * 64}}
    body = ensemble(
        "project",
        space.namespace,
        devices={"kinds": ["CPU"]},
        transforms=[{"type": "Functions", "allowCode": True, "files": files, "options": options}],
        combination={"rule": "Transform", "predictions": "Values"},
    )
    for member in body["spec"]["members"]:
        del member["deviceKinds"]
    measured = profile("functions", space.namespace, "cpu-1", seconds=0.02, memory_mib=100)
    measured["spec"]["model"]["sha256"] = get_transform_key(EnsembleSpec.model_validate(body["spec"]))[0]
    measured["spec"]["transform"] = {"rowsPerItem": 1, "itemBytes": 24}
    space.plane.admin.apply(measured)
    space.plane.admin.apply(body)


def test_upgrade_and_downgrade_keep_cpu_pods(space: Space, previous: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    space.profiles("a", "b", device_type="cpu-1", memory_mib=100)
    pods: set[str] = set()
    with running(space, previous, previous / "crds", monkeypatch):
        for name, replicas in (("one", 1), ("two", 2)):
            body = ensemble(name, space.namespace, devices={"kinds": ["CPU"]}, replicas=replicas)
            for member in body["spec"]["members"]:
                del member["deviceKinds"]
            space.plane.admin.apply(body)
            pods |= wait_for_ready_pods(space, name, replicas)
        apply_project(space)
        pods |= wait_for_ready_pods(space, "project", 1)

    for version in (ROOT, previous):
        with running(space, version, version / "crds", monkeypatch):
            assert {pod["metadata"]["uid"] for pod in space.pods()} == pods
            assert len(space.items("pods")) == len(pods)


def test_upgrade_from_0_10_keeps_pods_whose_template_has_changed(
    space: Space, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """New CPU pods get another anti-affinity, and another value of this annotation."""
    space.profiles("a", "b", device_type="cpu-1", memory_mib=100)
    protected = {"annotations": {SAFE_TO_EVICT: "false"}}
    on_cpu = ensemble("cpu", space.namespace, devices={"kinds": ["CPU"]}, replicas=2, commonMetadata=protected)
    for member in on_cpu["spec"]["members"]:
        del member["deviceKinds"]
    released = extract_release(RELEASE_10, tmp_path)
    with running(space, released, released / "crds", monkeypatch):
        space.plane.admin.apply(on_cpu)
        space.apply("gpu", **ONE, replicas=2)
        pods = wait_for_ready_pods(space, "cpu", 2) | wait_for_ready_pods(space, "gpu", 2)

    with running(space, ROOT, ROOT / "crds", monkeypatch):
        assert {pod["metadata"]["uid"] for pod in space.items("pods")} == pods
        assert len(space.pods()) == len(pods)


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
