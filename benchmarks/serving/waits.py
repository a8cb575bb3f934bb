"""Head-of-line blocking: the latency of small requests while another client sends large ones."""

from __future__ import annotations

import gzip
import http.client
import json
import time
from collections.abc import Callable, Mapping
from concurrent.futures import Executor, ProcessPoolExecutor
from dataclasses import dataclass
from functools import partial
from multiprocessing import get_context
from pathlib import Path
from statistics import median
from typing import Any, TypeAlias
from urllib.parse import urlsplit

import numpy as np
import tritonclient.grpc
from numpy.typing import NDArray

from benchmarks.harness.common import Effort, Report, main, progress, verdict
from benchmarks.harness.load import Target, infer
from benchmarks.harness.models import CLASSES, PIXELS
from benchmarks.harness.servers import free_port
from benchmarks.harness.serving import runtime
from ensemble_runtime.config import RuntimeConfig
from ensemble_runtime.config.capacity.sizes import queue_rows
from ensemble_runtime.util.wire_elements import encode_texts

MOST_ROWS = 4096
TARGET = 50.0
"""The longest acceptable latency of a small request, in milliseconds."""
WARM = 1.0
TEXTS = 64
RECORDS = 10_000
NUMBER_COLUMNS = [f"amount_{index}" for index in range(20)]
CATEGORY_COLUMNS = [f"category_{index}" for index in range(20)]


@dataclass(frozen=True)
class LargeRequest:
    """A large request to repeat, and its expected HTTP status, or 0 for gRPC."""

    target: Target
    status: int = 200


Kinds: TypeAlias = tuple[Target, Mapping[str, LargeRequest | None]]
"""A small request, and the large requests to run concurrently with it."""


def waits(effort: Effort) -> Report:
    """Measure the maximum latency of a one-row request during each kind of large request."""
    table = []
    scores = declare_tensor("y", "FP32", [CLASSES])
    cases: list[tuple[dict[str, Any], dict[str, Any], Callable[[str, str, int], Kinds]]] = [
        ({"inputs": [declare_tensor("x", "FP32", [PIXELS])]}, scores, _large_inputs),
        ({"inputs": [declare_tensor("x", "FP32", [1])]}, declare_tensor("y", "FP32", [PIXELS]), _large_outputs),
        ({"inputs": [declare_tensor("x", "BYTES", [TEXTS]) | {"maxBytes": 64}]}, scores, _large_texts),
        ({"inputs": declare_table()}, scores, partial(build_table_requests, "")),
        (_declare_transformed_table(), scores, partial(build_table_requests, ", with a transform")),
    ]
    for fields, outputs, kinds in cases:
        config = build_config(free_port(), fields, outputs)
        rows = min(MOST_ROWS, queue_rows(config))
        with runtime(config) as (base, _), ProcessPoolExecutor(2, get_context("spawn")) as pool:
            small, long = kinds(base, f"127.0.0.1:{config.serving.grpc_port}", rows)
            table += [_measure(kind, one, small, pool, effort) for kind, one in long.items()]
    return Report(
        "A member that takes no time, so that only the gateway counts. One client asks for one "
        f"row at a time for {effort.rounds * effort.seconds:g} s, while another sends long requests of {MOST_ROWS:,} "
        f"rows or {RECORDS:,} records of 40 columns, one after the other; both on the same cores.",
        ["long requests", "MiB", "of them", "median of the others, ms", "longest, ms"],
        table,
    )


def _measure(kind: str, long: LargeRequest | None, small: Target, pool: Executor, effort: Effort) -> list[str]:
    seconds = effort.rounds * effort.seconds
    sent = None if long is None else pool.submit(_send, long, seconds + 2 * WARM)
    time.sleep(WARM)
    took = pool.submit(_send_small, small, seconds).result()
    size = f"{len(long.target.body) / 2**20:.1f}" if long else ""
    count = f"{sent.result():,}" if sent else ""
    longest = f"{max(took):.0f} ({verdict(max(took), TARGET, at_most=True)})"
    row = [kind, size, count, f"{median(took):.2f}", longest]
    progress(" ".join(row))
    return row


