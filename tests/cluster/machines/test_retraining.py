"""`save`, `push` and `kubectl apply` update an ensemble that has no spare device, without a restart."""

from __future__ import annotations

import http.client
import itertools
import json
import shutil
import sys
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest
import requests
import yaml
from sklearn.linear_model import LinearRegression

import ensemblectl
from ensemble_operator.manifests import labels
from support.main_job import Workspace
from support.projects import write_scaled_project
from support.retrained import Trainings, read_week, train_week
from support.stores import RunningStore
from support.testbed import images
from support.testbed.cluster import Cluster
from support.testbed.load import Load, Rows
from support.testbed.machines import Machines
from support.testbed.pushed import Pushed, Release

pytestmark = [pytest.mark.slow, pytest.mark.timeout(2400)]

RECORDS = 128


@pytest.fixture
def custom_code(cluster: Cluster) -> Iterator[None]:
    cluster.chart.install(flags=["--set", "allowCustomCode=true"])
    yield
    cluster.chart.install()


def list_containers(ensemble: Pushed) -> set[tuple[str, int]]:
    """Return the UID and the restart count of each serving pod."""
    containers = set()
    for pod in ensemble.space.items("pods", ensemble.name):
        if pod["metadata"]["labels"][labels.COMPONENT] == labels.SERVING:
            containers.add((pod["metadata"]["uid"], pod["status"]["containerStatuses"][0]["restartCount"]))
    return containers


@pytest.mark.usefixtures("custom_code")
def test_good_version_is_promoted_and_bad_one_rejected_in_the_same_pod(
    machines: Machines, cluster: Cluster, room: str, bucket: RunningStore, tmp_path: Path
) -> None:
    trainings = Trainings(tmp_path / "trainings", ["1", "2", "3-sign"])
    workspace = Workspace(Path(sys.executable).with_name("ensemblectl"), tmp_path / "price")
    # The download sidecar takes a little of the node's other half, so no second device fits.
    cores = machines.nodes["node-2"].allocatable("cpu") // 2
    settings = {
        "devices": {"kinds": ["CPU"], "max": 1, "cpuCoresPerDevice": cores},
        "placement": {"nodeSelector": {"kubernetes.io/hostname": "node-2"}},
        "rollout": {"analysis": {"minRows": 200, "minAgreement": 0.8}},
    }

    with Pushed(cluster, room, "price", workspace) as price:

        def push(version: str) -> Release:
            trainings.copy(version, workspace.folder, **settings)
            # The image has another pandas, which these functions do not depend on.
            manifest = price.push(bucket, "--image", images.RUNTIME)
            return Release(manifest, lambda predictions: trainings.identify(predictions) == version)

        first, good, bad = map(push, ("1", "2", "3-sign"))
        price.deploy(first, trainings.records)
        containers = list_containers(price)
        assert len(containers) == 1

        with price.send_load(trainings.records, [first, good]):
            price.deploy(good, trainings.records)
        rollout = price.space.status("price")["rollout"]
        assert (rollout["method"], rollout["analysis"]["outcome"]) == ("InPlace", "Passed")
        assert set(rollout["estimatedMembers"]) == {"ridge", "linear"}, "a device was free for profiling"

        with price.send_load(trainings.records, [good]):
            price.apply(bad)
            price.space.wait("price", "Stalled", "True", 600)
        rollout = price.space.status("price")["rollout"]
        assert (rollout["phase"], rollout["analysis"]["reason"]) == ("RolledBack", "LowAgreement")

        with price.send_load(trainings.records, [good, first]):
            price.deploy(first, trainings.records)
        assert list_containers(price) == containers


