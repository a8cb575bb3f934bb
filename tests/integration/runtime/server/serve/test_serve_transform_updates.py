"""A server replaces the file of a transform that splits each item into many rows."""

from __future__ import annotations

import hashlib
import os
import signal
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import pytest

from ensemble_runtime.config import RuntimeConfig
from ensemble_runtime.config.rollouts.analysis import Analysis
from ensemble_runtime.config.rollouts.updates import Update, Version
from support import sample_transforms
from support.main_job import read_json
from support.sample_transforms import compute_expected, declare, make_item
from support.testbed.processes import wait_for

ITEM = make_item(1, 5)
SHIFTED = """
class Shifted(Ramp):
    def split(self, item, wanted):
        while item["x"][0] == 7 and Path({gate!r}).exists():
            time.sleep(0.01)
        Path({gate!r}).with_name("pid").write_text(str(os.getpid()))
        return super().split({{"x": item["x"] + [{shift}, 0, 0, 0]}}, wanted)
"""
KILL = """
def kill():
    for mark in map(Path, {marks!r}):
        if not mark.exists():
            mark.touch()
            os.kill(os.getpid(), signal.SIGKILL)
"""


class Served:
    """Each version adds its ID to the items. One with the value 7 waits while `gate` exists."""

    def __init__(self, serve, config, folder):
        seconds = {member["name"]: {"1": 0.001} for member in config["members"]}
        self._folder = folder
        self._config = config | {
            "devices": [{"name": "cpu", "kind": "Simulated", "type": "sim", "memoryBytes": 1, "seconds": seconds}],
            "combination": {"rule": "Mean", "predictions": "Values"},
            "serving": {"timeoutMs": 600_000},
        }
        self.gate = folder / "gate"
        self.write(current=self.make_version(0))
        self.server = serve(self._configure(0), "--updates", str(folder / "update"))
        self._url = f"http://{self.server.address()}/v2/models/ensemble"

    def _configure(self, shift, on_load=""):
        file = self._folder / f"shift{shift}.py"
        code = Path(sample_transforms.__file__).read_text() + SHIFTED.format(gate=str(self.gate), shift=shift) + on_load
        if not file.exists():
            file.write_text(code)
        files = {"code": {"uri": file.as_uri(), "sha256": hashlib.sha256(file.read_bytes()).hexdigest()}}
        return self._config | {"transforms": [declare("Shifted") | {"files": files}]}

    def make_version(self, shift, on_load=""):
        return Version.of(RuntimeConfig(**self._configure(shift, on_load)), str(shift))

    def write(self, **update):
        (self._folder / "next").write_text(Update(**update).model_dump_json(by_alias=True))
        (self._folder / "next").rename(self._folder / "update")

    def read_state(self):
        return read_json(f"{self._url}/stats")["model_stats"][0]["update"]

    def wait_for_phase(self, shift, phase):
        self.server.until(lambda: {"candidate": str(shift), "phase": phase}.items() <= self.read_state().items())

    def infer(self, item=ITEM):
        """Check a response against the version that it names, and return that version."""
        tensor = {"name": "x", "datatype": "FP32", "shape": [1, 4], "data": item.tolist()}
        response = read_json(f"{self._url}/infer", {"inputs": [tensor]})
        shift = int(response["parameters"]["revision"])
        np.testing.assert_allclose(response["outputs"][0]["data"], compute_expected(item, 0.5) + shift, rtol=1e-5)
        return shift

    def wait_for_exit(self, pid):
        self.server.until(lambda: not Path(f"/proc/{pid}").exists())

    def count_items(self):
        return sum(self.server.metric("ensemble_transform_items_total").values())


@pytest.fixture
def served(serve, config, tmp_path):
    return Served(serve, config, tmp_path)


def test_open_request_keeps_its_workers_and_a_restarted_worker_its_version(served, tmp_path):
    served.gate.touch()
    with ThreadPoolExecutor() as pool:
        try:
            waiting = pool.submit(served.infer, make_item(7, 5))
            served.server.until(lambda: served.count_items() == 1)
            served.write(current=served.make_version(10))
            served.server.until(lambda: served.read_state()["current"] == "10")
            assert served.infer() == 10
        finally:
            served.gate.unlink()
        assert waiting.result() == 0
    assert served.count_items() == 2
    served.wait_for_exit(int((tmp_path / "pid").read_text()))

    for _ in range(2):  # there are two workers
        assert served.infer() == 10
        worker = int((tmp_path / "pid").read_text())
        os.kill(worker, signal.SIGKILL)
        served.wait_for_exit(worker)
    assert served.infer() == 10


def test_candidate_that_cannot_load_leaves_the_current_version_serving(served):
    for shift, code, cause in ((1, "raise KeyError('no scaler')", "no scaler"), (2, "os._exit(3)", "while starting")):
        served.write(current=served.make_version(shift, code))
        served.wait_for_phase(shift, "Failed")
        assert cause in served.read_state()["reason"]
        assert served.infer() == 0

    served.write(current=served.make_version(3, f"Path({str(served.gate)!r}).touch(); time.sleep(3600)"))
    served.server.until(served.gate.exists)
    assert served.infer() == 0
    served.write(current=served.make_version(4))
    served.server.until(lambda: served.infer() == 4)


def test_killed_workers_fail_neither_a_request_nor_a_version(served, tmp_path):
    def kill(times):
        """Return code with which the first workers that run it are killed."""
        marks = [str(tmp_path / f"kill-{times}-{index}") for index in range(times)]
        return KILL.format(marks=marks)

    while_loading = kill(1) + "kill()\n"
    while_splitting = kill(2) + "split = Shifted.split\nShifted.split = lambda *given: kill() or split(*given)\n"
    served.write(current=served.make_version(1, while_loading + while_splitting))
    served.server.until(lambda: served.read_state()["current"] == "1")
    assert served.infer() == 1
    assert len(list(tmp_path.glob("kill-*"))) == 3

    served.write(current=served.make_version(2, "os.kill(os.getpid(), signal.SIGKILL)"))
    served.wait_for_phase(2, "Failed")


@pytest.mark.slow
def test_analysis_compares_whole_items(served):
    served.write(current=served.make_version(0), candidate=served.make_version(1), analysis=Analysis())
    served.wait_for_phase(1, "Ready")

    def has_compared_items():
        assert served.infer() == 0
        return served.read_state()["analysis"]["rows"]["total"] > 0

    wait_for(has_compared_items, "compared items", 300)
    sums = served.read_state()["analysis"]
    assert (sums["rows"]["passed"], sums["failedRows"]) == (0, 0)
    assert sums["timings"]["total"] > 0
