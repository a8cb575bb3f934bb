"""The baselines of real.py: an ensemble in ONNX Runtime or OpenVINO, called directly or served by mosec.

`real_engines.py mosec OPTIONS` serves the members, and `real_engines.py bare REQUESTS` times them whenever it reads a
duration from its input. The environment variables ENGINE, MODELS, BATCH and PROCESSES configure both, and QUANTIZED
names the folder that real_nncf.py has written.
"""

from __future__ import annotations

import json
import os
import sys
import time
from collections.abc import Callable, Sequence
from itertools import cycle
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

ONNX_RUNTIME, OPENVINO_FP32, OPENVINO = "ONNX Runtime", "OpenVINO in FP32", "OpenVINO"
NNCF = "OpenVINO and NNCF's INT8"
SIDE = 224
Run = Callable[[dict[str, NDArray[Any]]], NDArray[np.float32]]


def compile_model(path: Path, engine: str) -> tuple[Run, list[str]]:
    """Load a model for one thread; return the function that runs it and the names of its inputs."""
    if engine == ONNX_RUNTIME:
        import onnxruntime

        options = onnxruntime.SessionOptions()
        options.intra_op_num_threads = 1
        session = onnxruntime.InferenceSession(path, options, providers=["CPUExecutionProvider"])
        return lambda feed: session.run(None, feed)[0], [tensor.name for tensor in session.get_inputs()]
    sys.modules["openvino.tools.ovc"] = None  # importing it reports usage to a third party
    import openvino

    settings = {"INFERENCE_NUM_THREADS": 1, "NUM_STREAMS": 1, "ENABLE_CPU_PINNING": False}
    settings |= {"INFERENCE_PRECISION_HINT": "f32"} if engine == OPENVINO_FP32 else {}
    model = openvino.Core().compile_model(path, "CPU", settings)
    request = model.create_infer_request()

    def run(feed: dict[str, NDArray[Any]]) -> NDArray[np.float32]:
        request.start_async(feed, share_inputs=True)  # with one thread, the synchronous call can crash
        request.wait()
        return request.get_output_tensor(0).data.copy()

    return run, [tensor.any_name for tensor in model.inputs]


def list_members(models: Path) -> list[Path]:
    """Return the folders that `ensemblectl export` has written."""
    return sorted(path.parent for path in models.glob("*/model.onnx"))


class Preprocessor:
    """The normalization or the tokenizer of a classifier in a folder of `ensemblectl export`."""

    def __init__(self, folder: Path, input_names: list[str]) -> None:
        self._names = input_names
        if (folder / "tokenizer.json").exists():
            from tokenizers import Tokenizer

            self._tokenizer = Tokenizer.from_file(str(folder / "tokenizer.json"))
            self._tokenizer.enable_padding()
            self._tokenizer.enable_truncation(512)
        else:
            config = json.loads((folder / "config.json").read_text())
            found = config.get("pretrained_cfg") or json.loads((folder / "preprocessor_config.json").read_text())
            self._mean, self._std = (255 * np.float32(found.get(k) or found[f"image_{k}"]) for k in ("mean", "std"))

    def make_feed(self, rows: NDArray[np.uint8] | list[str]) -> dict[str, NDArray[Any]]:
        """Return the model's inputs for images (rows, height, width, 3), or for texts padded to the longest."""
        if isinstance(rows, list):
            encoded = self._tokenizer.encode_batch(rows)
            fields = {"input_ids": "ids", "attention_mask": "attention_mask", "token_type_ids": "type_ids"}
            return {name: np.int64([getattr(row, fields[name]) for row in encoded]) for name in self._names}
        return {self._names[0]: np.ascontiguousarray(((rows - self._mean) / self._std).transpose(0, 3, 1, 2))}


class Member:
    """A classifier in a folder of `ensemblectl export`, with its preprocessing."""

    def __init__(self, folder: Path, engine: str) -> None:
        path = Path(os.environ["QUANTIZED"], f"{folder.name}.xml") if engine == NNCF else folder / "model.onnx"
        self._run, names = compile_model(path, engine)
        self._preprocessor = Preprocessor(folder, names)

    def predict(self, rows: NDArray[np.uint8] | list[str]) -> NDArray[np.float32]:
        """Return the class probabilities."""
        logits = self._run(self._preprocessor.make_feed(rows))
        scores = np.exp(logits - logits.max(1, keepdims=True))
        return scores / scores.sum(1, keepdims=True)


class Ensemble:
    """The members that the environment names, one after another on one thread."""

    def __init__(self) -> None:
        folders = list_members(Path(os.environ["MODELS"]))
        self._members = [Member(folder, os.environ["ENGINE"]) for folder in folders]
        self._is_text = (folders[0] / "tokenizer.json").exists()

    def predict(self, bodies: Sequence[bytes]) -> list[bytes]:
        """Predict a batch of requests. Each is raw pixels or a JSON list of texts, and gets raw probabilities."""
        if self._is_text:
            parts = [json.loads(body) for body in bodies]
            rows = [text for part in parts for text in part]
        else:
            parts = [np.frombuffer(body, np.uint8).reshape(-1, SIDE, SIDE, 3) for body in bodies]
            rows = np.concatenate(parts)
        mean = np.mean([member.predict(rows) for member in self._members], 0, np.float32)
        return [part.tobytes() for part in np.split(mean, np.cumsum([len(part) for part in parts])[:-1])]


def serve() -> None:
    """Serve the ensemble with mosec, in one process per core."""
    from mosec import Server

    server = Server()
    processes, batch = int(os.environ["PROCESSES"]), int(os.environ["BATCH"])
    server.append_worker(Worker, num=processes, max_batch_size=batch, max_wait_time=1, timeout=60, route="/predict")
    server.run()


def time_bare(requests: Path) -> None:
    """For each duration on the input, predict batches of requests for that long and print the requests per second."""
    bodies = [file.read_bytes() for file in sorted(requests.iterdir())]
    size, ensemble = int(os.environ["BATCH"]), Ensemble()
    batches = cycle([bodies[start : start + size] for start in range(0, len(bodies) - size + 1, size)])
    for line in sys.stdin:
        started, count = time.perf_counter(), 0
        while (elapsed := time.perf_counter() - started) < float(line):
            count += len(ensemble.predict(next(batches)))
        print(count / elapsed, flush=True)


if sys.argv[1:2] == ["mosec"] or __name__ == "__mp_main__":
    import mosec

    class Worker(mosec.Worker):
        """Passes request and response bodies as bytes."""

        resp_mime_type = "application/octet-stream"

        def __init__(self) -> None:
            super().__init__()
            self._ensemble = Ensemble()

        def deserialize(self, data: bytes) -> bytes:
            return data

        def serialize(self, data: bytes) -> bytes:
            return data

        def forward(self, data: list[bytes] | bytes) -> list[bytes] | bytes:
            return self._ensemble.predict(data) if isinstance(data, list) else self._ensemble.predict([data])[0]


if __name__ == "__main__":
    if sys.argv.pop(1) == "mosec":
        serve()
    else:
        time_bare(Path(sys.argv[1]))
