"""Upgrades and downgrades of the operator and its CRDs, with the sources of earlier releases."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
import yaml

from support.testbed.history import Recording, count_fewest_endpoints, get_ready_endpoints
from support.testbed.kwok import Kwok, gpu_node
from support.testbed.operating import Operator, Space
from support.testbed.processes import wait_for

pytestmark = pytest.mark.timeout(300)
ROOT = Path(__file__).parents[2]
PREVIOUS = "7f0b1a2"
NODES = (gpu_node("upgrade-a", count=2), gpu_node("upgrade-b", count=2))
ONE = {"devices": {"kinds": ["GPU"], "max": 1}}


def extract_release(commit: str, folder: Path) -> Path:
    """Write the source of a release into a folder, and return that."""
    command = ["git", "-C", str(ROOT), "archive", commit, "operator", "runtime", "crds"]
    archive = subprocess.run(command, capture_output=True, check=False)
    if archive.returncode != 0:
        (pytest.fail if os.environ.get("CI") == "true" else pytest.skip)(f"this checkout lacks commit {commit}")
    subprocess.run(["tar", "-x", "-C", str(folder)], input=archive.stdout, check=True)
    return folder


@pytest.fixture(scope="module")
def previous(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The source of the last release without autoscaling and rollout limits."""
    return extract_release(PREVIOUS, tmp_path_factory.mktemp("previous"))


@pytest.fixture
def space(kwok: Kwok, nodes: list[str], namespace: str) -> Iterator[Space]:
    found = Space(kwok.plane, namespace)
    found.profiles("a", "b")
    yield found
    found.clear()
    kwok.plane.install_crds(ROOT / "crds")


@contextmanager
def running(space: Space, source: Path, crds: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Install CRDs, and run the operator of a source tree until it is idle."""
    space.plane.install_crds(crds)
    monkeypatch.setenv("PYTHONPATH", f"{source / 'operator'}:{source / 'runtime'}")
    with Operator(space.plane) as operator:
        operator.idle()
        yield
        operator.idle()
        selectors = [service["spec"]["selector"] for service in space.items("services")]
        selects_revision = {"ensembles.dev/revision" in selector for selector in selectors}
        assert selects_revision == {source != ROOT}, "the intended version runs"
        operator.program.kill(signal.SIGTERM)


@pytest.mark.slow
def test_upgrade_and_downgrade_restart_no_pod(space: Space, previous: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def check(expected: set[str] | None = None) -> set[str]:
        for name in ("one", "two"):
            space.wait(name, "UpToDate", seconds=30)
        pods = {pod["metadata"]["uid"] for pod in space.items("pods")}
        assert len(pods) == 3 and pods == (expected or pods)
        return pods

    with running(space, previous, previous / "crds", monkeypatch):
        space.apply("one", **ONE)
        space.apply("two", **ONE, replicas=2)
        pods = check()
    with running(space, ROOT, ROOT / "crds", monkeypatch):
        check(pods)
        assert space.made("one")["poddisruptionbudgets"]
    with running(space, previous, ROOT / "crds", monkeypatch):  # the older chart with crds.install=false
        space.apply("one", **ONE, priority=1)
        check(pods)
        assert not space.made("one")["poddisruptionbudgets"], "the older operator could not release it"
    with running(space, ROOT, ROOT / "crds", monkeypatch):
        space.apply("two", **ONE, replicas=2, rollout={"maxSurge": 1}, service={"type": "NodePort"})
        check(pods)
    with running(space, previous, previous / "crds", monkeypatch):  # helm rollback, with new fields in use
        space.plane.kubectl(
            "patch", "ie/two", "--type=merge", "-p", '{"spec":{"priority":2}}', namespace=space.namespace
        )
        check(pods)


@pytest.mark.parametrize(
    "release",
    ["d3649ced", pytest.param("7f0b1a2", marks=pytest.mark.slow), pytest.param("5d52c7f", marks=pytest.mark.slow)],
)
def test_upgrade_and_downgrade_keep_all_endpoints(
    space: Space, release: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    source = extract_release(release, tmp_path)
    with running(space, source, source / "crds", monkeypatch):
        space.apply("two", **ONE, replicas=2)
        wait_for(lambda: len(get_ready_endpoints(space, "two")) == 2, "both endpoints")
    labels = {pod["metadata"]["uid"]: pod["metadata"]["labels"] for pod in space.pods()}
    recording = Recording(space, "endpointslices")

    for version in (ROOT, source):
        with running(space, version, version / "crds", monkeypatch):
            pass

    assert count_fewest_endpoints(recording, "two") == [2]
    # No pod was relabeled, so the order in which the EndpointSlice controller sees the changes cannot matter.
    assert {pod["metadata"]["uid"]: pod["metadata"]["labels"] for pod in space.items("pods")} == labels


@pytest.mark.slow
def test_autoscaled_ensemble_is_managed_after_the_documented_downgrade(
    space: Space, previous: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    guide = (ROOT / "docs" / "how-to" / "upgrade.md").read_text()
    (patch,) = re.findall(r"kubectl patch ie NAME --type merge --patch '(.+)'", guide)
    with running(space, ROOT, ROOT / "crds", monkeypatch):
        space.apply("e", **ONE, objective={"p99Ms": 250}, autoscaling={"minReplicas": 3, "maxDevices": 4})
        space.wait("e", "UpToDate")
        pods = space.list_pod_uids("e")
        space.plane.kubectl("patch", "ie", "e", "--type", "merge", "--patch", patch, namespace=space.namespace)
        space.wait("e", "UpToDate")

    with running(space, previous, previous / "crds", monkeypatch):
        assert space.condition("e", "Accepted")[0] == "True"
        assert space.list_pod_uids("e") == pods
        space.delete_pod(space.pods("e")[0])
        wait_for(lambda: len(space.pods("e")) == 3, "the lost pod's successor", 30)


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
        space.wait("one", "UpToDate")
        before = [pod["metadata"]["uid"] for pod in space.pods()]
        space.plane.install_crds(tmp_path)
        wait_for(lambda: "future" in space.ensemble("one")["spec"], "the new defaults", 30)
        space.apply("one", **ONE, replicas=2)
        space.wait("one", "UpToDate", seconds=30)

        def is_reported() -> bool:
            """Send another event, since a watch that predates the new CRD prunes the fields for a few seconds."""
            mark = f"example.com/time={time.monotonic()}"
            space.plane.kubectl("annotate", "--overwrite", "inferenceensemble/one", mark, namespace=space.namespace)
            return "spec.serving.future" in space.condition("one", "Accepted")[2]

        wait_for(is_reported, "the report of the unknown fields", 60)
        assert {*before} < {pod["metadata"]["uid"] for pod in space.pods()}
