"""A project that is saved from its source and served, beside its own code on the same GPUs."""

from __future__ import annotations

import base64
import importlib
import io
import itertools
import json
import os
import shutil
import subprocess
import sys
import time
from contextlib import closing
from pathlib import Path
from typing import Any

import torch
import yaml
from PIL import Image

from benchmarks.harness.clients import measure_request_rate
from benchmarks.harness.common import progress
from benchmarks.harness.load import Target
from benchmarks.harness.servers import ask, free_port, start_up
from benchmarks.papers import networks
from benchmarks.papers.experiment import Experiment, Measurement, Scale, compute_difference, format_gpu_count
from benchmarks.papers.gpu_processes import call_in_each, measure_call_rate, start_gpu_processes
from benchmarks.papers.parts import OWN_CODE, PROJECT_FOLDS, SERVED
from ensemblectl.clients.gateway.server import discover_model, get_json

_NAME = "photos"
_RECORDS = 8
_CLASSES = 20
"""The number of probabilities in a result."""
_START_SECONDS = 3600.0
"""The part's time limit ends a start that hangs."""

Record = dict[str, Any]


def run(experiment: Experiment) -> None:
    """Measure the project's own code, then save the project and measure its server."""
    project = experiment.folder / "project"
    records = _write_project(project, experiment.scale)
    case = format_gpu_count(len(experiment.gpus))

    with start_gpu_processes(experiment.gpus) as processes:
        reference, *_ = call_in_each(processes, _predict_all, project, records)
        rates = call_in_each(processes, _measure_own_code, records, experiment.scale.seconds)
    experiment.record(Measurement(case, OWN_CODE, measured=sum(rates)))

    with experiment.attempt(case, SERVED):
        start = time.monotonic()
        manifest = _save(project, experiment.folder / _NAME)
        details = {"seconds of save": f"{time.monotonic() - start:.0f}"}
        _require_gpus(manifest)
        experiment.record(_serve(experiment, manifest, records, reference, details))


def _write_project(project: Path, scale: Scale) -> list[Record]:
    """Write the source, the configuration, the weights and records.jsonl, and return the records."""
    (project / "weights").mkdir(parents=True)
    shutil.copy(Path(__file__).with_name("sample_project") / "infer.py", project)
    shutil.copy(networks.__file__, project)
    config = {"architecture": scale.fold_architecture, "size": scale.image_size, "classes": list(range(_CLASSES))}
    (project / "config.json").write_text(json.dumps(config))
    for fold in range(PROJECT_FOLDS):
        classifier = networks.build_classifier(scale.fold_architecture, scale.image_size, fold)
        torch.save(classifier.state_dict(), project / "weights" / f"fold{fold}.pt")

    records = []
    for pixels in networks.make_images(_RECORDS, 2 * scale.image_size):
        jpeg = io.BytesIO()
        Image.fromarray(pixels.transpose(1, 2, 0)).save(jpeg, "JPEG")
        records.append({"photo": base64.b64encode(jpeg.getvalue()).decode()})
    (project / "records.jsonl").write_text("".join(f"{json.dumps(record)}\n" for record in records))
    return records


def _predict_all(project: Path, records: list[Record]) -> list[list[float]]:
    """Import the project into this process, and return its probabilities."""
    os.chdir(project)
    sys.path.insert(0, str(project))
    predict = importlib.import_module("infer").predict
    return [predict(record)["probabilities"] for record in records]


def _measure_own_code(records: list[Record], seconds: float) -> float:
    predict = sys.modules["infer"].predict
    endless = itertools.cycle(records)
    return measure_call_rate(lambda: predict(next(endless)), seconds)


def _save(project: Path, folder: Path) -> Path:
    """Run `ensemblectl save` in the project's folder, and return the manifest."""
    arguments = ["save", str(folder), "--predict", "infer:predict", "--data", "records.jsonl"]
    code = subprocess.run([sys.executable, "-m", "ensemblectl", *arguments], cwd=project).returncode
    if code:
        raise RuntimeError(f"ensemblectl save: got exit code {code}, expected 0; the log has its message")
    return folder / "ensemble.yaml"


def _require_gpus(manifest: Path) -> None:
    """Keep the members off the CPUs, which the project's own code does not use for them either."""
    ensemble, *others = yaml.safe_load_all(manifest.read_text())
    ensemble["spec"].setdefault("devices", {})["kinds"] = ["GPU"]
    manifest.write_text(yaml.safe_dump_all([ensemble, *others], sort_keys=False))


def _serve(
    experiment: Experiment, manifest: Path, records: list[Record], reference: list[list[float]], details: dict[str, str]
) -> Measurement:
    scale = experiment.scale
    port = free_port()
    base = f"http://127.0.0.1:{port}"
    targets = []
    for record in records:
        body = json.dumps({"instances": [record]}).encode()
        targets.append(Target(f"{base}/v1/models/{_NAME}:predict", {"Content-Type": "application/json"}, body))
    clients = scale.request_rows * len(experiment.gpus)

    with closing(start_up(manifest, port, "--wait-for-profiles", "--verbose")) as server:
        try:
            server.first_answer(targets[0], _START_SECONDS)
            rate = measure_request_rate(targets, clients, scale.seconds, warm_up_seconds=scale.seconds / 2)
            results = [json.loads(ask(target, 60))["predictions"][0] for target in targets]
            predicted = discover_model(base).predicted_rows_per_second
            cells = get_json(base, "/v2/models/stats")["model_stats"][0]["cells"]
        finally:
            progress(server.tail())

    # A cell's name is MEMBER@DEVICE.
    devices = sorted({cell["name"].partition("@")[2] for cell in cells})
    details = {**details, "clients": str(clients), "devices": ", ".join(devices)}
    difference = compute_difference([result["probabilities"] for result in results], reference)
    return Measurement(format_gpu_count(len(experiment.gpus)), SERVED, rate, predicted, difference, details)
