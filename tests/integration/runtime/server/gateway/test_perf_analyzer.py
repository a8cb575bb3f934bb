"""Triton's perf_analyzer, unmodified, over HTTP and gRPC."""

from __future__ import annotations

import csv
import socket
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from support.third_party import provide_perf_analyzer


@pytest.fixture(scope="module")
def perf_analyzer() -> list[str]:
    """The command that runs perf_analyzer, which is downloaded once into the cache."""
    command = provide_perf_analyzer()
    if command is None:
        pytest.skip("needs x86-64 and micromamba")
    return command


def test_documents_have_the_fields_that_perf_analyzer_reads(served: Any) -> None:
    assert served.post_json({"instances": [[1, 2, 3, 4]]}, path="/v1/models/digits:predict").status == 200
    config = served.get("/v2/models/digits/config").json
    assert (config["platform"], config["ensemble_scheduling"]) == ("ensemble", {"step": []})
    statistics = served.get("/v2/models/digits/stats").json["model_stats"][0]["inference_stats"]
    assert statistics["queue"]["count"] == statistics["success"]["count"] == 1


@pytest.mark.slow
@pytest.mark.parametrize("protocol", ["http", "grpc", "grpc --streaming"])
def test_perf_analyzer_measures_throughput(
    perf_analyzer: list[str], start: Callable[..., Any], tmp_path: Path, protocol: str
) -> None:
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    served = start(serving={"grpcPort": port})
    served.pipeline.delays = {"a": 0.005}
    served.get("/v2/health/live")  # the gRPC port is open once the main port responds
    address, report = served.url if protocol == "http" else f"127.0.0.1:{port}", tmp_path / "report.csv"
    options = f"-m digits -u {address} -i {protocol} -b 2 --concurrency-range 2 -p 300 --stability-percentage 999"
    done = subprocess.run([*perf_analyzer, *options.split(), "-f", report], capture_output=True, text=True, timeout=100)
    assert done.returncode == 0, done.stdout + done.stderr
    (row,) = csv.DictReader(report.read_text().splitlines())
    assert float(row["Inferences/Second"]) > 0
    assert int(row["Server Compute Infer"]) >= 4000  # microseconds, from the statistics
