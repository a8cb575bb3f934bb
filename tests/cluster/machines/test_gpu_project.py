"""A project's folds are profiled, served and retrained on two simulated GPUs, whose kernels run on the stub driver."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from importlib.metadata import distribution
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import yaml
from packaging.requirements import Requirement

from support.gpu import stub_libraries
from support.main_job import Workspace
from support.projects import Project
from support.saving import sum_metric
from support.stores import RunningStore
from support.testbed import images
from support.testbed.cluster import Cluster
from support.testbed.machines import Machines
from support.testbed.pushed import Pushed, Release

pytestmark = [pytest.mark.slow, pytest.mark.timeout(2400)]

MOUNT = "/opt/stubs"
RECORDS = [{"x": row / 7} for row in range(8)]
NETWORK = """
    from torch import nn

    def build_fold():  # it is wide enough to need a GPU of its own on the stub
        return nn.Sequential(nn.Linear(1, 2**19), nn.Tanh(), nn.Tanh(), nn.Linear(2**19, 2))
    """
TRAIN = """
    import torch
    from network import build_fold

    torch.manual_seed({seed})
    for fold in range(2):
        torch.save(build_fold().state_dict(), f"fold{{fold}}.pt")
    """
INFER = """
    import torch
    from network import build_fold

    device = "cuda" if torch.cuda.is_available() else "cpu"
    folds = [build_fold().to(device).eval() for _ in range(2)]
    for number, fold in enumerate(folds):
        fold.load_state_dict(torch.load(f"fold{number}.pt", map_location=device))

    @torch.no_grad()
    def predict(record):
        rows = torch.tensor([[record["x"]]], device=device)
        return torch.cat([fold(rows) for fold in folds]).mean(0).tolist()
    """


@pytest.fixture
def custom_code(cluster: Cluster) -> Iterator[None]:
    cluster.chart.install(flags=["--set", "allowCustomCode=true"])
    yield
    cluster.chart.install()


def link_package(name: str, target: Path, extras: frozenset[str] = frozenset()) -> None:
    """Install a package of this environment, and those that it requires, as hard links."""
    package = distribution(name)
    for file in package.files:
        if ".." not in file.parts and not (target / file).exists():
            (target / file).parent.mkdir(parents=True, exist_ok=True)
            os.link(package.locate_file(file), target / file)
    for requirement in map(Requirement, package.requires or ()):
        if not requirement.marker or any(requirement.marker.evaluate({"extra": extra}) for extra in ("", *extras)):
            link_package(requirement.name, target, frozenset(requirement.extras))


def provide_torch(machines: Machines, room: str) -> dict[str, Any]:
    """Return a `placement` that gives the small image torch and the stub, since the large one takes ten minutes."""
    spec = {"accessModes": ["ReadOnlyMany"], "resources": {"requests": {"storage": "1Gi"}}, "storageClassName": ""}
    claim = {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "stubs"}, "spec": spec}
    folder = machines.folder / "volumes" / machines.provision(claim, room)
    machines.plane.kubectl("apply", "-f", "-", manifests=[claim], namespace=room)
    variables = stub_libraries.install_environment(folder)
    link_package("torch", folder / "site-packages")
    names = ("LD_PRELOAD", "PYTHONPATH", "STUB_OF_CUDA")  # the node provides NVML
    return {
        "env": [{"name": name, "value": variables[name].replace(str(folder), MOUNT)} for name in names],
        "volumes": [{"name": "stubs", "persistentVolumeClaim": {"claimName": "stubs"}}],
        "volumeMounts": [{"name": "stubs", "mountPath": MOUNT}],
    }


@pytest.mark.usefixtures("custom_code")
def test_project_goes_from_its_source_to_two_gpus_and_is_retrained(
    machines: Machines, cluster: Cluster, room: str, bucket: RunningStore, tmp_path: Path
) -> None:
    workspace = Workspace(Path(sys.executable).with_name("ensemblectl"), tmp_path / "folds")
    settings = {
        "devices": {"kinds": ["GPU"], "max": 2},
        "placement": provide_torch(machines, room),
        # A node has two cores, of which the GPUs take one, so there is none for a download sidecar.
        "serving": {"transformWorkers": 1},
        "rollout": {"inPlace": False},
    }
    project = Project(tmp_path / "project", stub_libraries.install_environment(tmp_path / "stubs"))
    project.write({"infer.py": INFER, "network.py": NETWORK})
    project.write_records("records.jsonl", RECORDS)

    with Pushed(cluster, room, "folds", workspace) as ensemble:

        def push(seed: int) -> Release:
            project.evaluate(TRAIN.format(seed=seed))
            expected = project.predict(RECORDS)
            project.save(workspace.folder, "--no-verify")
            file = workspace.folder / "ensemble.yaml"
            document = yaml.safe_load(file.read_text())
            document["spec"] |= settings
            file.write_text(yaml.safe_dump(document))
            manifest = ensemble.push(bucket, "--image", images.RUNTIME)
            return Release(manifest, lambda results: np.allclose(results, expected, atol=1e-4))

        first, second = map(push, (0, 1))
        ensemble.deploy(first, RECORDS)
        matrix = ensemble.space.status("folds")["matrix"]
        assert sorted(row["device"] for row in matrix) == ["gpu0", "gpu1"], matrix
        assert sum_metric(ensemble.url, "ensemble_model_calls_total", path="cell") == 2 * len(RECORDS)

        with ensemble.send_load(RECORDS, [first, second], per_second=0.5):
            ensemble.deploy(second, RECORDS)
