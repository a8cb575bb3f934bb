"""The documented `helm upgrade` from the previous release, and the upgrade of runtimes after it, on simulated nodes.

The operator is a process with the Deployment's environment and the ServiceAccount's permissions.
"""

from __future__ import annotations

import json
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from importlib.metadata import version
from pathlib import Path

import pytest
import yaml

from support.releases import (
    PREVIOUS_RELEASE,
    ROOT,
    UNSUPPORTED_RELEASE,
    extract_release,
    read_upgrade_command,
)
from support.testbed.binaries import provide
from support.testbed.helm import Helm
from support.testbed.history import Recording
from support.testbed.kwok import Kwok, gpu_node
from support.testbed.operating import Operator, Space, is_ready
from support.testbed.processes import wait_for

pytestmark = pytest.mark.timeout(600)
NODES = (gpu_node("runtime-a", count=8),)
NAMES = ("one", "two")
ONE_GPU = {"kinds": ["GPU"], "max": 1}
VERSION = version("ensemblectl")
NEW = f"localhost/ensemble-runtime:{VERSION}-full"


@dataclass
class Installation:
    """The Helm release `ensembles`, in the namespace of the ensembles."""

    space: Space
    helm: Helm
    previous: Path
    monkeypatch: pytest.MonkeyPatch

    @property
    def old_image(self) -> str:
        chart = yaml.safe_load((self.previous / "charts/ensembles/Chart.yaml").read_text())
        return f"localhost/ensemble-runtime:{chart['appVersion']}-full"

    def upgrade(self, *options: str) -> None:
        self.helm(*read_upgrade_command(), "--namespace", self.space.namespace, *options)

    @contextmanager
    def run_operator(self) -> Iterator[None]:
        """Run the release that the Deployment's image names."""
        plane = self.space.plane
        deployment = plane.admin.get(f"/apis/apps/v1/namespaces/{self.space.namespace}/deployments/ensembles")
        (container,) = deployment["spec"]["template"]["spec"]["containers"]
        source = ROOT if container["image"].endswith(f":{VERSION}") else self.previous
        settings = {
            entry["name"].removeprefix("ENSEMBLES_").lower(): entry.get("value", "") for entry in container["env"]
        }
        settings |= {"liveness_port": 0, "metrics_port": 0, "webhook_port": 0, "runtime_platforms": "linux/amd64"}
        self.monkeypatch.setenv("PYTHONPATH", f"{source / 'operator'}:{source / 'runtime'}")
        with Operator(plane, token=plane.service_account(self.space.namespace, "ensembles"), **settings) as operator:
            yield
            operator.program.kill(signal.SIGTERM)


