"""No request fails during the documented upgrade from the previous release, with its operator and its runtime."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable, Iterator
from importlib.metadata import version
from pathlib import Path

import pytest

from support.diabetes_project import RECORDS, save_diabetes
from support.environments import UV, locate_packages
from support.main_job import Workspace, run
from support.releases import PREVIOUS_RELEASE, PREVIOUS_VERSION, extract_release, read_upgrade_command
from support.stores import RunningStore
from support.testbed import enclosure, images
from support.testbed.cluster import OPERATORS, Cluster
from support.testbed.machines import Machines
from support.testbed.operating import is_ready
from support.testbed.processes import wait_for
from support.testbed.pushed import Pushed, Release
from support.testbed.pythons import OLDEST_PYTHON
from support.testbed.release_images import replace_project
from support.testbed.served import READY_SECONDS, Served
from support.third_party import provide_old_runtime
from support.wheels import build_wheel

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1800)]
OLD, NEW = PREVIOUS_VERSION, version("ensemblectl")
OPERATOR, RUNTIME = "localhost/ensemble-operator", "localhost/ensemble-runtime"
WAIT = ("--wait", "--timeout", "240s")


@pytest.fixture
def previous_revision(machines: Machines, cluster: Cluster, tmp_path: Path) -> Iterator[str]:
    """Install the previous release with its default tags, and return the number of that Helm revision."""
    source = extract_release(PREVIOUS_RELEASE, tmp_path / "previous")
    wheel = build_wheel(tmp_path, source)
    operator = enclosure.archives()[1]
    runtime = images.provide_derived(images.OLDEST_RUNTIME)
    archive = tmp_path / "image.tar"
    replace_project(operator, wheel, f"{OPERATOR}:{OLD}", archive)
    machines.nodes["node-1"].load(archive)
    replace_project(runtime, wheel, f"{RUNTIME}:{OLD}-onnx", archive, OLDEST_PYTHON)
    for node in machines.nodes.values():
        node.load(archive)
        node.tag(images.RUNTIME, f"{RUNTIME}:{NEW}-onnx")
        node.tag(images.OPERATOR, f"{OPERATOR}:{NEW}")
        node.tag(images.OPERATOR, f"{RUNTIME}:broken")  # it has the runtime, but cannot load the models
    archive.unlink()
    chart = str(source / "charts" / "ensembles")
    values = ["--set-string", f"nodeSelector.{OPERATORS}=yes", "--set", "allowCustomCode=true"]
    output = cluster.chart.helm("upgrade", cluster.chart.release, chart, *values, *WAIT)
    yield output.partition("REVISION: ")[2].split()[0]
    cluster.chart.install()


def read_runtime_versions(ensemble: Served) -> set[str]:
    versions = set()
    for pod in ensemble.pods():
        command = ("exec", pod["metadata"]["name"], "-c", "runtime", "--", "ensemble-runtime", "--version")
        versions.add(ensemble.cluster.plane.kubectl(*command, namespace=ensemble.space.namespace).strip())
    return versions


def run_helm(ensemble: Served, *arguments: str) -> None:
    """Replace the operator, and check that the new one reconciles the ensemble without restarting a container."""
    before = ensemble.containers()
    chart = ensemble.cluster.chart
    chart.helm(*arguments, *WAIT)
    operators = (
        "get",
        "pods",
        "-l",
        "app.kubernetes.io/name=ensemble-operator",
        "--field-selector=status.phase=Running",
        "-o",
        "name",
    )
    plane = ensemble.cluster.plane
    wait_for(
        lambda: len(plane.kubectl(*operators, namespace=chart.namespace).split()) == 1, "the old operator's exit", 120
    )
    for _ in range(2):  # the first cycle deletes no pod
        ensemble.apply(priority=ensemble.manifest["spec"].get("priority", 0) + 1)
        ensemble.wait("UpToDate")
    assert ensemble.containers() == before


def replace_pod(ensemble: Served) -> None:
    ensemble.space.delete_pod(ensemble.pods()[0])
    wait_for(lambda: sum(map(is_ready, ensemble.pods())) == 2, "the lost pod's successor", READY_SECONDS)


def get_state(ensemble: Served) -> str | None:
    return ensemble.space.status(ensemble.name).get("runtime", {}).get("state")


def test_upgrade_and_rollback_fail_no_request(
    previous_revision: str, machines: Machines, served: Callable[..., Served]
) -> None:
    ensemble = served(
        "upgraded",
        devices={"kinds": ["CPU"], "max": 1},
        replicas=2,
        combination={"rule": "WeightedMean", "predictions": "Probabilities"},
    )
    ensemble.apply()
    ensemble.has(2)
    namespace = ensemble.space.namespace
    upgrade = ["ensemblectl", "upgrade", ensemble.name]

    with ensemble.load(per_second=20) as load:
        # The new operator replaces a lost pod with the old runtime, and updates that runtime in place.
        run_helm(ensemble, *read_upgrade_command())
        assert get_state(ensemble) == "Outdated"
        replace_pod(ensemble)
        assert read_runtime_versions(ensemble) == {OLD}
        before = ensemble.containers()
        first, second = ensemble.manifest["spec"]["members"]
        ensemble.apply(members=[first | {"weight": 7}, second])
        ensemble.wait("UpToDate")
        ensemble.settled()
        load.more()

        # A runtime that cannot load the models is rolled back.
        run_helm(ensemble, *read_upgrade_command(), "--set", "runtime.onnx.tag=broken")
        subprocess.run(["ensemblectl", "restart", ensemble.name], env=machines.environment(namespace), check=True)
        wait_for(
            lambda: "lastFailure" in ensemble.space.status(ensemble.name), "the new runtime's error", READY_SECONDS
        )
        ensemble.apply(rollout={"progressTimeoutSeconds": 1})
        wait_for(lambda: get_state(ensemble) == "RolledBack", "the rollback", READY_SECONDS)
        assert ensemble.containers() == before
        revert = ("patch", "ie", ensemble.name, "--type=merge", "--patch", '{"spec": {"restartedAt": null}}')
        machines.plane.kubectl(*revert, namespace=namespace)
        ensemble.apply(rollout={"progressTimeoutSeconds": 900})

        # The command moves the ensemble to the new runtime.
        run_helm(ensemble, *read_upgrade_command(), "--set", "runtime.onnx.tag=")
        subprocess.run(upgrade, env=machines.environment(namespace), check=True)
        assert get_state(ensemble) == "Current"
        assert read_runtime_versions(ensemble) == {NEW}

        # The old operator takes over the new pods, and a restart returns them to its runtime.
        run_helm(ensemble, "rollback", ensemble.cluster.chart.release, previous_revision)
        assert get_state(ensemble) == "Outdated"
        subprocess.run(["ensemblectl", "restart", ensemble.name], env=machines.environment(namespace), check=True)
        ensemble.wait("UpToDate")
        assert read_runtime_versions(ensemble) == {OLD}
        load.more()

    print(load.summary())
    assert not load.failures, load.summary()


def install_previous_release(folder: Path) -> Path:
    """Return its `ensemblectl`, in an environment like its image. `previous_revision` has built the wheel."""
    libraries = provide_old_runtime()
    environment = folder / "venv"
    run(libraries / "python", "-m", "venv", "--without-pip", environment)
    run(UV, "pip", "install", "--no-deps", "--offline", "--no-cache", "--python", environment, *folder.glob("*.whl"))
    (site_packages,) = environment.glob("lib/*/site-packages")
    (site_packages / "cached.pth").write_text(str(locate_packages(libraries)))
    return environment / "bin" / "ensemblectl"


@pytest.mark.usefixtures("previous_revision")
def test_folder_of_an_older_python_keeps_its_image_until_it_is_saved_again(
    machines: Machines, cluster: Cluster, room: str, bucket: RunningStore, tmp_path: Path
) -> None:
    project = tmp_path / "project"
    project.mkdir()
    saved, is_correct = save_diabetes(Workspace(install_previous_release(tmp_path), project))

    with Pushed(cluster, room, "diabetes", saved) as ensemble:
        old = Release(ensemble.push(bucket), is_correct)
        ensemble.deploy(old, RECORDS)

        def read_runtime() -> dict[str, object]:
            return ensemble.space.status("diabetes")["runtime"]

        with ensemble.send_load(RECORDS, [old]) as load:
            cluster.chart.helm(*read_upgrade_command(), *WAIT)
            wait_for(lambda: read_runtime()["state"] == "Outdated", "the new operator's status", 180)
            command = ["ensemblectl", "upgrade", "diabetes"]
            upgrade = subprocess.run(command, env=machines.environment(room), capture_output=True, text=True)
            load.more(4)

        assert upgrade.returncode == 76, upgrade.stderr
        assert f"python=={OLDEST_PYTHON}" in upgrade.stdout and "--build-image" in upgrade.stdout
        assert read_runtime()["images"] == [f"{RUNTIME}:{OLD}-onnx"]

        retrained = tmp_path / "retrained"
        retrained.mkdir()
        saved, is_correct = save_diabetes(Workspace(Path(sys.executable).with_name("ensemblectl"), retrained))
        new = Release(Pushed(cluster, room, "diabetes", saved).push(bucket), is_correct)
        with ensemble.send_load(RECORDS, [old, new]):
            ensemble.deploy(new, RECORDS)

        assert read_runtime() == {"state": "Current", "images": [f"{RUNTIME}:{NEW}-onnx"]}
