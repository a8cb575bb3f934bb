"""The first paper's classifiers after a plain `ensemblectl up` on one GPU, beside the PyTorch loop."""

from __future__ import annotations

import time
from contextlib import closing
from functools import partial

from benchmarks.harness.clients import measure_request_rate
from benchmarks.harness.common import progress
from benchmarks.harness.load import infer
from benchmarks.harness.servers import ask, free_port, start_up
from benchmarks.papers import pytorch_loop
from benchmarks.papers.ensembles import NAME, Ensemble, format_set, write_ensemble, write_manifest
from benchmarks.papers.experiment import Experiment, Measurement, compute_difference
from benchmarks.papers.gpu_processes import measure_call_latency, start_gpu_processes
from benchmarks.papers.parts import MANY_CLIENTS, PLAIN_UP, PYTORCH_LOOP
from ensemblectl.clients.gateway.server import discover_model, get_json

_FIRST_START, _FULL_LOAD, _ONE_CLIENT = "first start", "full load", "one client"
_PATIENCE_SECONDS = 3600.0
"""The part's time limit ends a start that hangs."""


def run(experiment: Experiment, members: int) -> None:
    """Measure the rate and the latency of the loop, and then those of the server."""
    ensemble = write_ensemble(experiment, members)
    with experiment.attempt(_FULL_LOAD, PYTORCH_LOOP):
        _measure_loop(experiment, ensemble)
    with experiment.attempt(_FULL_LOAD, PLAIN_UP):
        _measure_server(experiment, ensemble)


def _measure_loop(experiment: Experiment, ensemble: Ensemble) -> None:
    scale, images = experiment.scale, ensemble.images
    with start_gpu_processes(experiment.gpus[:1]) as (process,):
        process.submit(pytorch_loop.load_members, ensemble.folder, ensemble.architectures).result()
        batch_size = process.submit(pytorch_loop.find_best_batch_size, images, scale).result()
        rate = process.submit(pytorch_loop.measure_rate, images, batch_size, scale.seconds).result()
        outputs = process.submit(pytorch_loop.predict, images, batch_size).result()
        difference = compute_difference(outputs, ensemble.reference[:batch_size])
        details = {"batch sizes": str(batch_size)}
        experiment.record(Measurement(_FULL_LOAD, PYTORCH_LOOP, rate, difference=difference, details=details))

        latency = process.submit(pytorch_loop.measure_latency, images, scale.seconds / 2).result()
        experiment.record(_describe_latency(PYTORCH_LOOP, latency))


def _measure_server(experiment: Experiment, ensemble: Ensemble) -> None:
    port = free_port()
    base = f"http://127.0.0.1:{port}"
    manifest = write_manifest(ensemble, gpus=1)
    start = time.monotonic()
    with closing(start_up(manifest, port, "--verbose")) as server:
        try:
            server.first_answer(infer(base, NAME, ensemble.images, "UINT8"), _PATIENCE_SECONDS)
            details = {"seconds": f"{time.monotonic() - start:.0f}"}
            experiment.record(Measurement(_FIRST_START, PLAIN_UP, details=details))
            experiment.record(_measure_full_load(base, ensemble, experiment.scale.seconds))
            experiment.record(_measure_one_client(base, ensemble, experiment.scale.seconds / 2))
        finally:
            progress("\n".join(server.said("")))


def _measure_full_load(base: str, ensemble: Ensemble, seconds: float) -> Measurement:
    request_rows = len(ensemble.images)
    target = infer(base, NAME, ensemble.images, "UINT8")
    model = discover_model(base)
    clients = min(MANY_CLIENTS, model.max_rows // request_rows)
    rate = request_rows * measure_request_rate([target], clients, seconds, warm_up_seconds=seconds / 4)
    difference = ensemble.compare_response(ask(target, 60), request_rows)
    cells = get_json(base, "/v2/models/stats")["model_stats"][0]["cells"]
    details = {"engines": format_set([engine for cell in cells for engine in cell["engines"]])}
    return Measurement(_FULL_LOAD, PLAIN_UP, rate, model.predicted_rows_per_second, difference, details)


def _measure_one_client(base: str, ensemble: Ensemble, seconds: float) -> Measurement:
    send = partial(ask, infer(base, NAME, ensemble.images[:1], "UINT8"), 60)
    latency = measure_call_latency(send, seconds)
    return _describe_latency(PLAIN_UP, latency, ensemble.compare_response(send(), 1))


def _describe_latency(variant: str, seconds: float, difference: float | None = None) -> Measurement:
    """Express a latency in the part's unit, so that the report's ratio applies to it."""
    details = {"median ms": f"{1e3 * seconds:.2f}"}
    return Measurement(_ONE_CLIENT, variant, 1 / seconds, difference=difference, details=details)
