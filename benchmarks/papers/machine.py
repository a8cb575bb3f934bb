"""The GPUs of a run: the visible ones, or those of the stub driver."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Mapping
from dataclasses import asdict
from importlib.metadata import distributions
from pathlib import Path

from benchmarks.papers.install import ROOT
from ensemble_runtime.models.devices.nvidia import Gpu, available_gpus

_TESTS = ROOT / "tests"
_STUB_GPUS = ("GPU-ab5e0000-0000-0000-0000-000000000000", "GPU-ab5e0000-0000-0000-0000-000000000001")


def build_stub_driver(scratch: Path) -> dict[str, str]:
    """Compile the stubs of NVIDIA's libraries, and return the variables that give a program two GPUs on them."""
    sys.path.append(str(_TESTS))
    from support.gpu import real_provider

    # `save` would store the stubs as a part of the project, unless they look like installed packages.
    folder = scratch / "site-packages"
    shutil.copytree(_TESTS / "support" / "gpu", folder / "support" / "gpu")
    shutil.copy(folder / "support" / "gpu" / "site" / "sitecustomize.py", folder)

    installed = next(iter(distributions(name="onnxruntime-gpu")), None)  # the tests' environment has none
    wheel = real_provider.provide_wheel() if installed is None else Path(str(installed.locate_file("")))
    paths = filter(None, (str(folder), str(wheel), os.environ.get("PYTHONPATH")))
    uuids = ",".join(_STUB_GPUS)
    variables = {"PYTHONPATH": os.pathsep.join(paths), "STUB_NVML_UUIDS": uuids, "CUDA_VISIBLE_DEVICES": uuids}
    return real_provider.environment(folder, wheel=wheel) | variables


def uses_stub_driver(environment: Mapping[str, str]) -> bool:
    return "STUB_OF_CUDA" in environment


def list_gpus(environment: Mapping[str, str]) -> list[Gpu]:
    """Return the GPUs that a process with this environment can use. The variables decide which driver it loads."""
    output = subprocess.check_output([sys.executable, "-m", __name__], cwd=ROOT, env=environment)
    return [Gpu(**fields) for fields in json.loads(output)]


if __name__ == "__main__":
    print(json.dumps([asdict(gpu) for gpu in available_gpus()]))
