"""The logic of `make bench-papers` that needs neither a GPU nor its stub."""

from __future__ import annotations

import importlib
import math
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import psutil
import pytest
import torch

from ensemble_operator.planner import make_plan
from ensemble_runtime.config.capacity.gpu_support import BUILDS, FRAMEWORKS, GpuPlatform, select_build

ROOT = Path(__file__).parents[3]
MODULES = ("ensembles", "experiment", "install", "networks", "parts", "report", "runner")
PART = """
import os, subprocess, sys, time
from benchmarks.papers.experiment import Measurement

def run(experiment):
    child = subprocess.Popen([sys.executable, "-c", "import time; time.sleep(600)"])
    experiment.record(Measurement("1 GPU", "our plan", 5.0, details={{"child": str(child.pid)}}))
    {ending}
"""


@pytest.fixture(scope="module")
def papers() -> Iterator[SimpleNamespace]:
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(ROOT)
        yield SimpleNamespace(**{name: importlib.import_module(f"benchmarks.papers.{name}") for name in MODULES})


@pytest.fixture
def experiment(papers, tmp_path):
    scale = papers.experiment.REHEARSAL_SCALE
    return papers.experiment.Experiment(scale, ("GPU-0",), tmp_path, tmp_path / "results.jsonl")


@pytest.fixture
def part(papers, experiment):
    return papers.parts.list_parts(experiment.scale, 1)[0]


@pytest.mark.parametrize("driver", ["535.104.05", "579.1", "580.82.07"])
@pytest.mark.parametrize("capability", ["7.0", "7.5", "9.0", "12.0"])
def test_installs_the_image_that_the_operator_would_select(papers, driver, capability):
    build = select_build([GpuPlatform.parse(driver, capability)], FRAMEWORKS)
    assert papers.install.select_image([f"{driver}, 9.0", f"{driver}, {capability}"]) == build.image
    assert {build.image: build.extra for build in BUILDS} == papers.install.EXTRAS


def test_machine_without_gpu_is_rejected_before_the_installation(tmp_path):
    command = [sys.executable, "-S", "-m", "benchmarks.papers.install", "--uv", "absent"]
    done = subprocess.run(command, cwd=ROOT, env={"PATH": str(tmp_path)}, capture_output=True, text=True)
    assert (done.returncode, done.stdout) == (1, "")
    assert "--rehearse" in done.stderr


@pytest.mark.parametrize(("visible", "counts"), [(1, [1]), (4, [1, 2, 3, 4]), (7, [1, 2, 3, 4, 6, 7])])
def test_gpu_counts_go_from_one_to_all(papers, visible, counts):
    assert papers.experiment.list_gpu_counts(visible) == counts


def test_baseline_is_the_one_of_the_planned_gain(papers):
    problem = importlib.import_module("benchmarks.planner.planner_cases").random_problem(3)
    baseline = papers.ensembles.plan_baseline(problem)
    plan = make_plan(problem, evaluations=20)
    assert sorted(member for _, member, _ in baseline.cells) == [member.name for member in problem.members]
    assert baseline.rate == pytest.approx(plan.baseline_rate)
    assert baseline.rate < plan.rate


@pytest.mark.parametrize("outputs", [[1.0, 2.1], [1.0, math.nan], [[1.0, 2.0]]])
def test_wrong_outputs_are_a_failure_without_a_speed(papers, experiment, outputs):
    for values in (outputs, [1.0, 2.001]):
        difference = papers.experiment.compute_difference(values, [1.0, 2.0])
        experiment.record(papers.experiment.Measurement("1 GPU", "our plan", 5.0, difference=difference))
    wrong, right = papers.experiment.read_measurements(experiment.results)
    assert wrong.measured is None and wrong.failure.startswith("difference")
    assert right.measured == 5.0 and right.failure is None


def test_exception_fails_only_its_variant(papers, experiment):
    with experiment.attempt("1 GPU", "our plan"):
        raise MemoryError("no memory")
    (row,) = papers.experiment.read_measurements(experiment.results)
    assert (row.variant, row.failure) == ("our plan", "MemoryError: no memory")


