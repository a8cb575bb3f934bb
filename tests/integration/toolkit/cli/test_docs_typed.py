"""Runs the documented commands that need no cluster, verbatim, in a folder with the files that they name."""

from __future__ import annotations

import json
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType
from typing import Any

import numpy as np
import onnx
import pytest
from onnx import TensorProto, helper, numpy_helper
from PIL import Image

from support.doc_examples import CHECKED_IN, KIND_TUTORIAL, Command, typed
from support.manual.capture import find_scenarios

pytestmark = pytest.mark.timeout(900)
TIMEOUT_SECONDS = 300.0
"""Seconds that one command may take on a busy machine."""

TYPED_ELSEWHERE = {
    "ensemblectl export": "needs Hugging Face; the test of that tutorial runs it",
    "ensemble-runtime serve config.json": "serve/test_runtime_page.py, with the programs of that page",
}
"""Prefixes of the commands that are not run with their page, and why."""

PORT = "8000"
SERVED = {"patients.csv": "patients.onnx", "photos/": "photos.onnx"}
"""For pages that start no server: the data file, and the member of the ensemble that receives it."""

FOLLOWED_ELSEWHERE = {KIND_TUTORIAL, *find_scenarios()}

MINE = [
    command
    for command in typed()
    if CHECKED_IN.get(command.program) == f"tests/integration/toolkit/cli/{Path(__file__).name}"
    and command.page not in FOLLOWED_ELSEWHERE
    and not " ".join(command.words).startswith(tuple(TYPED_ELSEWHERE))
]


def write_classifier(path: Path, name: str, shape: tuple[int, ...], classes: int, seed: int = 0) -> None:
    """Write a linear model. For images, its features are the channel means."""
    random = np.random.default_rng(seed)
    matrix = numpy_helper.from_array(random.normal(size=(shape[0], classes)).astype(np.float32), "matrix")
    nodes = [helper.make_node("MatMul", ["flat", "matrix"], ["logits"]), helper.make_node("Softmax", ["logits"], ["p"])]
    if len(shape) > 1:
        nodes[:0] = [
            helper.make_node("GlobalAveragePool", [name], ["mean"]),
            helper.make_node("Flatten", ["mean"], ["flat"]),
        ]
    else:
        nodes[0].input[0] = name
    nodes[-1].output[0] = "probabilities"
    tensors = (
        helper.make_tensor_value_info(name, TensorProto.FLOAT, ["rows", *shape]),
        helper.make_tensor_value_info("probabilities", TensorProto.FLOAT, ["rows", classes]),
    )
    graph = helper.make_graph(nodes, path.stem, tensors[:1], tensors[1:], [matrix])
    onnx.save(helper.make_model(graph, opset_imports=[helper.make_opsetid("", 17)], ir_version=9), path)