@pytest.mark.usefixtures("custom_code")
def test_week_with_new_words_passes_the_default_analysis_in_the_same_pod(
    cluster: Cluster, room: str, bucket: RunningStore, tmp_path: Path
) -> None:
    workspace = Workspace(Path(sys.executable).with_name("ensemblectl"), tmp_path / "messages")
    with Pushed(cluster, room, "messages", workspace) as messages:

        def push(week: int) -> Release:
            train_week(tmp_path, "messages", week)
            scores = read_week(tmp_path, week)["scores"][:RECORDS]
            manifest = messages.push(bucket, "--image", images.RUNTIME)
            return Release(manifest, lambda results: np.allclose([result["score"] for result in results], scores))

        first, second = map(push, (0, 1))
        records = read_week(tmp_path, 0)["records"][:RECORDS]
        messages.deploy(first, records)
        containers = list_containers(messages)
        # The default rate saturates two cores, and an analysis yields to the clients of a saturated replica.
        with messages.send_load(records, [first, second], per_second=0.5):
            messages.deploy(second, records)
        rollout = messages.space.status("messages")["rollout"]
        assert (rollout["method"], rollout["analysis"]["outcome"]) == ("InPlace", "Passed")
        assert list_containers(messages) == containers


def save_regression(folder: Path, slope: float, records: list[dict[str, float]]) -> list[float]:
    """Save a function that calls its model, and return its results."""
    model = LinearRegression().fit([[0.0], [1.0]], [0.0, slope])

    def predict(record):
        return float(model.predict(np.array([[record["x"]]]))[0])

    settings = {"spec": {"devices": {"kinds": ["CPU"], "max": 1}, "rollout": {"inPlace": True}}}
    ensemblectl.save(folder, {"m": model}, predict=predict, data=records, verify=False, manifest=settings)
    return list(map(predict, records))


@pytest.mark.usefixtures("custom_code")
def test_function_runs_in_its_workers_and_is_retrained_in_the_same_pod(
    cluster: Cluster, room: str, bucket: RunningStore, tmp_path: Path
) -> None:
    workspace = Workspace(Path(sys.executable).with_name("ensemblectl"), tmp_path / "slope")
    records = [{"x": row + 0.5} for row in range(8)]
    with Pushed(cluster, room, "slope", workspace) as ensemble:

        def push(slope: float) -> Release:
            expected = save_regression(workspace.folder, slope, records)
            manifest = ensemble.push(bucket, "--image", images.RUNTIME)
            return Release(manifest, lambda predictions: np.allclose(predictions, expected))

        first, second = map(push, (1.0, 2.0))
        ensemble.deploy(first, records)
        containers = list_containers(ensemble)
        configs = ensemble.space.items("configmaps", "slope")
        assert any("inPlace" in text for config in configs for text in config["data"].values())

        with ensemble.send_load(records, [first, second]):
            ensemble.deploy(second, records)
        assert list_containers(ensemble) == containers


@pytest.mark.usefixtures("custom_code")
def test_project_goes_from_its_source_to_a_pod_and_is_retrained_there(
    cluster: Cluster, room: str, bucket: RunningStore, tmp_path: Path
) -> None:
    workspace = Workspace(Path(sys.executable).with_name("ensemblectl"), tmp_path / "rent")
    records = [{"x": row / 7} for row in range(RECORDS)]
    with Pushed(cluster, room, "rent", workspace) as ensemble:

        def push(slope: float) -> Release:
            project = write_scaled_project(tmp_path / "project", slope)
            prices = [result["price"] for result in project.predict(records)]
            project.save(workspace.folder)
            # The second `save` keeps this edit.
            file = workspace.folder / "ensemble.yaml"
            document = yaml.safe_load(file.read_text())
            document["spec"] |= {"devices": {"kinds": ["CPU"], "max": 1}, "rollout": {"analysis": {"minRows": 50}}}
            file.write_text(yaml.safe_dump(document))
            manifest = ensemble.push(bucket, "--image", images.RUNTIME)
            return Release(manifest, lambda results: np.allclose([result["price"] for result in results], prices))

        first, second = map(push, (2.0, 2.02))
        shutil.rmtree(tmp_path / "project")
        ensemble.deploy(first, records)
        containers = list_containers(ensemble)
        with ensemble.send_load(records, [first, second], per_second=0.5):
            ensemble.deploy(second, records)
        rollout = ensemble.space.status("rent")["rollout"]
        assert (rollout["method"], rollout["analysis"]["outcome"]) == ("InPlace", "Passed")
        assert list_containers(ensemble) == containers


