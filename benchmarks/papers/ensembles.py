"""The first paper's experiment: an ensemble of image classifiers on 1 to N GPUs."""

from __future__ import annotations

import json
import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from benchmarks.harness.clients import measure_request_rate
from benchmarks.harness.load import infer
from benchmarks.harness.servers import ask, free_port
from benchmarks.papers import pytorch_loop
from benchmarks.papers.experiment import Experiment, Measurement, compute_difference, format_gpu_count, list_gpu_counts
from benchmarks.papers.gpu_processes import call_in_each, start_gpu_processes
from benchmarks.papers.networks import CLASSES
from benchmarks.papers.parts import BASELINE, PLAN, PYTORCH_LOOP
from ensemble_operator.api.ensemble import API_VERSION
from ensemble_operator.planner import Plan, Problem, given_plan, make_plan
from ensemble_operator.planner.model.instance import build_instance
from ensemble_operator.planner.search.baseline import build_baseline
from ensemble_runtime.config import Listen
from ensemblectl.clients.gateway.server import discover_model
from ensemblectl.running.local.planning import PlanningInput, prepare_planning
from ensemblectl.running.local.serving import RuntimeProcess, describe_gateway_limit, local_runtime_config

NAME = "classifiers"
_BATCHES_IN_FLIGHT = 4
"""For each cell. A GPU uploads, computes and downloads three batches at once, and one more waits."""


@dataclass(frozen=True)
class Ensemble:
    """The members' files, and a request with its correct response."""

    folder: Path
    architectures: Sequence[str]
    images: NDArray[np.uint8]
    reference: NDArray[np.float32]
    """The mean of the members' probabilities, from PyTorch on a CPU."""

    def compare_response(self, response: bytes, rows: int) -> float:
        """Return the difference of a binary response to a request with the first `rows` images."""
        reference = self.reference[:rows]
        outputs = np.frombuffer(response[-reference.nbytes :], np.float32).reshape(reference.shape)
        return compute_difference(outputs, reference)


def run(experiment: Experiment, members: int) -> None:
    """Measure the PyTorch loop, the baseline and the plan on each number of GPUs."""
    ensemble = write_ensemble(experiment, members)
    counts = list_gpu_counts(len(experiment.gpus))
    with experiment.attempt(format_gpu_count(1), PYTORCH_LOOP):
        _measure_loops(experiment, ensemble, counts)
    for count in counts:
        with experiment.attempt(format_gpu_count(count), PLAN):
            _measure_plans(experiment, ensemble, count)


def write_ensemble(experiment: Experiment, members: int) -> Ensemble:
    """Write the files that no earlier part has written."""
    folder = experiment.folder / NAME
    folder.mkdir(exist_ok=True)
    architectures = experiment.scale.classifiers[:members]
    pytorch_loop.write_members(folder, architectures, experiment.scale)
    outputs = [np.load(folder / f"{architecture}.npy") for architecture in architectures]
    return Ensemble(folder, architectures, np.load(folder / "images.npy"), np.mean(outputs, axis=0))


def _measure_loops(experiment: Experiment, ensemble: Ensemble, counts: Sequence[int]) -> None:
    scale = experiment.scale
    with start_gpu_processes(experiment.gpus) as processes:
        call_in_each(processes, pytorch_loop.load_members, ensemble.folder, ensemble.architectures)
        batch_sizes = call_in_each(processes, pytorch_loop.find_best_batch_size, ensemble.images, scale)
        outputs = call_in_each(processes, pytorch_loop.predict, ensemble.images, len(ensemble.images))
        for count in counts:
            rates = [
                process.submit(pytorch_loop.measure_rate, ensemble.images, batch_size, scale.seconds)
                for process, batch_size in zip(processes[:count], batch_sizes, strict=False)
            ]
            measurement = Measurement(
                format_gpu_count(count),
                PYTORCH_LOOP,
                measured=sum(rate.result() for rate in rates),
                difference=max(compute_difference(output, ensemble.reference) for output in outputs[:count]),
                details={"batch sizes": format_set(batch_sizes[:count])},
            )
            experiment.record(measurement)