class Terminal:
    """A user's working folder, with a server running in the background."""

    def __init__(self, folder: Path, programs: Path = Path(sys.executable).parent) -> None:
        self.folder = folder
        self._environment = {
            **os.environ,
            "PATH": f"{programs}{os.pathsep}{os.environ['PATH']}",
            "XDG_CACHE_HOME": str(folder.parent / "cache"),
            "COLUMNS": "200",
            "HF_HOME": os.environ.get("HF_HOME", str(Path.home() / ".cache" / "huggingface")),
        }
        with socket.socket() as probe:
            probe.bind(("127.0.0.1", 0))
            self._port = str(probe.getsockname()[1])
        self._server: subprocess.Popen[str] | None = None

    def type(self, command: Command) -> str:
        """Run a documented command and return its output."""
        if command.words[1] == "up":
            self.serve(*command.words, "--port", self._port)
            return ""
        manifest = self.folder / "ensemble.yaml"
        if manifest.name in command.words and command.words[1] != "init" and not manifest.exists():
            # The page assumes that the reader already has an ensemble.
            self.run(f"ensemblectl init models/ --rule SoftVote > {manifest.name}")
        for data, model in SERVED.items():
            if data in command.words:
                self.serve("ensemble-runtime", "serve", self._configuration(self.folder / model))
        return self.run(command.text.replace(PORT, self._port))

    def run(self, text: str) -> str:
        """Run a shell command line and return its output."""
        done = subprocess.run(
            ["bash", "-e", "-o", "pipefail", "-c", text],
            cwd=self.folder,
            env=self._environment,
            capture_output=True,
            text=True,
            timeout=TIMEOUT_SECONDS,
        )
        assert done.returncode == 0, f"{text}\n{done.stdout}{done.stderr}"
        return done.stdout

    def serve(self, *command: str) -> None:
        """Replace the running server, and wait until the new one is ready."""
        self.stop()
        log = self.folder.parent / "log"
        with log.open("w") as file:
            self._server = subprocess.Popen(
                command, cwd=self.folder, env=self._environment, stdout=file, stderr=file, text=True
            )
        limit = time.monotonic() + TIMEOUT_SECONDS
        while not self._is_ready():
            assert self._server.poll() is None and time.monotonic() < limit, f"{command}\n{log.read_text()}"
            time.sleep(0.05)

    def _is_ready(self) -> bool:
        url = f"http://127.0.0.1:{self._port}/v2/health/ready"
        return subprocess.run(["curl", "--silent", "--fail", url], capture_output=True).returncode == 0

    def stop(self) -> None:
        if self._server is not None:
            self._server.send_signal(signal.SIGTERM)
            assert self._server.wait(60) == 0

    def _configuration(self, model: Path) -> str:
        """Return the RuntimeConfig of a single model on the first core."""
        (value,) = onnx.load(model).graph.input
        shape = [dimension.dim_value for dimension in value.type.tensor_type.shape.dim][1:]
        core = min(os.sched_getaffinity(0))
        document: dict[str, Any] = {
            "name": model.stem,
            "members": [{"name": "m", "model": {"uri": model.as_uri(), "format": "ONNX"}}],
            "inputs": [{"name": value.name, "datatype": "FP32", "shape": shape}],
            "outputs": [{"name": "probabilities", "datatype": "FP32", "shape": [2]}],
            "devices": [{"name": "cpu", "kind": "CPU", "type": "cpu-1", "memoryBytes": 1 << 30, "cores": [core]}],
            "cells": [{"device": "cpu", "member": "m", "batchSize": 8}],
            "listen": {"port": int(self._port)},
        }
        (self.folder / "config.json").write_text(json.dumps(document))
        return "config.json"


@pytest.fixture
def terminal(tmp_path: Path, recurrent_models: ModuleType) -> Iterator[Terminal]:
    """A folder with all files that the docs' commands name."""
    folder = tmp_path / "home"
    for name in ("models", "photos"):
        (folder / name).mkdir(parents=True)
    for i in range(2):
        for path in (folder / f"fold{i}.onnx", folder / "models" / f"fold{i}.onnx"):
            write_classifier(path, "image", (64,), 10, seed=i)
    write_classifier(folder / "patients.onnx", "features", (3,), 2)
    write_classifier(folder / "photos.onnx", "image", (3, 8, 8), 2)
    onnx.save(recurrent_models.stacked("LSTM", 64, 2, 16), folder / "forecast.onnx")
    rows = np.random.default_rng(0).integers(0, 17, (5, 64)).astype(np.float32)
    header = ",".join(f"image_{i}" for i in range(64))
    np.savetxt(folder / "rows.csv", rows, delimiter=",", header=header, comments="")
    (folder / "patients.csv").write_text("name,age,height,weight\nAnn,41,170,66.5\nBo,35,181,80\n")
    for i in range(2):
        Image.fromarray(np.full((20, 30, 3), 40 * i, np.uint8)).save(folder / "photos" / f"{i}.png")
    opened = Terminal(folder)
    try:
        yield opened
    finally:
        opened.stop()


def test_exempt_commands_appear_in_docs() -> None:
    commands = [" ".join(command.words) for command in typed()]
    assert all(any(command.startswith(prefix) for command in commands) for prefix in TYPED_ELSEWHERE)


@pytest.mark.extended
@pytest.mark.parametrize("page", sorted({command.page for command in MINE}))
def test_page_commands_run_in_order(page: str, terminal: Terminal) -> None:
    if page == "docs/design/partitioning.md" and len(os.sched_getaffinity(0)) < 2:
        pytest.skip("a partition needs two cores")
    printed = {}
    for command in MINE:
        if command.page == page:
            printed[command.program, command.words[1]] = terminal.type(command)
            for option in ("--save", "--html"):
                if option in command.words:
                    assert (terminal.folder / command.words[command.words.index(option) + 1]).stat().st_size
    for (program, _), output in printed.items():
        assert program != "curl" or '"error"' not in output
