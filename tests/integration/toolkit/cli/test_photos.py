"""Photos and volumes through a real server: shared batches, limits, sliding windows and the choice of the decoding."""

from __future__ import annotations

import json
import re
import subprocess
import sys
import time
import urllib.error
import urllib.request
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import onnx
import onnxruntime
import psutil
import pytest
import torch
import yaml
from PIL import Image
from typer.testing import CliRunner

from ensemble_operator.api.manifest import load_manifest
from ensemblectl import Ensemble
from ensemblectl.cli.main import app
from ensemblectl.running.local.serving import find_free_port
from support.vision import SCORES, declare_image, declare_png_size, encode_photo, make_photo

HEADER = {"apiVersion": "ensembles.dev/v1alpha1", "metadata": {"name": "photos"}}
BATCH_SECONDS = 0.3
VOLUME_NET = """
net (float[N, 1, 6, 8, 8] image) => (float[N, 1, 6, 8, 8] logits) <float gain = {GAIN}, int64 axis = {-1}>
{
    sums = CumSum(image, axis)
    mean = GlobalAveragePool(image)
    centered = Sub(sums, mean)
    logits = Mul(centered, gain)
}"""
PHOTO_NET = """
net (float[N, 3, 16, 16] x) => (float[N, 3] y) <float gain = {GAIN}>
{
    means = GlobalAveragePool(x)
    flat = Flatten(means)
    angles = Mul(flat, gain)
    logits = Sin(angles)
    y = Softmax(logits)
}"""


def write_model(file: Path, graph: str, gain: float) -> Path:
    text = '<ir_version: 9, opset_import: ["" : 17]>' + graph.replace("GAIN", f"{gain:.1f}")
    onnx.save(onnx.parser.parse_model(text), file)
    return file


def write_manifest(file: Path, specs: dict[str, Any]) -> Path:
    documents = [HEADER | {"kind": kind, "spec": spec} for kind, spec in specs.items()]
    file.write_text(yaml.safe_dump_all(json.loads(json.dumps(documents))))
    return file