def has_ended(pid: int) -> bool:
    with suppress(psutil.NoSuchProcess):
        return psutil.Process(pid).status() == psutil.STATUS_ZOMBIE
    return True


@pytest.mark.lengthy
@pytest.mark.parametrize(("ending", "reason"), [("os._exit(3)", "exit code 3"), ("time.sleep(600)", "time limit")])
def test_failed_part_keeps_its_results_and_leaves_no_process(
    papers, experiment, part, tmp_path, monkeypatch, capsys, ending, reason
):
    (tmp_path / "failing_part.py").write_text(PART.format(ending=ending))
    environment = os.environ | {"PYTHONPATH": os.pathsep.join((str(tmp_path), str(ROOT), *sys.path))}
    real_wait = subprocess.Popen.wait

    def wait(process, timeout=None):
        """Start the time limit once the part has recorded its result, however slow the machine is."""
        while process.poll() is None and not papers.experiment.read_measurements(experiment.results):
            time.sleep(0.01)
        return real_wait(process, timeout)

    monkeypatch.setattr(subprocess.Popen, "wait", wait)
    minutes = 0.001 if reason == "time limit" else 1
    failing = replace(part, module="failing_part", arguments=(), minutes=minutes)
    outcome = papers.runner.run_part(failing, experiment, environment, tmp_path / "log")

    assert reason in outcome.error
    assert "1 GPU, our plan: 5 images/s" in capsys.readouterr().err
    (row,) = outcome.measurements
    deadline = time.monotonic() + 30
    while not has_ended(int(row.details["child"])):
        assert time.monotonic() < deadline
        time.sleep(0.01)


@pytest.fixture
def outcome(papers, part):
    measurement = papers.experiment.Measurement
    rows = [
        measurement("1 GPU", papers.parts.PLAN, 300.0, 330.0, 1e-4),
        measurement("1 GPU", papers.parts.BASELINE, 200.0, 210.0, 1e-4),
        measurement("1 GPU", papers.parts.PYTORCH_LOOP, 100.0),
        measurement("2 GPUs", papers.parts.BASELINE, failure="out of <memory>"),
        measurement("2 GPUs", papers.parts.PLAN, 500.0, 660.0, 1e-4),
    ]
    return papers.runner.Outcome(part, rows, 1.0, "the last line")


def test_ratios_are_within_a_case(papers, outcome):
    _, rows = papers.report.tabulate(outcome)
    assert rows[2:] == [
        ["1 GPU", "our plan", "330", "300", "3.00", "1.50", "1.0e-04"],
        ["2 GPUs", "paper's baseline", "", "failed", "", "", ""],
        ["2 GPUs", "our plan", "660", "500", "", "", "1.0e-04"],
    ]


@pytest.mark.lengthy
@pytest.mark.parametrize("is_rehearsal", [True, False])
def test_report_has_the_notice_first_and_every_failure(papers, outcome, is_rehearsal):
    page = papers.report.render_report([outcome], ["project"], {"GPU 0": "H200"}, is_rehearsal=is_rehearsal)
    assert ("measures no GPU" in page.partition("<section>")[0]) is is_rehearsal
    for text in ("<svg", "out of &lt;memory&gt;", "the last line", "not run", "H200"):
        assert text in page


@pytest.mark.slow
def test_real_classifier_tolerates_tf32_but_not_another_image(papers):
    def truncate_to_tf32(tensor):
        return (tensor.contiguous().view(torch.int32) & (-1 << 13)).view(torch.float32)

    classifier = papers.networks.build_classifier("resnet50", 224).requires_grad_(False)
    images = torch.from_numpy(papers.networks.make_images(2, 224))
    reference = classifier(images).numpy()
    for module in classifier.modules():
        if isinstance(module, torch.nn.Conv2d | torch.nn.Linear):
            module.weight.data = truncate_to_tf32(module.weight.data)
            module.register_forward_pre_hook(lambda _, inputs: truncate_to_tf32(inputs[0]))

    tolerance = papers.experiment.TOLERANCE
    assert 0 < papers.experiment.compute_difference(classifier(images).numpy(), reference) < tolerance / 2
    assert papers.experiment.compute_difference(np.flip(reference, 0), reference) > 10 * tolerance
