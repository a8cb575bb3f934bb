"""The ceiling of gpu.py: one process that computes all members as fast as torch can. `python gpu_ceiling.py WORK PORT`.

On a GPU the ensemble is a CUDA graph, twice: while one copy computes, the rows of the other go up and its answers come
down, through pinned memory. Batch norms are folded, images are channels_last. HTTP only tells it what to do.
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
from gpu_cases import Work, read
from gpu_members import Model, load
from gpu_stacking import stacked

from ensemble_runtime.engines.channels_last import optimize_convolutions

SCAN = 0.4
"""Seconds for which each way to compute is tried."""


class Loop(Protocol):
    """A way to compute batches of one size again and again."""

    def rows_per_second(self, seconds: float, copies: bool) -> float:
        """Do so; without copies the rows are there already."""
        ...


class Cores:
    """Batch after batch on the cores, where nothing has to be copied."""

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
    """The ensemble as a CUDA graph, with its own rows and answers on both sides of the bus."""

    def __init__(self, compute: Callable[[torch.Tensor], torch.Tensor], rows: torch.Tensor) -> None:
        self.rows = rows.pin_memory()
        self.x = self.rows.cuda()
        stream = torch.cuda.Stream()
        stream.wait_stream(torch.cuda.current_stream())
        with torch.cuda.stream(stream):
            for _ in range(3):  # libraries choose their kernels now
                compute(self.x)
        torch.cuda.synchronize()
        self.graph = torch.cuda.CUDAGraph()
        with torch.cuda.graph(self.graph):
            self.y = compute(self.x)
        self.answers = torch.empty(self.y.shape, dtype=self.y.dtype, pin_memory=True)
        self.uploaded, self.computed, self.done = (torch.cuda.Event() for _ in range(3))


class Gpu:
    """Two captured copies in turn, so that copies hide behind kernels."""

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
                copy.answers.copy_(copy.y, non_blocking=True)
            copy.done.record()


class Ceiling:
    """The members, and the fastest way to compute them once it has been looked for."""

    def __init__(self, work: Work) -> None:
        self._work, self._on_gpu = work, work.device != "cpu"
        torch.backends.cudnn.benchmark = True
        modules = [load(file, work.device) for file in work.files]
        self._modules = [optimize_convolutions(module, channels_last=True) or module for module in modules]
        self._models: Sequence[Model] = list(map(_prepared, self._modules))
        self._streams = [torch.cuda.Stream() for _ in self._models] if self._on_gpu else []
        self._fastest: dict[bool, tuple[float, Loop]] = {}
        """Whether members are computed as folds -> rows/s, and how."""
        self._fault = ""
        """Why the last way failed that did."""

    def predict(self, body: bytes) -> bytes:
        """The answer to one request, to be compared with the other sides'."""
        with torch.inference_mode():
            answer: bytes = self._one_by_one(self._rows(body)).cpu().numpy().tobytes()
            return answer

    def tune(self, seconds: float) -> dict[str, float]:
        """Look for the best batch size, then whether members gain by computing side by side."""
        end = time.monotonic() + seconds
        found = self._sizes(self._one_by_one, end)
        size = int(max(found, key=found.__getitem__))
        if self._on_gpu and time.monotonic() < end:
            found[f"{size}, side by side"] = self._try(self._side_by_side, size)
        return found

    def tune_folds(self, seconds: float) -> dict[str, float]:
        """The same of all members as one module with stacked weights."""
        every = stacked(self._modules)
        return self._sizes(lambda x: every(x).mean(0), time.monotonic() + seconds, folds=True)

    def _sizes(
        self, compute: Callable[[torch.Tensor], torch.Tensor], end: float, *, folds: bool = False
    ) -> dict[str, float]:
        """Rows/s by batch size, the largest first; those for which there is no time are left out once one works."""
        found: dict[str, float] = {}
        for size in sorted(self._work.case.sizes, reverse=True):
            if not any(found.values()) or time.monotonic() < end:
                found[f"{size}"] = self._try(compute, size, folds=folds)
        if not any(found.values()):
            raise RuntimeError(self._fault)
        return found

    def _try(self, compute: Callable[[torch.Tensor], torch.Tensor], size: int, *, folds: bool = False) -> float:
        """Rows/s; 0 for a way that fails, e.g. for lack of memory: another may do."""
        rows = torch.from_numpy(self._work.made_up(size))
        try:
            with torch.inference_mode():
                loop: Loop = (Gpu if self._on_gpu else Cores)(compute, rows)
                rate = loop.rows_per_second(SCAN, copies=True)
        except Exception as error:  # CUDA's are many
            self._fault = " ".join(str(error).split())[:200]
            return 0.0
        if folds not in self._fastest or rate > self._fastest[folds][0]:
            self._fastest[folds] = rate, loop
        return rate

    def loop(self, seconds: float, copies: bool, folds: bool) -> float:
        """Rows/s the fastest way."""
        with torch.inference_mode():
            return self._fastest[folds][1].rows_per_second(seconds, copies)

    def _rows(self, body: bytes) -> torch.Tensor:
        return torch.from_numpy(self._work.from_bytes(body)).to(self._work.device)

    def _one_by_one(self, x: torch.Tensor) -> torch.Tensor:
        return torch.stack([model(x) for model in self._models]).mean(0)

    def _side_by_side(self, x: torch.Tensor) -> torch.Tensor:
        current, answers = torch.cuda.current_stream(), []
        for model, stream in zip(self._models, self._streams, strict=True):
            stream.wait_stream(current)
            with torch.cuda.stream(stream):
                answers.append(model(x))
        for stream in self._streams:
            current.wait_stream(stream)
        return torch.stack(answers).mean(0)


def _prepared(module: Model) -> Model:
    def compute(x: torch.Tensor) -> torch.Tensor:
        answer: torch.Tensor = module(x.to(memory_format=torch.channels_last) if x.dim() == 4 else x)
        return answer

    return compute


class Orders(BaseHTTPRequestHandler):
    """POST: predict the body. GET /tune?seconds=8, /tune-folds?seconds=8, /loop?seconds=5&copies=1&folds=0: measure."""

    def __init__(self, ceiling: Ceiling, *arguments: Any) -> None:
        self._ceiling = ceiling
        super().__init__(*arguments)

    def do_POST(self) -> None:
        """Answer a request."""
        self._send(self._ceiling.predict(self.rfile.read(int(self.headers["Content-Length"]))))

    def do_GET(self) -> None:
        """Measure."""
        url = urlsplit(self.path)
        options = dict(parse_qsl(url.query))
        seconds = float(options["seconds"])
        try:
            if url.path == "/tune":
                found: object = self._ceiling.tune(seconds)
            elif url.path == "/tune-folds":
                found = self._ceiling.tune_folds(seconds)
            else:
                ways = options["copies"] == "1", options["folds"] == "1"
                found = self._ceiling.loop(seconds, *ways)
        except Exception as error:  # CUDA's are many, and the table says which
            self.send_error(500, " ".join(str(error).split())[:200])
            raise
        self._send(json.dumps(found).encode())

    def log_message(self, *_: object) -> None:
        """Say nothing."""

    def _send(self, body: bytes) -> None:
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


if __name__ == "__main__":
    _ceiling = Ceiling(read(sys.argv[1]))
    HTTPServer(("127.0.0.1", int(sys.argv[2])), partial(Orders, _ceiling)).serve_forever()
