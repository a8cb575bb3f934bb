"""Tiny ONNX classifiers with a defect of choice, and a client that keeps a server busy."""

from __future__ import annotations

import json
import threading
import time
import urllib.request
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import numpy as np
import onnx
from onnx import numpy_helper, parser

MATRIX = np.float32([[3, 0, -1], [0, 3, -1], [-1, 0, 3], [0, 0, 0]])
ROWS = np.random.default_rng(0).normal(size=(4096, 4)).astype("f4")
ROWS[::16, 3] = 5000  # models ignore this column, except that it triggers the defects `nan` and `error`
_OFFSETS = {
    "": "offset = Sub(last, last)",
    "nan": "room = Sub(limit, last) root = Sqrt(room) offset = Sub(root, root)",
    "error": "q = Div(last, limit) index = Cast<to=7>(q) offset = Gather(zeros, index)",
    "slow": "tall = Expand(last, shape) wide = MatMul(tall, square) wider = MatMul(wide, square) "
    "most = ReduceMax<axes=[0, 2], keepdims=0>(wider) column = Unsqueeze(most, one) offset = Sub(column, column)",
}


def write_classifier(path: Path, matrix: np.ndarray = MATRIX, defect: str = "") -> Path:
    """Write a model that computes y = softmax(x @ matrix)."""
    model = parser.parse_model(f"""
        <ir_version: 9, opset_import: ["" : 17]> classifier (float[rows, 4] x) => (float[rows, 3] y) {{
            last = MatMul(x, pick) {_OFFSETS[defect]} z = MatMul(x, w) logits = Add(z, offset) y = Softmax(logits)
        }}""")
    constants = {
        "w": np.float32(matrix),
        "pick": np.float32([[0], [0], [0], [1]]),
        "limit": np.float32(1000),
        "zeros": np.zeros(2, "f4"),
        "shape": np.int64([64, 1, 256]),
        "square": np.full((256, 256), 1e-3, "f4"),
        "one": np.int64([1]),
    }
    used = {name for node in model.graph.node for name in node.input}
    model.graph.initializer.extend(numpy_helper.from_array(x, name) for name, x in constants.items() if name in used)
    onnx.save(model, path)
    return path


def classify(rows: np.ndarray, matrix: np.ndarray = MATRIX) -> np.ndarray:
    scores = np.exp(rows @ matrix)
    return scores / scores.sum(axis=1, keepdims=True)


def infer(url: str, rows: np.ndarray) -> tuple[str, np.ndarray]:
    """Return the revision and the output of a response from the model `ensemble`."""
    body = {"inputs": [{"name": "x", "datatype": "FP32", "shape": rows.shape, "data": rows.tolist()}]}
    with urllib.request.urlopen(f"{url}/v2/models/ensemble/infer", json.dumps(body).encode(), 60) as response:
        document = json.load(response)
    return document["parameters"]["revision"], np.reshape(document["outputs"][0]["data"], (len(rows), -1))


@contextmanager
def send_traffic(url: str, lengths: tuple[int, ...] = ()) -> Iterator[list[tuple[np.ndarray, str, np.ndarray]]]:
    """Send requests until the context exits, and collect rows, revisions and outputs. A failed request raises.

    With `lengths`, the rows are sequences of each of these lengths in turn.
    """
    responses, stop = [], threading.Event()

    def send() -> None:
        while not stop.is_set():
            rows = ROWS.reshape(-1, 32, 4)[len(responses) % 128]
            if lengths:
                rows = rows.reshape(-1, lengths[len(responses) % len(lengths)], 4)
            responses.append((rows, *infer(url, rows)))
            time.sleep(0.01)

    with ThreadPoolExecutor(1) as pool:
        sender = pool.submit(send)
        try:
            yield responses
        finally:
            stop.set()
            sender.result()