def _measure_plans(experiment: Experiment, ensemble: Ensemble, gpus: int) -> None:
    case = format_gpu_count(gpus)
    prepared = prepare_planning(write_manifest(ensemble, gpus, experiment.scale.batch_sizes), [])
    if len(prepared.devices) != gpus:
        raise RuntimeError(f"usable GPUs: got {len(prepared.devices)}, expected {gpus}")
    plan = make_plan(prepared.problem)
    baseline = plan_baseline(prepared.problem)

    baseline_result = None
    with experiment.attempt(case, BASELINE):
        baseline_result = _serve(experiment, ensemble, prepared, baseline, Measurement(case, BASELINE))
        experiment.record(baseline_result)
    if baseline_result is not None and plan.digest == baseline.digest:
        # A second run of the same matrix would report noise as a gain or a loss.
        details = {**baseline_result.details, "notes": "the baseline's matrix, measured once"}
        experiment.record(replace(baseline_result, variant=PLAN, details=details))
    else:
        experiment.record(_serve(experiment, ensemble, prepared, plan, Measurement(case, PLAN)))


def plan_baseline(problem: Problem) -> Plan:
    """Return the paper's baseline: one cell for each member, placed by worst-fit, at the best batch sizes."""
    unfused = replace(problem, folds=())
    instance = build_instance(unfused)
    cells = {}
    for device, batch_sizes in zip(problem.devices, instance.batches(build_baseline(instance)), strict=True):
        for member, batch_size in zip(problem.members, batch_sizes, strict=True):
            if batch_size:
                cells[device.node, device.name, member.name] = batch_size
    return given_plan(unfused, cells)


def write_manifest(ensemble: Ensemble, gpus: int, batch_sizes: Sequence[int] = ()) -> Path:
    """Write the manifest. Without `batch_sizes`, it has no setting that affects the speed."""
    member_settings = {"batchSizes": batch_sizes} if batch_sizes else {}
    members = []
    for architecture in ensemble.architectures:
        model = {"uri": (ensemble.folder / f"{architecture}.onnx").as_uri(), "format": "ONNX"}
        name = architecture.replace("_", "-")
        members.append({"name": name, "model": model, **member_settings})
    spec = {
        "inputs": [{"name": "x", "datatype": "UINT8", "shape": ensemble.images.shape[1:]}],
        "outputs": [{"name": "y", "datatype": "FP32", "shape": [CLASSES]}],
        "members": members,
        "devices": {"kinds": ["GPU"], "max": gpus},
    }
    if batch_sizes:
        spec["objective"] = {"requestRows": len(ensemble.images)}
    document = {"apiVersion": API_VERSION, "kind": "InferenceEnsemble", "metadata": {"name": NAME}, "spec": spec}
    manifest = ensemble.folder / "ensemble.yaml"
    manifest.write_text(json.dumps(document))
    return manifest


def _serve(
    experiment: Experiment, ensemble: Ensemble, prepared: PlanningInput, plan: Plan, row: Measurement
) -> Measurement:
    """Serve a plan as `ensemblectl up` does, and return `row` with the results."""
    seconds = experiment.scale.seconds
    request_rows = len(ensemble.images)
    config = local_runtime_config(prepared, plan, Listen(host="127.0.0.1", port=free_port()))
    with RuntimeProcess(config, log_level="INFO") as runtime:  # the log then has the results of autotuning
        runtime.wait_until_ready(quiet=True)
        target = infer(runtime.url, NAME, ensemble.images, "UINT8")
        clients = _count_clients(plan, request_rows, discover_model(runtime.url).max_rows)
        request_rate = measure_request_rate([target], clients, seconds, warm_up_seconds=seconds / 2)
        response = ask(target, 60)
        cells = runtime.read_statistics()["cells"]

    details = {
        "batch sizes": format_set([batch_size for _, _, batch_size in plan.cells]),
        "cells": str(len(plan.cells)),
        "engines": format_set([engine for cell in cells for engine in cell["engines"]]),
        "notes": describe_gateway_limit(prepared, plan) or "",
    }
    difference = ensemble.compare_response(response, request_rows)
    measured = request_rows * request_rate
    return replace(row, measured=measured, predicted=plan.rate, difference=difference, details=details)


def _count_clients(plan: Plan, request_rows: int, queue_rows: int) -> int:
    """Return enough clients to keep every cell busy, unless their requests would overflow the queue."""
    batch_rows = max(map(sum, zip(*plan.matrix, strict=True)))
    needed = math.ceil(_BATCHES_IN_FLIGHT * batch_rows / request_rows)
    return min(needed, queue_rows // request_rows)


def format_set(values: Sequence[int] | Sequence[str]) -> str:
    return ", ".join(map(str, sorted(set(values))))