@pytest.fixture(scope="module", autouse=True)
def _cache(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("XDG_CACHE_HOME", str(tmp_path_factory.mktemp("cache")))
        yield


@dataclass(frozen=True)
class Server:
    url: str
    process: psutil.Process

    def post(self, photo: np.ndarray) -> int:
        """Send a file or raw pixels, and return the status."""
        body = photo.tobytes()
        if photo.ndim > 1:
            tensor = {"name": "image", "datatype": "UINT8", "shape": [1, *photo.shape], "data": photo.ravel().tolist()}
            body = json.dumps({"inputs": [tensor]}).encode()
        try:
            with urllib.request.urlopen(f"{self.url}/v2/models/photos/infer", body, timeout=60) as response:
                return response.status
        except urllib.error.HTTPError as error:
            with error:
                return error.code

    def count_batches(self) -> float:
        with urllib.request.urlopen(f"{self.url}/metrics", timeout=60) as response:
            metrics = response.read().decode()
        (count,) = re.findall(r"^ensemble_inference_exec_count_total\S* (\S+)$", metrics, re.MULTILINE)
        return float(count)

    def sum_peak_memory(self) -> int:
        """Return the sum of the peak resident memory of the server's processes, in MiB."""
        statuses = [Path(f"/proc/{child.pid}/status").read_text() for child in self.process.children(recursive=True)]
        return sum(map(int, re.findall(r"VmHWM:\s*(\d+)", "".join(statuses)))) >> 10

    def is_ready(self) -> bool:
        with suppress(OSError), urllib.request.urlopen(f"{self.url}/v2/health/ready", timeout=60):
            return True
        return False


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    """A classifier of center crops on a simulated device, which is so slow that rows queue."""
    digest = "a" * 64
    spec = {
        "transforms": [{"type": "Photo", "options": {"resize": [{"size": [256], "interpolation": "Bicubic"}]}}],
        "members": [{"name": "m", "model": {"uri": "file:///m.onnx", "format": "ONNX", "sha256": digest}}],
        "inputs": [declare_image(224, 224, 3)],
        "outputs": [SCORES],
        "devices": {"simulated": [{"type": "sim", "count": 1, "memoryMib": 1024}]},
        "objective": {"itemShape": [64, 64]},
    }
    points = [{"batchSize": size, "seconds": BATCH_SECONDS, "memoryMib": 1} for size in (1, 8)]
    profile = {"model": {"sha256": digest}, "deviceType": "sim", "points": points}
    folder = tmp_path_factory.mktemp("photos")
    manifest = write_manifest(folder / "ensemble.yaml", {"InferenceEnsemble": spec, "ModelProfile": profile})
    port = find_free_port("127.0.0.1")
    command = [sys.executable, "-m", "ensemblectl", "up", manifest, "--port", str(port)]
    with subprocess.Popen(command) as process:
        try:
            served = Server(f"http://127.0.0.1:{port}", psutil.Process(process.pid))
            deadline = time.monotonic() + 120
            while not served.is_ready():
                assert process.poll() is None and time.monotonic() < deadline
                time.sleep(0.05)
            yield served
        finally:
            process.terminate()


def test_files_and_pixels_of_mixed_sizes_share_batches(server: Server) -> None:
    photos = []
    for index in range(4):
        photos.append(encode_photo(make_photo(100 + 90 * index, 300), "JPEG" if index % 2 else "PNG"))
        photos.append(np.asarray(make_photo(40, 10 + 9 * index)))
    before = server.count_batches()

    with ThreadPoolExecutor(len(photos)) as pool:
        assert set(pool.map(server.post, photos)) == {200}

    assert 0 < server.count_batches() - before < len(photos)


def test_lines_and_oversized_photos_take_little_memory(server: Server) -> None:
    too_many_pixels = encode_photo(Image.new("1", (8001, 8000)))
    assert server.post(encode_photo(make_photo(300, 300))) == 200
    before = server.sum_peak_memory()

    assert server.post(encode_photo(Image.new("RGB", (1024, 1)))) == 200
    assert server.post(too_many_pixels) == 413
    assert server.post(declare_png_size(60_000, 60_000)) == 413
    assert server.post(declare_png_size(70_000, 1)) == 413
    assert server.post(declare_png_size(100, 100)) == 400

    assert server.sum_peak_memory() - before < 48


def test_served_windows_and_flips_match_monai(tmp_path: Path) -> None:
    from monai.inferers import sliding_window_inference  # at collection, every worker would spend seconds on it

    window = (6, 8, 8)
    files = [write_model(tmp_path / f"m{gain}.onnx", VOLUME_NET, gain) for gain in (1, 2)]
    spec = {
        "transforms": [{"type": "SlidingWindows", "options": {"overlap": 0.5}}, {"type": "Flips"}],
        "members": [
            {"name": file.stem, "model": {"uri": file.as_uri(), "format": "ONNX"}, "batchSizes": [4]} for file in files
        ],
        "inputs": [declare_image(1, *window, datatype="FP32")],
        "outputs": [{"name": "logits", "datatype": "FP32", "shape": [1, *window], "kind": "Regression"}],
        "devices": {"kinds": ["CPU"], "max": 1},
    }
    sessions = [onnxruntime.InferenceSession(file) for file in files]

    def predict_mean(windows: torch.Tensor) -> torch.Tensor:
        outputs = [session.run(None, {"image": windows.numpy()})[0] for session in sessions]
        return torch.tensor(np.mean(outputs, axis=0))

    def predict_with_flip(windows: torch.Tensor) -> torch.Tensor:
        return (predict_mean(windows) + predict_mean(windows.flip(-1)).flip(-1)) / 2

    volume = np.random.default_rng(0).normal(size=(1, 1, 5, 21, 30)).astype(np.float32)
    with Ensemble.load(write_manifest(tmp_path / "ensemble.yaml", {"InferenceEnsemble": spec})) as ensemble:
        served = ensemble.predict(volume)

    expected = sliding_window_inference(torch.tensor(volume), window, 4, predict_with_flip, 0.5, "gaussian")
    np.testing.assert_allclose(served["logits"][0], expected[0], rtol=0, atol=1e-4)


def test_flips_keep_the_outputs_of_each_member(tmp_path: Path) -> None:
    files = [write_model(tmp_path / f"m{gain}.onnx", VOLUME_NET, gain) for gain in (1, 2)]
    spec = {
        "transforms": [{"type": "Flips"}],
        "members": [
            {"name": file.stem, "model": {"uri": file.as_uri(), "format": "ONNX"}, "batchSizes": [4]} for file in files
        ],
        "inputs": [declare_image(1, 6, 8, 8, datatype="FP32")],
        "outputs": [{"name": "logits", "datatype": "FP32", "shape": [1, 6, 8, 8], "kind": "Regression"}],
        "devices": {"kinds": ["CPU"], "max": 1},
    }
    volumes = np.random.default_rng(0).normal(size=(2, 1, 6, 8, 8)).astype(np.float32)
    with Ensemble.load(write_manifest(tmp_path / "ensemble.yaml", {"InferenceEnsemble": spec})) as ensemble:
        served = ensemble.predict(volumes, members=True, disagreement=True)

    expected = []
    for file in files:
        session = onnxruntime.InferenceSession(file)
        (plain,) = session.run(None, {"image": volumes})
        (mirrored,) = session.run(None, {"image": volumes[..., ::-1]})
        expected.append((plain + mirrored[..., ::-1]) / 2)
        np.testing.assert_allclose(served[f"logits@{file.stem}"], expected[-1], atol=1e-5)
    np.testing.assert_allclose(served["logits"], np.mean(expected, axis=0), atol=1e-5)
    assert (served["disagreement.variance"] > 0).tolist() == [True, True]


@pytest.mark.extended
@pytest.mark.parametrize(
    ("gain", "side", "is_reduced", "reason"),
    [
        (1, 400, True, "within the tolerance"),
        (1e6, 400, False, "exceeds the tolerance"),
        (1, 60, False, "large enough"),
    ],
)
def test_init_turns_on_reduced_decoding_only_if_it_is_verified(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, gain: float, side: int, is_reduced: bool, reason: str
) -> None:
    """With a large gain, the smallest change of the pixels changes the member's output completely."""
    monkeypatch.chdir(tmp_path)
    write_model(tmp_path / "net.onnx", PHOTO_NET, gain)
    Path("photos").mkdir()
    for seed in range(4):
        make_photo(side, side, seed).save(f"photos/{seed}.jpg")

    arguments = ["init", "net.onnx", "--image", "any", "--normalize", "0-1", "--data", "photos", "--verbose"]
    result = CliRunner().invoke(app, arguments, catch_exceptions=False)

    assert result.exit_code == 0, result.stderr
    (photo,) = load_manifest(result.stdout, folder=str(tmp_path)).ensemble.spec.transforms
    assert photo.parse_options().reduced_decoding is is_reduced
    assert reason in result.stderr
