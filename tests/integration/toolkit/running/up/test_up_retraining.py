"""`ensemblectl up --watch` follows the retrainings of a saved ensemble, whose scaler is refitted each time."""

from __future__ import annotations

import os
import re
import signal
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any
from urllib.error import HTTPError
from urllib.request import urlopen

import psutil
import pytest

from support.main_job import read_json
from support.retrained import Trainings
from support.testbed.processes import wait_for
from support.watching import WatchedFolder

pytestmark = pytest.mark.timeout(900)

ANALYSIS = {"analysis": {"minRows": 100, "minAgreement": 0.8}}


class Project(WatchedFolder):
    def __init__(self, folder: Path, versions: list[str]) -> None:
        super().__init__(folder)
        self._trainings = Trainings(folder / "trainings", versions)

    def publish(self, version: str, **spec: Any) -> None:
        self._trainings.copy(version, self.file.parent, devices={"kinds": ["CPU"], "max": 1}, **spec)

    def predict(self) -> Any:
        return read_json(f"{self.url}/v1/models/price:predict", {"instances": self._trainings.records})

    def find_serving_version(self) -> str:
        return self._trainings.identify(self.predict()["predictions"])

    def is_predicting(self) -> bool:
        try:
            return bool(self.predict())
        except HTTPError as error:
            error.close()
            assert error.code in (503, 504)
            return False

    def list_workers(self) -> list[int]:
        """Return the pids of the transform workers and the prediction processes."""
        with urlopen(f"{self.url}/metrics") as response:
            lines = re.findall(r"ensemble_process_resident_bytes{(.*(?:transform-|@).*)}", response.read().decode())
        return [int(re.findall(r'pid="(\d+)"', labels)[0]) for labels in lines]

    def read_base_value(self) -> float:
        response = read_json(f"{self.url}/v1/models/price:explain", {"instances": self._trainings.records[:1]})
        return response["explanations"][0]["base_value"]

    @contextmanager
    def send_traffic(self) -> Iterator[list[str]]:
        """Collect the version whose plain Python equals each response. A failed request raises."""
        versions: list[str] = []
        stop = threading.Event()

        def send() -> None:
            while not stop.wait(0.03):
                versions.append(self.find_serving_version())

        with ThreadPoolExecutor() as pool:
            clients = [pool.submit(send) for _ in range(2)]
            try:
                yield versions
            finally:
                stop.set()
                for client in clients:
                    client.result()


def measure_server(pid: int) -> tuple[int, int]:
    """Return the number of a command's descendants, and their anonymous memory, which no other test can change."""
    sizes = []
    for process in psutil.Process(pid).children(recursive=True):
        with suppress(psutil.NoSuchProcess):
            memory = process.memory_info()
            sizes.append(memory.rss - memory.shared)
    return len(sizes), sum(sizes)


def test_three_retrainings_go_live_and_a_wrong_sign_does_not(tmp_path: Path) -> None:
    project = Project(tmp_path, ["1", "2", "3", "4", "2-sign"])
    project.publish("1")
    with project.serve() as process:
        project.expect("revision 1 is serving")
        wait_for(lambda: not project.read_update("price").get("tuning"), "tuned engines", 300)
        with project.send_traffic() as versions:
            wait_for(lambda: len(versions) > 10, "the first responses")
            first_base_value = project.read_base_value()
            processes, memory = measure_server(process.pid)
            processes += 1  # the first update starts the host that plans all further ones

            project.publish("2-sign", rollout=ANALYSIS)
            project.expect(
                "revision 2 is rejected: the agreement is below", "'price' differs", "revision 1 keeps serving"
            )
            project.publish("2", rollout=ANALYSIS)
            project.expect("revision 3: all checks passed", "revision 3 is serving")
            assert project.find_serving_version() == "2"
            for version, revision in (("3", 4), ("4", 5)):
                project.publish(version)
                project.expect(f"revision {revision} is serving")
                assert project.find_serving_version() == version

            wait_for(lambda: measure_server(process.pid)[0] <= processes, "the exit of the old workers")
            assert measure_server(process.pid)[1] < 1.1 * memory
            assert project.read_base_value() > first_base_value + 50  # the background has larger homes now
    assert set(versions) <= {"1", "2", "3", "4"}
    assert "process ended" not in project.log.read_text()
    assert "unverified" not in project.log.read_text()


def test_serving_version_restarts_and_is_tuned_after_its_files_are_overwritten(tmp_path: Path) -> None:
    project = Project(tmp_path, ["1", "2"])
    project.publish("1")
    with project.serve():
        project.expect("revision 1 is serving")
        project.publish("2", rollout={"analysis": {"timeoutSeconds": 1}})
        project.expect("revision 2 is rejected")
        wait_for(lambda: not project.read_update("price").get("tuning"), "tuned engines", 300)
        workers = project.list_workers()
        assert len(workers) >= 2
        for pid in workers:
            with suppress(ProcessLookupError):  # those of the rejected version exit by themselves
                os.kill(pid, signal.SIGKILL)
        wait_for(project.is_predicting, "restarted workers", 120)
        assert project.find_serving_version() == "1"
    assert "overwritten" not in project.log.read_text()


@pytest.mark.slow
def test_function_that_crashes_hangs_or_drifts_leaves_the_old_version_serving(tmp_path: Path) -> None:
    project = Project(tmp_path, ["1", "2", "2-crash", "2-hang", "2-drift"])
    project.publish("1")
    with project.serve():
        project.expect("revision 1 is serving")
        with project.send_traffic() as versions:
            project.publish("2-crash", rollout=ANALYSIS)
            project.expect("revision 2 is rejected")
            project.publish("2-hang", rollout=ANALYSIS, serving={"timeoutMs": 2000})  # only the candidate's timeout
            project.expect("revision 3 is rejected")
            project.publish("2-drift")
            project.expect("revision 4 is rejected", "the preprocessing", "revision 1 keeps serving")
        assert set(versions) == {"1"}

        project.publish("2")
        project.expect("revision 5 is serving")
        assert project.find_serving_version() == "2"


@pytest.mark.slow
def test_analysis_without_combine_gives_each_model_its_own_scaler(tmp_path: Path) -> None:
    project = Project(tmp_path, ["1-mean", "4-mean", "4"])
    project.publish("1-mean")
    with project.serve():
        project.expect("revision 1 is serving")
        project.publish("4-mean", rollout=ANALYSIS)

        def is_decided() -> bool:
            project.predict()
            return "revision 2 is " in project.log.read_text()

        wait_for(is_decided, "a verdict", 300)
        assert "revision 2: all checks passed" in project.log.read_text()
        project.publish("4")
        project.expect("not applied: the signature")
