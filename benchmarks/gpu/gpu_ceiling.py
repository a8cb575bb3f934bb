"""The ceiling of gpu.py: one process that computes all members as fast as torch can.

Usage: `python -m benchmarks.gpu.gpu_ceiling WORK PORT`. On a GPU the ensemble is captured as two CUDA graphs: while one
computes, the other uploads and downloads through pinned memory. Batch norms are folded, and images are channels-last.
HTTP carries only commands.
"""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Callable, Sequence
from functools import partial
from http.server import BaseHTTPRequestHandler, HTTPServer
from typing import Any, Protocol
from urllib.parse import parse_qsl, urlsplit

import torch

from benchmarks.gpu.gpu_cases import Work, read
from benchmarks.gpu.gpu_members import Model, load
from benchmarks.gpu.gpu_stacking import stacked
from ensemble_runtime.engines.channels_last import optimize_convolutions

SCAN = 0.4
"""Seconds for which each strategy is timed."""


class Loop(Protocol):
    """A strategy that computes batches of one size repeatedly."""

    def rows_per_second(self, seconds: float, copies: bool) -> float:
        """Run for a period. Without `copies`, the rows are already on the device."""
        ...


class CpuLoop:
    """Computes batches on CPU, where nothing is copied."""

    def __init__(self, compute: Callable[[torch.Tensor], torch.Tensor], rows: torch.Tensor) -> None:
        self._compute, self._rows = compute, rows
        compute(rows)

    def rows_per_second(self, seconds: float, copies: bool) -> float:
        """See `Loop`."""
        begin, batches = time.perf_counter(), 0
        while time.perf_counter() < begin + seconds:
            self._compute(self._rows)
            batches += 1
        return batches * len(self._rows) / (time.perf_counter() - begin)


class Captured:
    """The ensemble as a CUDA graph, with its own input and output buffers on the host and the device."""

    def __init__(self, compute: Callable[[torch.Tensor], torch.Tensor], rows: torch.Tensor) -> None:
        self.rows = rows.pin_memory()
        self.x = self.rows.cuda()
        stream = torch.cuda.Stream()
        stream.wait_stream(torch.cuda.current_stream())
        with torch.cuda.stream(stream):
            for _ in range(3):  # lets the libraries select their kernels
                compute(self.x)
        torch.cuda.synchronize()
        self.graph = torch.cuda.CUDAGraph()
        with torch.cuda.graph(self.graph):
            self.y = compute(self.x)
        self.outputs = torch.empty(self.y.shape, dtype=self.y.dtype, pin_memory=True)
        self.uploaded, self.computed, self.done = (torch.cuda.Event() for _ in range(3))


class GpuLoop:
    """Alternates two captured graphs, so that copies overlap with kernels."""

    def __init__(self, compute: Callable[[torch.Tensor], torch.Tensor], rows: torch.Tensor) -> None:
        self._copies = [Captured(compute, rows) for _ in range(2)]
        self._up, self._compute, self._down = (torch.cuda.Stream() for _ in range(3))

    def rows_per_second(self, seconds: float, copies: bool) -> float:
        """See `Loop`."""
        begin, batches = time.perf_counter(), 0
        while time.perf_counter() < begin + seconds:
            copy = self._copies[batches % 2]
            copy.done.synchronize()
            if copies:
                self._upload(copy)
            with torch.cuda.stream(self._compute):
                copy.graph.replay()
                copy.computed.record()
            self._download(copy, copies)
            batches += 1
        torch.cuda.synchronize()
        return batches * len(self._copies[0].rows) / (time.perf_counter() - begin)

    def _upload(self, copy: Captured) -> None:
        with torch.cuda.stream(self._up):
            copy.x.copy_(copy.rows, non_blocking=True)
            copy.uploaded.record()
        self._compute.wait_event(copy.uploaded)

    def _download(self, copy: Captured, copies: bool) -> None:
        self._down.wait_event(copy.computed)
        with torch.cuda.stream(self._down):
            if copies:
                copy.outputs.copy_(copy.y, non_blocking=True)
            copy.done.record()


