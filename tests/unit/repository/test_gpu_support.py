"""The support matrix in the code and in the docs follows from the locked wheels."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from ensemble_runtime.config.capacity.gpu_support import BUILDS, CudaBuild, GpuPlatform, format_install_command
from support.gpu import wheels

ROOT = Path(__file__).parents[3]
each_build = pytest.mark.parametrize("build", BUILDS, ids=lambda build: build.image)


@each_build
def test_documented_matrix_matches_the_build_and_its_lock_file(build: CudaBuild) -> None:
    section = (
        (ROOT / "docs/lifecycle/cluster/gpus.md").read_text().partition("## Support matrix")[2].partition("\n## ")[0]
    )
    rows = [line.strip("|\n").split("|") for line in section.splitlines() if line.startswith("|")]
    column = {row[0].strip(): row[1 + BUILDS.index(build)].strip() for row in rows}
    pins = wheels.read_pins(f"runtime-{build.image}")

    assert column[""] == f"`{build.image}` image, `{build.extra}` extra"
    assert (column["CUDA"], column["minimum driver"]) == (str(build.cuda), str(build.min_driver))
    assert (column["torch"], column["onnxruntime-gpu"]) == (pins["torch"], pins["onnxruntime-gpu"])
    assert f"nvidia-cudnn-cu{build.cuda}" in pins
    gpus = {name: GpuPlatform.parse("", name) for name in column if name[:1].isdigit()}
    assert len(gpus) >= 10
    for name, gpu in gpus.items():
        supported = [label for label in ("ONNX", "torch") if not build.explain_mismatch(gpu, [label.lower()])]
        assert column[name] == (", ".join(supported) or "none"), name


@pytest.mark.hub  # the slow tests have no network
@each_build
def test_kernels_are_those_of_the_locked_wheels(build: CudaBuild) -> None:
    onnx, torch = (wheels.open_wheel(f"runtime-{build.image}", name) for name in ("onnxruntime-gpu", "torch"))

    assert wheels.list_kernels(onnx.read(wheels.PROVIDER)) == set(build.kernels["onnx"].split())
    assert wheels.list_torch_kernels(torch) == set(build.kernels["torch"].split())
    for wheel, file in ((onnx, "onnxruntime/capi/build_and_package_info.py"), (torch, "torch/version.py")):
        assert re.findall(rb"^cuda.* = '(\d+)\.", wheel.read(file), re.MULTILINE) == [b"%d" % build.cuda]


@pytest.mark.parametrize(
    ("driver", "capability", "framework", "words"),
    [
        ("580.82.07", "9.0", "onnx", "onnxruntime onnxruntime-gpu && "),
        ("580.82.07", "9.0", "onnx", "[gpu]'"),
        ("", "", "torch", "[gpu,torch]'"),
        ("535.183.01", "8.9", "onnx", "[gpu-cuda12]'"),
        ("580.82.07", "10.0", "onnx", "[gpu-cuda12]'"),
        ("580.82.07", "12.1", "onnx", "[gpu-cuda12]'"),
        ("580.82.07", "6.0", "torch", "no torch kernels for compute capability 6.0"),
        ("470.256.02", "7.5", "onnx", "needs driver 525"),
    ],
)
def test_remedy_fits_the_driver_and_the_gpu(driver: str, capability: str, framework: str, words: str) -> None:
    assert words in format_install_command(GpuPlatform.parse(driver, capability), framework)


def test_image_finds_the_driver_where_gke_mounts_it() -> None:
    final_stage = (ROOT / "runtime/Dockerfile").read_text().rpartition("\nFROM ")[2]

    assert "LD_LIBRARY_PATH=/usr/local/nvidia/lib64" in final_stage
