"""A trial reports the time that a server would take, without what an engine spends only once."""

from __future__ import annotations

import subprocess
import sys

import numpy as np
import pytest

from ensemble_runtime.models.devices.resources import read_process_memory
from ensemblectl.checking.tuning import trials
from ensemblectl.checking.tuning.trials import _time_warm_rows
from support.doc_examples import ROOT
from support.evaluation import make_config


class CompilingModel:
    """Takes 0.1 s for each row, and a further second for each batch size that it has not seen."""

    def __init__(self) -> None:
        self.now = 0.0
        self.rows = 0
        self._sizes: set[int] = set()

    def predict(self, inputs):
        size = len(inputs[0])
        self.now += 0.1 * size + (size not in self._sizes)
        self.rows += size
        self._sizes.add(size)
        return inputs


def test_compilation_is_not_counted_and_slow_batches_are_repeated_only_once() -> None:
    model = CompilingModel()
    batches = [[np.zeros(size)] for size in (2, 3)]
    first_times = []
    for batch in batches:
        start = model.now
        model.predict(batch)
        first_times.append(model.now - start)

    assert _time_warm_rows(model, batches, first_times, lambda: model.now) == pytest.approx(0.1)
    assert model.rows == 10


def measure_retained_mebibytes(*_: object) -> float:
    blocks = [bytearray(2**24) for _ in range(8)]
    allocated = read_process_memory()["RssAnon"]
    del blocks
    return 128 - (allocated - read_process_memory()["RssAnon"]) / 2**20


def measure_in_a_trial(folder) -> float:
    trials._run_trial = measure_retained_mebibytes
    config = make_config({"shape": [2]})
    trial = trials.Trial(config.members[0], None, np.arange(1))
    (retained,) = trials.run_trials(config, folder, [trial], lambda *_: None)
    return retained


@pytest.mark.lengthy
def test_trial_retains_freed_memory_as_a_server_does(tmp_path) -> None:
    """Otherwise each batch would pay for page faults that serving does not have.

    It needs a new interpreter, as a command has. After a failed allocation in an earlier test, glibc would use a
    secondary arena, which unmaps its empty heaps.
    """
    script = "import runpy, sys; print(runpy.run_path(sys.argv[1])['measure_in_a_trial'](sys.argv[2]))"
    command = [sys.executable, "-c", script, __file__, tmp_path]
    retained = float(subprocess.check_output(command, cwd=ROOT / "tests"))
    assert retained > 120


@pytest.mark.lengthy
def test_trial_runs_after_opencv_has_started_its_threads(monkeypatch, tmp_path) -> None:
    import cv2

    cv2.setNumThreads(2)
    cv2.resize(np.zeros((1000, 1000, 3), np.uint8), (1500, 1500))
    monkeypatch.setattr(trials, "_run_trial", lambda *_: f"{cv2.getNumThreads()} thread")
    config = make_config({"shape": [2]})
    trial = trials.Trial(config.members[0], None, np.arange(1))

    assert trials.run_trials(config, tmp_path, [trial], lambda *_: None) == ["1 thread"]
    assert cv2.getNumThreads() == 2
