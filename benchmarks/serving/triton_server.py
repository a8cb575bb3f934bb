"""Runs Triton with its Python backend on the CPU, from the nvidia-pytriton wheel."""

from __future__ import annotations

import contextlib
import os
import shutil
import subprocess
import sys
import sysconfig
import tempfile
import venv
from collections.abc import Iterator, Sequence
from importlib.metadata import version
from pathlib import Path

import psutil

from benchmarks.harness.load import Target
from benchmarks.harness.servers import Server, free_port

VERSION = "0.7.0"
"""The nvidia-pytriton version, which contains Triton 2.51."""
NAME = "members"

_CONFIG = """
name: "members"
backend: "python"
max_batch_size: {batch}
input [ {{ name: "x" data_type: TYPE_FP32 dims: [ {inputs} ] }} ]
output [ {{ name: "y" data_type: TYPE_FP32 dims: [ {outputs} ] }} ]
instance_group [ {{ count: 1 kind: KIND_CPU }} ]
dynamic_batching {{ }}
"""
_START = "import os, sys; os.execv(sys.argv[1], sys.argv[1:])"
_PATIENCE = 120


@contextlib.contextmanager
def triton(paths: Sequence[Path], inputs: int, outputs: int, batch: int) -> Iterator[tuple[int, psutil.Process]]:
    """Serve ONNX members as one model; yields the port for gRPC and the server's process."""
    packages = _packages()
    with tempfile.TemporaryDirectory() as folder, contextlib.ExitStack() as stack:
        home = Path(folder)
        backends, model = home / "backends", home / "models" / NAME
        shutil.copytree(packages / "pytriton" / "tritonserver" / "backends", backends)
        stubs = packages / "pytriton" / "tritonserver" / "python_backend_stubs"
        shutil.copy(stubs / f"3.{sys.version_info.minor}" / "triton_python_backend_stub", backends / "python")
        (model / "1").mkdir(parents=True)
        shutil.copy(Path(__file__).parent / "triton_model.py", model / "1" / "model.py")
        (model / "config.pbtxt").write_text(_CONFIG.format(batch=batch, inputs=inputs, outputs=outputs))
        http, grpc = free_port(), free_port()
        binary = packages / "pytriton" / "tritonserver" / "bin" / "tritonserver"
        libraries = f"{sysconfig.get_config_var('LIBDIR')}:{packages / 'nvidia_pytriton.libs'}"
        server = Server(
            ["-c", _START, str(binary), f"--model-repository={model.parent}", f"--backend-directory={backends}",
             f"--http-port={http}", f"--grpc-port={grpc}", "--http-address=127.0.0.1", "--grpc-address=127.0.0.1",
             "--allow-metrics=false"],
            {"LD_LIBRARY_PATH": libraries, "PATH": f"{packages.parents[2] / 'bin'}:{os.environ['PATH']}",
             "MEMBERS": ":".join(map(str, paths))},
        )  # fmt: skip
        stack.callback(server.close)
        server.first_answer(Target(f"http://127.0.0.1:{http}/v2/health/ready", {}, b""), _PATIENCE)
        yield grpc, psutil.Process(server.pid)


def _packages() -> Path:
    """Return the location of nvidia-pytriton, installed in its own environment."""
    home = Path(os.environ.get("XDG_CACHE_HOME", Path.home() / ".cache")) / "ensembles" / f"pytriton-{VERSION}"
    packages = home / "lib" / f"python3.{sys.version_info.minor}" / "site-packages"
    if not (home / "ready").exists():
        venv.create(home, with_pip=True, clear=True)
        wanted = [f"nvidia-pytriton=={VERSION}", f"onnxruntime=={version('onnxruntime')}"]
        subprocess.run([home / "bin" / "pip", "install", "--quiet", *wanted], check=True)
        (home / "ready").touch()
    return packages