@pytest.fixture(params=[PREVIOUS_RELEASE])
def installation(
    request: pytest.FixtureRequest,
    kwok: Kwok,
    nodes: list[str],
    namespace: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> Iterator[Installation]:
    helm = Helm(provide(["helm"], print)["helm"], tmp_path, kwok.plane.kubeconfig())
    previous = extract_release(request.param, tmp_path / "previous")
    helm.install("ensembles", namespace, {"watchNamespaces": [namespace]}, chart=previous / "charts" / "ensembles")
    space = Space(kwok.plane, namespace)
    space.profiles("a", "b")
    monkeypatch.setenv("KUBECONFIG", str(kwok.plane.kubeconfig(namespace=namespace)))
    yield Installation(space, helm, previous, monkeypatch)
    space.clear()
    helm.uninstall("ensembles", namespace)
    kwok.plane.install_crds(ROOT / "crds")


def run_upgrade(*arguments: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "ensemblectl", "upgrade", *arguments]
    return subprocess.run(command, capture_output=True, text=True, check=False)


def wait_for_runtimes(space: Space, state: str, image: str) -> None:
    expected = {"state": state, "images": [image]}
    wait_for(lambda: all(space.status(name).get("runtime") == expected for name in NAMES), f"runtimes that are {state}")


def list_uids(space: Space) -> set[str]:
    return {pod["metadata"]["uid"] for pod in space.items("pods")}


def count_surge_pods(recording: Recording) -> int:
    """Return the most ensembles that were rolling out at one time."""
    # The namespace also has the pod of the operator's Deployment.
    counts = (sum("ensembles.dev/copy" in pod["metadata"]["labels"] for pod in pods) for pods in recording.replay())
    return max(counts) - len(NAMES)


def deploy_with_previous_release(installation: Installation) -> None:
    with installation.run_operator():
        for name in NAMES:
            installation.space.apply(name, devices=ONE_GPU)
            installation.space.wait(name, "UpToDate")


def test_upgrade_to_a_broken_runtime_causes_no_outage(installation: Installation) -> None:
    space = installation.space
    deploy_with_previous_release(installation)
    before = list_uids(space)

    # The upgrade replaces the operator, but no other pod. A default image that cannot start does no harm.
    installation.upgrade("--set", "runtime.full.tag=broken")
    with installation.run_operator():
        wait_for_runtimes(space, "Outdated", installation.old_image)
        assert space.plane.kubectl("get", "ie", "-o", "wide", namespace=space.namespace).count("Outdated") == len(NAMES)
        assert list_uids(space) == before

        space.delete_pod(space.pods("two")[0])
        wait_for(lambda: any(map(is_ready, space.pods("two"))), "the lost pod's successor")
        assert space.pods("two")[0]["spec"]["containers"][0]["image"] == installation.old_image

        before = list_uids(space)
        space.apply("one", devices=ONE_GPU, rollout={"progressTimeoutSeconds": 1})
        failed = run_upgrade("one")
        assert failed.returncode == 76, failed.stderr
        assert "one: RolledBack: pod" in failed.stdout
        assert list_uids(space) == before


@pytest.mark.parametrize("installation", [UNSUPPORTED_RELEASE], indirect=True)
def test_unsupported_runtime_keeps_serving_until_the_step_in_its_status(installation: Installation) -> None:
    space = installation.space
    deploy_with_previous_release(installation)
    before = list_uids(space)

    installation.upgrade()
    with installation.run_operator():
        wait_for_runtimes(space, "Outdated", installation.old_image)
        for name in NAMES:
            # The first cycle deletes no pod, so only a later one shows that the operator keeps them.
            space.apply(name, devices=ONE_GPU, priority=1)
            wait_for(lambda name=name: space.is_current(name, "Accepted", "False"), "the status of the edit")
            _, reason, message = space.condition(name, "Accepted")
            assert reason == "RuntimeTooOld"
            assert "ensemblectl upgrade" in message
            assert space.condition(name, "Ready")[0] == "True"
        assert list_uids(space) == before

        done = run_upgrade("--all")
        assert done.returncode == 0, done.stdout + done.stderr
        wait_for_runtimes(space, "Current", NEW)
        for name in NAMES:
            space.wait(name, "UpToDate")


@pytest.mark.slow
def test_command_and_chart_value_move_one_ensemble_at_a_time(installation: Installation) -> None:
    space = installation.space
    deploy_with_previous_release(installation)

    installation.upgrade()
    with installation.run_operator():
        wait_for_runtimes(space, "Outdated", installation.old_image)
        recording = Recording(space, "pods")
        done = run_upgrade("--all", "--max-concurrent", "1")
        assert done.returncode == 0, done.stdout + done.stderr
        assert [space.status(name)["runtime"] for name in NAMES] == [{"state": "Current", "images": [NEW]}] * len(NAMES)
        assert count_surge_pods(recording) == 1

    installation.upgrade("--set", "runtime.full.tag=next,runtime.autoUpgrade=true,runtime.maxConcurrentUpgrades=1")
    recording = Recording(space, "pods")
    with installation.run_operator():
        wait_for_runtimes(space, "Current", "localhost/ensemble-runtime:next")
        assert count_surge_pods(recording) == 1


def test_command_leaves_an_ensemble_on_the_image_with_its_python(installation: Installation) -> None:
    space = installation.space
    with installation.run_operator():
        space.apply("one", devices=ONE_GPU)
        pins = ["cloudpickle==3", "python==3.11"]
        patch = json.dumps([{"op": "add", "path": "/spec/members/0/model/trainedWith", "value": pins}])
        space.plane.kubectl("patch", "ie", "one", "--type=json", "--patch", patch, namespace=space.namespace)
        space.wait("one", "UpToDate")
    before = list_uids(space)

    installation.upgrade()
    with installation.run_operator():
        wait_for(lambda: space.status("one")["runtime"]["state"] == "Outdated", "the new operator's status")
        rejected = run_upgrade("one")

    assert rejected.returncode == 76, rejected.stderr
    assert "need python==3.11" in rejected.stdout and "--build-image" in rejected.stdout
    assert {pod["metadata"]["uid"] for pod in space.pods("one")} <= before
    assert space.status("one")["runtime"]["images"] == [installation.old_image]
