"""Small networks on a CPU: the GPU's executor with full batches, beside the engine that a worker calls for one record.

The variables ONLY and MODELS are those of breadth.py.
"""

from __future__ import annotations

import json
import os
import tempfile
import time
from collections.abc import Callable
from contextlib import chdir
from functools import partial
from importlib import import_module
from pathlib import Path
from statistics import median
from typing import Any
from unittest.mock import patch

import onnxruntime
import torch

from benchmarks.harness.common import Effort, Report, alternate, main, ratio
from benchmarks.workloads import neural_projects, unseen_projects
from benchmarks.workloads.breadth import Case
from benchmarks.workloads.projects import Project, provide_project, select_projects
from ensemble_runtime.models.modules.batches import Call
from ensemble_runtime.models.modules.conventions import Convention
from ensemble_runtime.models.modules.executor import ModuleExecutor
from ensemble_runtime.models.modules.runner import ModuleRunner
from ensemble_runtime.models.modules.trees import Tree, flatten

CALLS = 16
FIRST_NETWORKS: dict[str, Callable[[Any], Any]] = {
    "splice-sites": lambda service: next(iter(service.members.values())),
    "heartbeats": lambda service: service.model.folds[0],
    "keywords": lambda service: service.models[0],
    "clicks": lambda service: service.models[0],
    "lesions": lambda service: service.models[0],
}
HEADER = ("project", "own method, µs", "shared batches, µs", "engine, µs", "shared batches / engine")


def record_calls(project: Project, case: Case) -> tuple[Any, list[Tree]]:
    """Return the first network of a project, and its first calls."""
    with chdir(case.pickled.with_name("source")):
        service = import_module(f"benchmarks.workloads.{project.module}").load_service()
    network = FIRST_NETWORKS[project.name](service)
    own_method = type(network).__call__
    calls = []

    def observe(module: Any, *args: Any) -> Any:
        if module is network:
            calls.append(flatten((args, {})))
        return own_method(module, *args)

    with patch.object(type(network), "__call__", observe):
        for body in case.requests.further_bodies[:CALLS]:
            service.predict(json.loads(body)["instances"][0])
    return network, calls[:CALLS]


def prepare_executor(network: Any, calls: list[Tree]) -> Callable[[], None]:
    """Return a function that runs all calls as one batch."""
    executor = ModuleExecutor(torch.device("cpu"), returns_to_host=True)
    max_rows = sum(call.count_rows() for call in calls)
    executor.add_runner(ModuleRunner("network", network, network, Convention(), executor.device, max_rows))
    executor.warm_up(("network",), calls)
    if not executor.runners["network"].get_traits(calls[0]).has_independent_rows:
        raise RuntimeError(f"the calls of a {type(network).__name__} cannot share a batch")
    return lambda: executor.run(*(Call(("network",), call) for call in calls))


def prepare_engine(case: Case, calls: list[Tree]) -> Callable[[], object]:
    """Return a function that runs each call alone, on the export of the first member."""
    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads = 1
    session = onnxruntime.InferenceSession(min(case.manifest.parent.glob("members/*.onnx")), options)
    names = [tensor.name for tensor in session.get_inputs()]
    feeds = [dict(zip(names, map(torch.Tensor.numpy, call.tensors), strict=True)) for call in calls]
    return lambda: [session.run(None, feed) for feed in feeds]


def time_call(run_all: Callable[[], object]) -> float:
    """Return the CPU microseconds of one call, after a warm-up."""
    run_all()
    started = time.process_time()
    run_all()
    return 1e6 * (time.process_time() - started) / CALLS


def measure_network(project: Project, case: Case, effort: Effort) -> list[str]:
    """Return the row of a project."""
    network, calls = record_calls(project, case)
    sides = {
        "own": lambda: [network(*call.tensors) for call in calls],
        "batches": prepare_executor(network, calls),
        "engine": prepare_engine(case, calls),
    }
    with torch.no_grad():
        times = alternate({side: partial(time_call, run_all) for side, run_all in sides.items()}, effort.rounds)
    medians = [f"{median(values):,.0f}" for values in times.values()]
    return [project.name, *medians, f"{ratio(times['batches'], times['engine']):.2f}"]


def measure_cpu_batches(effort: Effort) -> Report:
    """Measure the selected projects."""
    torch.set_num_threads(1)
    known = (*neural_projects.PROJECTS, *unseen_projects.PROJECTS)
    projects = select_projects([project for project in known if project.name in FIRST_NETWORKS])
    with tempfile.TemporaryDirectory() as scratch:
        models = Path(os.environ.get("MODELS") or scratch).resolve()
        rows = [measure_network(project, provide_project(project, models), effort) for project in projects]
    method = (
        "The figures are the CPU time of one call of the first network of a project in neural_projects.md or "
        f"unseen_projects.md, with one thread. The executor of a GPU's process gets {CALLS} calls at once, and runs "
        "them as one batch of the module itself. That is its best case: the messages between processes are left out, "
        f"and a server would need {CALLS} workers to fill such a batch. The engine is ONNX Runtime on the member's "
        f"file, for each call alone, without the worker's conversions. Medians of {effort.rounds} alternating rounds."
    )
    return Report(method, HEADER, rows)


if __name__ == "__main__":
    main(measure_cpu_batches, rounds=7)