def declare_tensor(name: str, datatype: str, shape: list[int]) -> dict[str, Any]:
    """Return a tensor as a configuration or a V2 request declares it."""
    return {"name": name, "datatype": datatype, "shape": shape}


def build_config(grpc_port: int, fields: dict[str, Any], outputs: dict[str, Any]) -> RuntimeConfig:
    """Return an ensemble with one member that takes no time."""
    device = {"name": "quick", "kind": "Simulated", "type": "quick", "memoryBytes": 1, "seconds": {"quick": {"1": 0}}}
    return RuntimeConfig.model_validate(
        {
            "name": "tiny",
            "members": [{"name": "quick", "model": {"uri": "file:///none.onnx", "format": "ONNX"}}],
            **fields,
            "outputs": [outputs],
            "devices": [device],
            "cells": [{"device": "quick", "member": "quick", "batchSize": 512}],
            "serving": {"grpcPort": grpc_port},
        }
    )


def _large_inputs(base: str, grpc: str, rows: int) -> Kinds:
    pixels = np.random.default_rng(0).random((rows, PIXELS), dtype=np.float32)
    binary, text = infer(base, "tiny", pixels), _json(pixels.round(4))
    bomb = b'{"inputs": [{"name": "x", "datatype": "FP32", "shape": [1, 784], "data": [' + b"[]," * (20 << 20)
    coded = {"Content-Encoding": "gzip"}
    return infer(base, "tiny", pixels[:1]), {
        "nothing": None,
        "binary": LargeRequest(binary),
        "JSON": LargeRequest(Target(binary.url, {}, text)),
        "JSON in gzip": LargeRequest(Target(binary.url, coded, gzip.compress(text, 1))),
        "60 MiB of `[],` in gzip": LargeRequest(Target(binary.url, coded, gzip.compress(bomb, 9)), 400),
        "gRPC": LargeRequest(Target(grpc, {}, pixels.tobytes()), 0),
    }


def _large_outputs(base: str, grpc: str, rows: int) -> Kinds:
    numbers = np.random.default_rng(0).random((rows, 1), dtype=np.float32)
    small = infer(base, "tiny", numbers[:1])
    asked = Target(small.url, {}, _json(numbers))
    return small, {
        f"answers of {PIXELS} numbers a row in JSON": LargeRequest(asked),
        "the same in gzip": LargeRequest(Target(small.url, {"Accept-Encoding": "gzip"}, asked.body)),
    }


def _large_texts(base: str, grpc: str, rows: int) -> Kinds:
    url = infer(base, "tiny", np.zeros((1, 1), np.float32)).url

    def binary(count: int) -> Target:
        body = encode_texts([b"short"] * count * TEXTS)
        tensor = declare_tensor("x", "BYTES", [count, TEXTS]) | {"parameters": {"binary_data_size": len(body)}}
        head = json.dumps({"inputs": [tensor]}).encode()
        return Target(url, {"Inference-Header-Content-Length": str(len(head))}, head + body)

    return binary(1), {f"{TEXTS} texts a row": LargeRequest(binary(rows))}


def declare_table() -> list[dict[str, Any]]:
    """Return the inputs that `init` writes for a table of numbers and categories."""
    numbers = {"columns": NUMBER_COLUMNS, "columnTypes": ["Float"] * len(NUMBER_COLUMNS)}
    categories = {"columns": CATEGORY_COLUMNS, "columnTypes": ["Category"] * len(CATEGORY_COLUMNS), "maxBytes": 256}
    return [
        declare_tensor("numbers", "FP64", [len(NUMBER_COLUMNS)]) | numbers,
        declare_tensor("categories", "BYTES", [len(CATEGORY_COLUMNS)]) | categories,
    ]