class Ceiling:
    """The members, and the fastest strategy found for them."""

    def __init__(self, work: Work) -> None:
        self._work, self._on_gpu = work, work.device != "cpu"
        torch.backends.cudnn.benchmark = True
        modules = [load(file, work.device) for file in work.files]
        self._modules = [optimize_convolutions(module, channels_last=True) or module for module in modules]
        self._models: Sequence[Model] = list(map(_prepared, self._modules))
        self._streams = [torch.cuda.Stream() for _ in self._models] if self._on_gpu else []
        self._fastest: dict[bool, tuple[float, Loop]] = {}
        """The best throughput and its loop, with and without stacked weights."""
        self._fault = ""
        """The error of the last strategy that failed."""

    def predict(self, body: bytes) -> bytes:
        """Return the response to one request, for comparison with the other variants."""
        with torch.inference_mode():
            output: bytes = self._sequential(self._rows(body)).cpu().numpy().tobytes()
            return output

    def tune(self, seconds: float) -> dict[str, float]:
        """Find the best batch size, then test whether a stream for each member is faster."""
        end = time.monotonic() + seconds
        found = self._sizes(self._sequential, end)
        size = int(max(found, key=found.__getitem__))
        if self._on_gpu and time.monotonic() < end:
            found[f"{size}, side by side"] = self._try(self._concurrent, size)
        return found

    def tune_folds(self, seconds: float) -> dict[str, float]:
        """Find the best batch size for all members as one module with stacked weights."""
        every = stacked(self._modules)
        return self._sizes(lambda x: every(x).mean(0), time.monotonic() + seconds, folds=True)

    def _sizes(
        self, compute: Callable[[torch.Tensor], torch.Tensor], end: float, *, folds: bool = False
    ) -> dict[str, float]:
        """Return rows/s by batch size, largest first. Once one size works, the rest are skipped if time runs out."""
        found: dict[str, float] = {}
        for size in sorted(self._work.case.sizes, reverse=True):
            if not any(found.values()) or time.monotonic() < end:
                found[f"{size}"] = self._try(compute, size, folds=folds)
        if not any(found.values()):
            raise RuntimeError(self._fault)
        return found

    def _try(self, compute: Callable[[torch.Tensor], torch.Tensor], size: int, *, folds: bool = False) -> float:
        """Return rows/s, or 0 if the strategy fails, for example by running out of memory."""
        rows = torch.from_numpy(self._work.synthetic_rows(size))
        try:
            with torch.inference_mode():
                loop: Loop = (GpuLoop if self._on_gpu else CpuLoop)(compute, rows)
                rate = loop.rows_per_second(SCAN, copies=True)
        except Exception as error:  # CUDA errors have many classes
            self._fault = " ".join(str(error).split())[:200]
            return 0.0
        if folds not in self._fastest or rate > self._fastest[folds][0]:
            self._fastest[folds] = rate, loop
        return rate

    def loop(self, seconds: float, copies: bool, folds: bool) -> float:
        """Return the rows/s of the fastest strategy."""
        with torch.inference_mode():
            return self._fastest[folds][1].rows_per_second(seconds, copies)

    def _rows(self, body: bytes) -> torch.Tensor:
        return torch.from_numpy(self._work.from_bytes(body)).to(self._work.device)

    def _sequential(self, x: torch.Tensor) -> torch.Tensor:
        return torch.stack([model(x) for model in self._models]).mean(0)

    def _concurrent(self, x: torch.Tensor) -> torch.Tensor:
        current, outputs = torch.cuda.current_stream(), []
        for model, stream in zip(self._models, self._streams, strict=True):
            stream.wait_stream(current)
            with torch.cuda.stream(stream):
                outputs.append(model(x))
        for stream in self._streams:
            current.wait_stream(stream)
        return torch.stack(outputs).mean(0)


def _prepared(module: Model) -> Model:
    def compute(x: torch.Tensor) -> torch.Tensor:
        output: torch.Tensor = module(x.to(memory_format=torch.channels_last) if x.dim() == 4 else x)
        return output

    return compute


class CommandHandler(BaseHTTPRequestHandler):
    """POST: predict the body. GET /tune?seconds=8, /tune-folds?seconds=8, /loop?seconds=5&copies=1&folds=0: measure."""

    def __init__(self, ceiling: Ceiling, *arguments: Any) -> None:
        self._ceiling = ceiling
        super().__init__(*arguments)

    def do_POST(self) -> None:
        """Run a prediction."""
        self._send(self._ceiling.predict(self.rfile.read(int(self.headers["Content-Length"]))))

    def do_GET(self) -> None:
        """Run a measurement command."""
        url = urlsplit(self.path)
        options = dict(parse_qsl(url.query))
        seconds = float(options["seconds"])
        try:
            if url.path == "/tune":
                found: object = self._ceiling.tune(seconds)
            elif url.path == "/tune-folds":
                found = self._ceiling.tune_folds(seconds)
            else:
                flags = options["copies"] == "1", options["folds"] == "1"
                found = self._ceiling.loop(seconds, *flags)
        except Exception as error:  # CUDA errors have many classes; the table shows the message
            self.send_error(500, " ".join(str(error).split())[:200])
            raise
        self._send(json.dumps(found).encode())

    def log_message(self, *_: object) -> None:
        """Disable request logging."""

    def _send(self, body: bytes) -> None:
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


if __name__ == "__main__":
    _ceiling = Ceiling(read(sys.argv[1]))
    HTTPServer(("127.0.0.1", int(sys.argv[2])), partial(CommandHandler, _ceiling)).serve_forever()
