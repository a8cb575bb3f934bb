"""Ensembles that the runtime image cannot serve go to real nodes with `push --build-image`, from a wheel."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest
import yaml

from ensemblectl.cluster.push.images.needs import read_image_versions
from support.built_images import NOTEBOOK, PIPELINE, PREDICTOR, WHALES, Project, remove_images
from support.main_job import Workspace, run
from support.stores import RunningStore, run_registry
from support.testbed import images
from support.testbed.cluster import Cluster
from support.testbed.machines import OUTSIDE_ADDRESS, Machines
from support.testbed.processes import wait_for
from support.testbed.pushed import Pushed, Release

pytestmark = [pytest.mark.slow, pytest.mark.timeout(2400), pytest.mark.usefixtures("custom_code")]


@pytest.fixture
def repository(machines: Machines, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """A repository for images, from which the nodes pull."""
    with run_registry(tmp_path, OUTSIDE_ADDRESS, auth={}) as registry:
        monkeypatch.setenv("OCI_INSECURE_REGISTRIES", registry.host)
        monkeypatch.setenv("BUILDAH_ISOLATION", "chroot")
        for node in machines.nodes.values():
            node.allow_plain_http(registry.host)
        name = f"{registry.host}/team/runtime"
        yield name
    remove_images(name)


def read_release(manifest: Path, workspace: Workspace) -> Release:
    expected = pd.read_csv(workspace.folder / "expected.csv")

    def is_correct(predictions: Any) -> bool:
        probabilities = predictions
        if isinstance(predictions[0], dict):
            probabilities = [row["probabilities"] for row in predictions]
            if [row["label"] for row in predictions] != expected["label"].tolist():
                return False
        return np.allclose(probabilities, expected[["no", "yes"]], rtol=0, atol=1e-5)

    return Release(manifest, is_correct)


def read_spec(release: Release) -> dict[str, Any]:
    return yaml.safe_load(release.manifest.read_text())["spec"]


@pytest.mark.parametrize(("project", "levels"), [(PIPELINE, {1}), (PREDICTOR, {1, 2})], ids=["sklearn", "autogluon"])
def test_ensemble_is_pushed_retrained_and_rolled_back_under_load(
    cluster: Cluster,
    room: str,
    bucket: RunningStore,
    repository: str,
    tmp_path: Path,
    project: Project,
    levels: set[int],
) -> None:
    workspace = project.install(tmp_path)
    options = ["--build-image", repository, "--builder", "buildah", "--base-image", project.base_image]
    with Pushed(cluster, room, "churn", workspace) as ensemble:
        project.train(workspace, seed=0)
        with pytest.raises(AssertionError, match="pass --build-image"):
            ensemble.push(bucket)
        first = read_release(ensemble.push(bucket, *options), workspace)
        assert ensemble.push(bucket, *options).read_bytes() == first.manifest.read_bytes()
        assert read_spec(first)["placement"]["image"].startswith(f"{repository}@sha256:")
        assert {member.get("level", 1) for member in read_spec(first)["members"]} == levels
        records = json.loads(pd.read_csv(workspace.folder / "rows.csv").to_json(orient="records"))
        ensemble.deploy(first, records)

        project.train(workspace, seed=2)
        second = read_release(ensemble.push(bucket, *options), workspace)
        assert read_spec(second)["placement"] == read_spec(first)["placement"]
        ensemble.update_and_roll_back(first, second, records)


def test_ensemble_saved_in_a_jupyter_kernel_returns_the_results_of_the_notebook(
    cluster: Cluster, room: str, bucket: RunningStore, repository: str, tmp_path: Path
) -> None:
    workspace = NOTEBOOK.install(tmp_path)
    NOTEBOOK.train(workspace, seed=0)
    records = json.loads(pd.read_csv(workspace.folder / "rows.csv").to_json(orient="records"))
    expected = pd.read_csv(workspace.folder / "expected.csv")

    def is_correct(predictions: Any) -> bool:
        served = pd.DataFrame(predictions)
        return served["label"].equals(expected["label"]) and np.allclose(served["risk"], expected["risk"], atol=1e-6)

    options = ["--build-image", repository, "--builder", "buildah", "--base-image", NOTEBOOK.base_image]
    with Pushed(cluster, room, "churn", workspace) as ensemble:
        with pytest.raises(AssertionError, match=r"python 3\.12.*inflection.*pass --build-image"):
            ensemble.push(bucket)
        ensemble.deploy(Release(ensemble.push(bucket, *options), is_correct), records)


def test_example_of_the_readme_returns_the_results_of_the_notebook(
    cluster: Cluster, room: str, bucket: RunningStore, repository: str, tmp_path: Path
) -> None:
    """The notebook has another Python, OpenCV with libGL, a lazily imported package and a local wheel.

    Run it alone and with `-s` to see the time of a cold start: the other tests leave shared layers on the nodes.
    """
    workspace = WHALES.install(tmp_path)
    WHALES.train(workspace, seed=0)
    records = json.loads((workspace.folder / "records.json").read_text())
    expected = json.loads((workspace.folder / "expected.json").read_text())
    assert not np.allclose(*expected, atol=1e-3), "the photos must have different results"

    def is_correct(predictions: Any) -> bool:
        return np.shape(predictions) == np.shape(expected) and np.allclose(predictions, expected, rtol=0, atol=1e-5)

    with Pushed(cluster, room, "whales", workspace) as ensemble:
        manifest = ensemble.push(bucket, "--build-image", repository, "--builder", "buildah", *WHALES.image_options)
        started = time.monotonic()
        ensemble.deploy(Release(manifest, is_correct), records)
        print(f"\nfrom kubectl apply to the first prediction: {time.monotonic() - started:.0f} s")


def test_other_versions_keep_a_pushed_replica_unready_and_only_warn_otherwise(
    cluster: Cluster, room: str, bucket: RunningStore, tmp_path: Path
) -> None:
    workspace = PIPELINE.install(tmp_path)
    # This estimator loads in a later version without an error.
    training = (
        "import joblib, sklearn.linear_model as m; joblib.dump(m.Ridge().fit([[0], [1]], [0, 1]), 'ridge.joblib')"
    )
    run(workspace.ensemblectl.with_name("python"), "-c", training, cwd=workspace.folder)
    local = workspace.run("init", "ridge.joblib", "--name", "ridge", "--allow-pickle").stdout
    (workspace.folder / "ensemble.yaml").write_text(local)
    versions = ("scikit-learn 1.5.2", f"scikit-learn {read_image_versions('onnx')['scikit-learn']}")

    with Pushed(cluster, room, "ridge", workspace) as ensemble:
        pushed_file = ensemble.push(bucket, "--image", images.RUNTIME)
        manifest = yaml.safe_load(pushed_file.read_text())
        cluster.plane.kubectl("apply", "-f", "-", manifests=[manifest], namespace=room)

        def reports_versions(condition: str) -> bool:
            _, _, message = ensemble.space.condition("ridge", condition)
            return all(text in message for text in (*versions, "--build-image"))

        wait_for(lambda: reports_versions("Profiled"), "a profiling failure with both versions", 300)
        assert ensemble.space.condition("ridge", "Ready")[0] == "False"

        for field in ("requireVersions", "trainedWith"):  # earlier releases wrote neither
            del manifest["spec"]["members"][0]["model"][field]
        cluster.plane.kubectl("apply", "-f", "-", manifests=[manifest], namespace=room)
        ensemble.space.wait("ridge", "Ready", "True", 300)

        def has_warning() -> bool:
            selector = "--field-selector=reason=VersionMismatch,type=Warning"
            events = cluster.plane.kubectl("get", "events", selector, namespace=room)
            return all(text in events for text in versions)

        wait_for(has_warning, "an Event with both versions", 300)

        # The profile exists now, so only the replica can notice the versions.
        ensemble.space.delete("ridge")
        wait_for(lambda: not ensemble.space.items("pods", "ridge"), "no pod of ridge")
        cluster.plane.kubectl("apply", "-f", str(pushed_file), namespace=room)
        wait_for(lambda: reports_versions("Degraded"), "a replica's failure with both versions", 300)
        assert ensemble.space.condition("ridge", "Ready")[0] == "False"
