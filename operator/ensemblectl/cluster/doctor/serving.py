"""Serves the built-in ensemble on each GPU type of this machine, and compares its responses with a CPU's outputs.

A wrong response, or a server that fails, is an error. A fallback to a slower engine is a warning.
"""

from __future__ import annotations

import json
import logging
import tempfile
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from ensemble_runtime.checks.outputs import measure_error, measure_scales
from ensemble_runtime.checks.tolerances import get_tolerance
from ensemble_runtime.commands.messages.profiling import BuiltinEnsemble, BuiltinEnsembleRequest
from ensemble_runtime.commands.table import BUILTIN_ENSEMBLE, DEVICES
from ensemble_runtime.config import (
    Cell,
    Combination,
    Device,
    DeviceKind,
    Listen,
    Precision,
    Predictions,
    Rule,
    RuntimeConfig,
)
from ensemble_runtime.config.capacity.gpu_support import FRAMEWORKS, Finding
from ensemble_runtime.errors import EnsembleError
from ensemblectl.clients.gateway.inference import predict
from ensemblectl.clients.gateway.load_generator import LoadOptions, generate_load
from ensemblectl.clients.gateway.server import ServedModel, discover_model
from ensemblectl.clients.host.client import extract_error, run_runtime_command
from ensemblectl.errors import RuntimeEndedError
from ensemblectl.running.local.serving import RuntimeProcess, find_free_port

_HOST = "127.0.0.1"
_BATCH_SIZE = 16
_REQUEST_ROWS = (1, 5, 16, 40)
"""Requests for single rows, padded batches, full batches, and several batches."""
_LOAD = LoadOptions(connections=4, rows=_BATCH_SIZE, seconds=2.0)
_MAX_MEMORY_BYTES = 2**30
"""The server requires the planned memory to be free, and other processes of a workstation change that amount."""
_BUG_REMEDY = "check the GPU with nvidia-smi, and report this output as a bug"


class _LogRecord(NamedTuple):
    level: int
    message: str


def check_serving(machine: Sequence[Finding]) -> Iterator[Finding]:
    """Serve on each GPU type, with the frameworks that the checks of the machine found to work there."""
    frameworks_by_type = _find_working_frameworks(machine)
    if not frameworks_by_type:
        remedy = "install the NVIDIA driver, and give the container a GPU; a pod may need a RuntimeClass"
        yield Finding("serving", "error", "found no working GPU", remedy)
        return
    (devices,) = run_runtime_command(DEVICES, None)
    for gpu_type, frameworks in frameworks_by_type.items():
        gpus = [device for device in devices if device.type == gpu_type]
        if not gpus:
            yield Finding(f"serving on {gpu_type}", "error", "every GPU is in use", "stop its processes")
            continue
        with tempfile.TemporaryDirectory() as folder:
            request = BuiltinEnsembleRequest(folder=Path(folder), frameworks=tuple(frameworks))
            (ensemble,) = run_runtime_command(BUILTIN_ENSEMBLE, request)
            yield from serve_ensemble(ensemble, max(gpus, key=lambda gpu: gpu.memory_bytes))


def _find_working_frameworks(machine: Iterable[Finding]) -> dict[str, list[str]]:
    """Return the frameworks by GPU type. Each one that does not work has already been reported as an error."""
    frameworks_by_type: dict[str, list[str]] = {}
    by_title = {title: name for name, title in FRAMEWORKS.items()}
    for finding in machine:
        title, _, gpu_type = finding.check.partition(" on ")
        if title in by_title and finding.status == "ok":
            frameworks_by_type.setdefault(gpu_type, []).append(by_title[title])
    return frameworks_by_type