def _declare_transformed_table() -> dict[str, Any]:
    transform = {
        "type": "Python",
        "allowCode": True,
        "files": {"code": {"uri": Path(__file__).with_name("table_transform.py").resolve().as_uri()}},
        "options": {"className": "Features", "batched": True, "inputs": declare_table()},
    }
    features = declare_tensor("features", "FP64", [len(NUMBER_COLUMNS) + len(CATEGORY_COLUMNS)])
    return {"inputs": [features], "transforms": [transform]}


def build_table_requests(suffix: str, base: str, grpc: str, rows: int) -> Kinds:
    """Return a request with one record, and those with a whole table."""
    random = np.random.default_rng(0)
    numbers = random.normal(size=(RECORDS, len(NUMBER_COLUMNS))).round(3).astype(object)
    categories = random.choice([f"kind {index}" for index in range(30)], (RECORDS, len(CATEGORY_COLUMNS)))
    # Only categories are null, because the simulated member would return NaN for a missing number.
    is_null = random.random(categories.shape) < 0.1
    table = np.hstack([numbers, categories.astype(object)])
    table[:, len(NUMBER_COLUMNS) :][is_null] = None

    names = NUMBER_COLUMNS + CATEGORY_COLUMNS
    records = [dict(zip(names, row, strict=True)) for row in table.tolist()]
    tensors = [
        declare_tensor(name, "FP64" if name in NUMBER_COLUMNS else "BYTES", [RECORDS]) | {"data": column}
        for name, column in zip(names, table.T.tolist(), strict=True)
    ]

    def post(path: str, document: object) -> Target:
        return Target(base + path, {}, json.dumps(document).encode())

    v1_path = "/v1/models/tiny:predict"
    return post(v1_path, {"instances": records[:1]}), {
        f"V1 records{suffix}": LargeRequest(post(v1_path, {"instances": records})),
        f"V2 columns{suffix}": LargeRequest(post("/v2/models/tiny/infer", {"inputs": tensors})),
    }


def _json(rows: NDArray[Any]) -> bytes:
    return json.dumps(
        {"inputs": [declare_tensor("x", "FP32", [*rows.shape]) | {"data": rows.ravel().tolist()}]}
    ).encode()


def _send(long: LargeRequest, seconds: float) -> int:
    """Send large requests for `seconds`, and return their number."""
    if long.status:
        return len(repeat_request(long.target, long.status, seconds))
    rows = np.frombuffer(long.target.body, np.float32).reshape(-1, PIXELS)
    tensor = tritonclient.grpc.InferInput("x", list(rows.shape), "FP32")
    tensor.set_data_from_numpy(rows)
    with tritonclient.grpc.InferenceServerClient(long.target.url) as client:
        return len(_timed(lambda: client.infer("tiny", [tensor]), seconds))


def _send_small(target: Target, seconds: float) -> list[float]:
    return repeat_request(target, 200, seconds)


def repeat_request(target: Target, status: int, seconds: float) -> list[float]:
    """Send a request for `seconds`, and return each duration in milliseconds."""
    url = urlsplit(target.url)
    connection = http.client.HTTPConnection(url.netloc, timeout=60)

    def ask() -> None:
        connection.request("POST", url.path, target.body, dict(target.headers))
        answer = connection.getresponse()
        body = answer.read()
        if answer.status != status:
            raise RuntimeError(f"{answer.status} instead of {status}: {body[:200]!r}")

    return _timed(ask, seconds)


def _timed(call: Callable[[], object], seconds: float) -> list[float]:
    """Repeat `call` for `seconds`, and return each duration in milliseconds."""
    took, end = [], time.perf_counter() + seconds
    while (begin := time.perf_counter()) < end:
        call()
        took.append((time.perf_counter() - begin) * 1e3)
    return took


if __name__ == "__main__":
    main(waits, seconds=5, rounds=1)
