"""Profiles and serves an ensemble on ONNX Runtime's real CUDA provider, as a user would on a GPU."""

from __future__ import annotations

import json
import os
import subprocess
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import tritonclient.http
import yaml
from tritonclient.utils import np_to_triton_dtype

from ensemblectl.util.manifests.files import read_manifest
from support.gpu.real_ensembles import ENSEMBLECTL, RealEnsemble, run_ensemblectl
from support.gpu.real_provider import count_events
from support.gpu.stub_libraries import EVENTS, LARGE_MODELS
from support.testbed.processes import free_ports

BATCH_SIZE = 8
STREAM_ENGINES = ("onnx.stream.cuda-graph", "onnx.stream.eager")
"""They are pinned, because times on the harness mean nothing. The first one that passes verification serves."""
_REQUEST_SIZES = (1, 3, 8, 2)
_START_SECONDS = 1800
_NAME = "real"


@dataclass(frozen=True)
class HarnessRun:
    engines: Mapping[str, str]
    """By member."""
    member_bytes: Mapping[str, int]
    """The profiled memory of each member, without what the members of a GPU share."""
    profiled_bytes: int
    """The memory that the profiles predict for the whole server."""
    peak_bytes: int
    captures: int
    warm_plans: int
    """The cuDNN plans that the second round of requests has built."""
    pageable_copies: int


def profile_and_serve(ensemble: RealEnsemble, stubs: Mapping[str, str]) -> HarnessRun:
    """Profile an ensemble, serve requests of alternating sizes, and return what the provider has done."""
    folder = ensemble.manifest.parent
    manifest, digests = _pin_to_gpu(ensemble)
    variables = {**stubs, LARGE_MODELS: "1", "XDG_CACHE_HOME": str(folder / "cache")}
    run_ensemblectl(folder, "plan", manifest, variables=variables)
    points = {name: _read_profile(folder / "cache", digest) for name, digest in digests.items()}
    member_bytes = {name: point["memoryBytes"] - point["contextBytes"] for name, point in points.items()}
    shared_bytes = max(point["contextBytes"] for point in points.values())

    peak, events = folder / "peak", folder / "events"
    events.write_text("")
    variables |= {"STUB_CUDA_PEAK": str(peak), EVENTS: str(events)}
    with _serve(manifest, variables) as client:
        _send_requests(client, ensemble.row)
        plans = count_events(variables).plans
        _send_requests(client, ensemble.row)
        cells = client.get_inference_statistics(_NAME)["model_stats"][0]["cells"]
    counted = count_events(variables)
    return HarnessRun(
        engines={name: ", ".join(cell["engines"]) for name, cell in zip(digests, cells, strict=True)},
        member_bytes=member_bytes,
        profiled_bytes=shared_bytes + sum(member_bytes.values()),
        peak_bytes=int(peak.read_text()),
        captures=counted.captures,
        warm_plans=counted.plans - plans,
        pageable_copies=counted.pageable_copies,
    )


def _pin_to_gpu(ensemble: RealEnsemble) -> tuple[Path, dict[str, str]]:
    """Write a copy of a manifest for the GPU, and return it with the digest of each member."""
    document = yaml.safe_load(ensemble.manifest.read_text())
    document["spec"]["devices"] = {"kinds": ["GPU"]}
    for member in document["spec"]["members"]:
        member |= {"batchSizes": [BATCH_SIZE], "engines": {"pin": [*ensemble.engines, *STREAM_ENGINES]}}
    copy = ensemble.manifest.with_name("on-gpu.yaml")
    copy.write_text(json.dumps(document))
    return copy, {member.name: member.digest for member in read_manifest(copy).ensemble.spec.members}


def _read_profile(cache: Path, digest: str) -> dict[str, int]:
    """Return the only point of a member's GPU profile."""
    (file,) = cache.glob(f"ensembles/profiles/{digest}/NVIDIA*.json")
    (point,) = json.loads(file.read_text())["points"]
    return point


@contextmanager
def _serve(manifest: Path, variables: Mapping[str, str]) -> Iterator[tritonclient.http.InferenceServerClient]:
    (port,) = free_ports(1)
    log = manifest.with_name("up.log")
    command = [ENSEMBLECTL, "up", manifest, "--port", str(port), "--wait-for-profiles", "--verbose"]
    client = tritonclient.http.InferenceServerClient(f"127.0.0.1:{port}", network_timeout=_START_SECONDS)
    with (
        log.open("w") as output,
        subprocess.Popen(command, env=os.environ | variables, stdout=output, stderr=output) as process,
    ):
        try:
            deadline = time.monotonic() + _START_SECONDS
            while not _is_ready(client):
                assert process.poll() is None and time.monotonic() < deadline, log.read_text()[-5000:]
                time.sleep(0.5)
            yield client
        finally:
            client.close()
            process.terminate()


def _is_ready(client: tritonclient.http.InferenceServerClient) -> bool:
    with suppress(OSError):
        return client.is_server_ready()
    return False


def _send_requests(client: tritonclient.http.InferenceServerClient, row: np.ndarray) -> None:
    (declared,) = client.get_model_metadata(_NAME)["inputs"]
    for size in 3 * _REQUEST_SIZES:
        rows = np.stack([row] * size)
        if len(declared["shape"]) < rows.ndim:  # a file is declared without the axis of length 1
            rows = rows[:, 0]
        tensor = tritonclient.http.InferInput(declared["name"], list(rows.shape), np_to_triton_dtype(rows.dtype))
        client.infer(_NAME, [tensor.set_data_from_numpy(rows)])