def serve_ensemble(ensemble: BuiltinEnsemble, device: Device) -> Iterator[Finding]:
    """Start a server on one device, and yield its results, its throughput, its engines and their fallbacks."""
    config = _build_config(ensemble, device)
    cells, failure = [], None
    with tempfile.TemporaryFile("w+", errors="replace") as log:
        try:
            with RuntimeProcess(config, log=log.fileno(), log_level="INFO") as runtime:
                runtime.wait_until_ready(quiet=True)
                yield from _check_responses(discover_model(runtime.url, config.name), ensemble, device)
                cells = runtime.read_statistics()["cells"]
        except EnsembleError as error:
            failure = error
        log.seek(0)
        text = log.read()
    records = _parse_log(text)
    yield from (_describe_cell(cell, device, records) for cell in cells)
    yield from _list_fallbacks(records, device)
    if failure is not None:
        cause = extract_error(text, failure.exit_code) if isinstance(failure, RuntimeEndedError) else str(failure)
        yield Finding(f"serving on {device.type}", "error", cause, _BUG_REMEDY)


def _build_config(ensemble: BuiltinEnsemble, device: Device) -> RuntimeConfig:
    return RuntimeConfig(
        name="doctor",
        members=ensemble.members,
        inputs=(ensemble.input,),
        outputs=(ensemble.output,),
        combination=Combination(rule=Rule.MEAN, predictions=Predictions.VALUES),
        devices=(device.model_copy(update={"memory_bytes": min(device.memory_bytes, _MAX_MEMORY_BYTES)}),),
        cells=tuple(Cell(device=device.name, member=x.name, batch_size=_BATCH_SIZE) for x in ensemble.members),
        folds=ensemble.folds,
        listen=Listen(host=_HOST, port=find_free_port(_HOST)),
    )


def _check_responses(server: ServedModel, ensemble: BuiltinEnsemble, device: Device) -> Iterator[Finding]:
    with np.load(ensemble.samples) as samples:
        inputs, expected = {ensemble.input.name: samples[ensemble.input.name]}, samples[ensemble.output.name]
    tolerance = get_tolerance(Precision.FP32, device.kind).relative
    (scale,) = measure_scales([[expected]], tolerance)

    def measure_errors() -> Iterator[float]:
        for rows in _REQUEST_ROWS:
            outputs = predict(server, inputs, rows_per_request=rows, parameters={}).outputs
            yield measure_error(expected, outputs[ensemble.output.name], tolerance, scale)

    errors = list(measure_errors())
    load = generate_load(server, _LOAD, inputs=inputs)
    errors += measure_errors()  # a graph that reads a reused buffer may be right at first

    error = float(np.max(errors))
    check = f"results on {device.type}"
    detail = f"{len(errors) * len(expected)} rows differ from a CPU's by up to {error:.2g} (tolerance {tolerance:g})"
    yield Finding(check, "ok", detail) if error <= tolerance else Finding(check, "error", detail, _BUG_REMEDY)
    rate = f"{load.rows_per_second:,.0f} rows/s over HTTP, in requests of {_LOAD.rows} rows"
    yield Finding(f"throughput on {device.type}", "ok", rate)


def _parse_log(text: str) -> list[_LogRecord]:
    """Return the distinct records of the server's log, without what libraries have printed."""
    records = []
    for line in text.splitlines():
        with suppress(ValueError, KeyError, TypeError):
            entry = json.loads(line)
            records.append(_LogRecord(logging.getLevelNamesMapping()[entry["level"]], entry["message"]))
    return list(dict.fromkeys(records))


def _describe_cell(cell: dict[str, Any], device: Device, records: Sequence[_LogRecord]) -> Finding:
    member = cell["name"].partition("@")[0]
    check, engines = f"engines of {member} on {device.type}", ", ".join(cell["engines"])
    if device.kind is not DeviceKind.GPU or "cuda-graph" in engines:
        return Finding(check, "ok", engines)
    reason = "the installed libraries do not support them"
    for _, message in records:
        if f"'{member}'" in message and "cuda-graph" in message:
            reason = message.partition(": ")[2]
    return Finding(check, "warning", f"{engines}; no CUDA graphs: {reason}")


def _list_fallbacks(records: Iterable[_LogRecord], device: Device) -> Iterator[Finding]:
    """Yield the server's errors and warnings, and the engines that it could not build."""
    for level, message in records:
        if level >= logging.ERROR:  # such as a demotion, before which wrong results may have been served
            yield Finding(f"server on {device.type}", "error", message, _BUG_REMEDY)
        elif level >= logging.WARNING or "skipping engine" in message:
            yield Finding(f"server on {device.type}", "warning", message)