# The image has no web framework, and the nodes have no network to build another.
WEB_APP = """
    import json
    from infer import predict

    def app(environ, start_response):
        if environ["PATH_INFO"] not in ("/price", "/prices"):  # also those of the probes
            start_response("500 No Such Route", [("Content-Type", "text/plain")])
            return [b"the app's own error"]
        body = json.load(environ["wsgi.input"])
        if environ["PATH_INFO"] == "/price":
            result = predict(body)
        else:
            result = {"predictions": [predict(record)["price"] for record in body["instances"]]}
        start_response("200 OK", [("Content-Type", "application/json")])
        return [json.dumps(result).encode()]
"""


class PriceLoad(Load):
    """Posts one of some records in each request, and accepts the price of any of some versions."""

    def __init__(self, url: str, records: list[dict[str, float]], versions: list[list[float]]) -> None:
        super().__init__(url, lambda *_: False, clients=2, per_second=10, timeout=60)
        self._cases = itertools.cycle(zip(records, zip(*versions, strict=True), strict=True))

    def _send(self, connection: http.client.HTTPConnection, rows: Rows) -> str | None:
        record, prices = next(self._cases)
        connection.request("POST", "/price", json.dumps(record), {"Content-Type": "application/json"})
        response = connection.getresponse()
        body = response.read()
        is_correct = response.status == 200 and np.isclose(json.loads(body)["price"], prices).any()
        return None if is_correct else f"{response.status}: {body[:500]!r}"


@pytest.mark.usefixtures("custom_code")
def test_web_app_goes_from_its_source_to_pods_and_is_retrained_and_rolled_back(
    cluster: Cluster, room: str, bucket: RunningStore, tmp_path: Path
) -> None:
    workspace = Workspace(Path(sys.executable).with_name("ensemblectl"), tmp_path / "rent")
    records = [{"x": row / 7} for row in range(RECORDS)]
    prices = []
    with Pushed(cluster, room, "rent", workspace, path="/prices") as ensemble:

        def push(slope: float, rollout: dict[str, object]) -> Release:
            project = write_scaled_project(tmp_path / "project", slope)
            expected = [result["price"] for result in project.predict(records)]
            prices.append(expected)
            project.write({"web.py": WEB_APP})
            settings = {"spec": {"devices": {"kinds": ["CPU"], "max": 1}, "rollout": rollout}}
            ensemblectl.save(
                workspace.folder,
                app="web:app",
                path="/price",
                data=records[:8],
                project=project.root,
                manifest=settings,
            )
            manifest = ensemble.push(bucket, "--image", images.RUNTIME)
            return Release(manifest, lambda predictions: np.allclose(predictions, expected))

        first, good, bad = (push(slope, {"analysis": {"minRows": 50}}) for slope in (2.0, 2.02, -30.0))
        in_new_pods = push(3.0, {"analysis": None, "inPlace": False})
        shutil.rmtree(tmp_path / "project")
        ensemble.deploy(first, records)
        containers = list_containers(ensemble)
        response = requests.get(f"{ensemble.url}/v2/health/ready", timeout=60)
        assert (response.status_code, response.text) == (500, "the app's own error")

        with PriceLoad(ensemble.url, records, [prices[0], prices[1], prices[3]]) as load:
            ensemble.deploy(good, records)
            rollout = ensemble.space.status("rent")["rollout"]
            assert (rollout["method"], rollout["analysis"]["outcome"]) == ("InPlace", "Passed")

            ensemble.apply(bad)
            ensemble.space.wait("rent", "Stalled", "True", 600)
            assert ensemble.space.status("rent")["rollout"]["phase"] == "RolledBack"
            assert list_containers(ensemble) == containers

            ensemble.deploy(in_new_pods, records)
            load.more(4)
        assert not load.failures, load.summary()
        assert list_containers(ensemble).isdisjoint(containers)
