"""Narrow images in the resize-and-crop graphs that existing manifests pin."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import numpy as np
import onnx
import onnxruntime
import pytest

from ensemble_runtime.config.model_description import ImagePreprocessing
from ensemble_runtime.models.members.narrow_images import is_center_crop_graph, trim_narrow_images
from ensemblectl.importing.init.preprocessing.image_graph import ImageGraph

MEASURE_PEAKS = """
import re, sys
from pathlib import Path
import numpy as np
from ensemble_runtime.models.backends.base import default_cpu_device
from ensemble_runtime.config import Member, TensorSpec
from ensemble_runtime.models.members.loader import load_member

path, graph = map(Path, sys.argv[1:])
source = {"uri": "file:///unused", "format": "ONNX", "sha256": "0" * 64}
member = Member(name="net", model=source, prepare=source)
inputs = (TensorSpec(name="image", datatype="UINT8", shape=(-1, -1, 3)),)
outputs = (TensorSpec(name="y", datatype="FP32", shape=(3,)),)
model = load_member(member, path, inputs, outputs, default_cpu_device(), prepare=graph)
for size in ((1024, 1024), (1, 1024), (1024, 1)):
    model.predict([np.zeros((1, *size, 3), np.uint8)])
    print(int(re.search(r"VmHWM:\\s*(\\d+)", Path("/proc/self/status").read_text())[1]) // 1024)
"""


def build_graph(side: int, shortest: int | None, *, halves_to_even: bool = False) -> bytes:
    images = ImagePreprocessing(
        height=side,
        width=side,
        shortest=shortest,
        cubic=True,
        halves_to_even=halves_to_even,
        mean=(0, 0, 0),
        deviation=(1, 1, 1),
    )
    return ImageGraph(side, side, images, channels_last=False).content()


@pytest.mark.lengthy
def test_line_of_pixels_needs_little_more_memory_than_the_largest_square(tmp_path: Path) -> None:
    network = """<ir_version: 8, opset_import: ["" : 17]> net (float[N,3,224,224] x) => (float[N,3] y) {
        means = GlobalAveragePool(x)
        y = Flatten(means)
    }"""
    onnx.save(onnx.parser.parse_model(network), tmp_path / "net.onnx")
    (tmp_path / "graph.onnx").write_bytes(build_graph(224, 256))
    command = [sys.executable, "-c", MEASURE_PEAKS, tmp_path / "net.onnx", tmp_path / "graph.onnx"]
    square, _, narrow = map(int, subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout.split())
    assert narrow < square + 50


@pytest.mark.parametrize("halves_to_even", [False, True])
@pytest.mark.parametrize("size", [(1, 301), (300, 1), (3, 200), (517, 7), (20, 999)])
def test_trimming_keeps_the_crop(size: tuple[int, int], halves_to_even: bool) -> None:
    session = onnxruntime.InferenceSession(build_graph(22, 25, halves_to_even=halves_to_even))
    images = np.random.default_rng(0).integers(0, 256, (2, *size, 3), np.uint8)
    trimmed = trim_narrow_images(images)
    assert max(trimmed.shape[1:3]) < 16 * min(size)
    (expected,) = session.run(None, {"image": images})
    (actual,) = session.run(None, {"image": trimmed})
    assert np.abs(actual - expected).mean() < 2 / 255


def test_panorama_is_not_trimmed() -> None:
    images = np.zeros((1, 64, 1023, 3), np.uint8)
    assert trim_narrow_images(images) is images


@pytest.mark.parametrize("shortest", [256, None])
def test_only_graphs_that_crop_get_trimmed_images(tmp_path: Path, shortest: int | None) -> None:
    (tmp_path / "graph.onnx").write_bytes(build_graph(224, shortest))
    assert is_center_crop_graph(tmp_path / "graph.onnx") is (shortest is not None)
