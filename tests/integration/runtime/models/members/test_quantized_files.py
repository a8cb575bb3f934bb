"""A user's quantized file gives the result of its own operators on every CPU."""

from __future__ import annotations

import json
import platform
import shutil
import subprocess
import sys
from pathlib import Path

import numpy as np
import onnx
import onnxruntime
import pytest
from onnx.reference import ReferenceEvaluator
from onnxruntime import quantization

from ensemble_runtime.config import Datatype, Member, ModelFormat, ModelSource, TensorSpec
from ensemble_runtime.models.backends.base import default_cpu_device
from ensemble_runtime.models.backends.onnx import saturation
from ensemble_runtime.models.members.loader import load_member

ROWS = np.random.default_rng(0).uniform(0, 1, (16, 256)).astype(np.float32)
INPUT = TensorSpec(name="x", datatype=Datatype.FP32, shape=(256,))
OUTPUT = TensorSpec(name="y", datatype=Datatype.FP32, shape=(256,))
ONE_LAYER = "y = MatMul(x, w)"
TIED_LAYERS = "a = MatMul(x, w) b = Relu(a) y = MatMul(b, w)"


class CalibrationRows(quantization.CalibrationDataReader):
    def __init__(self) -> None:
        self._batches = iter([{"x": ROWS}])

    def get_next(self) -> dict[str, np.ndarray] | None:
        return next(self._batches, None)


def write_quantized(folder: Path, name: str, body: str, **options: object) -> Path:
    model = onnx.parser.parse_model(
        f'<ir_version: 8, opset_import: ["" : 17]> net (float[N,256] x) => (float[N,256] y) {{ {body} }}'
    )
    weights = np.random.default_rng(1).uniform(-1, 1, (256, 256)).astype(np.float32)
    model.graph.initializer.append(onnx.numpy_helper.from_array(weights, "w"))
    path = folder / f"{name}.onnx"
    quantization.quantize_static(model, path, CalibrationRows(), per_channel=True, **options)
    return path


def write_saturating_files(folder: Path) -> list[Path]:
    operators = {"quant_format": quantization.QuantFormat.QOperator, "activation_type": quantization.QuantType.QUInt8}
    return [
        write_quantized(folder, "plain", ONE_LAYER),
        write_quantized(folder, "tied", TIED_LAYERS),
        write_quantized(folder, "tied-external", TIED_LAYERS, use_external_data_format=True),
        write_quantized(folder, "tied-operators", TIED_LAYERS, **operators),
    ]


def measure_errors(path: Path) -> dict[str, float]:
    """Return the relative errors of a member and of a default session, against ONNX's reference implementation."""
    member = Member(name="m", model=ModelSource(uri=path.as_uri(), format=ModelFormat.ONNX))
    outputs = {
        "default": onnxruntime.InferenceSession(path).run(None, {"x": ROWS})[0],
        "member": load_member(member, path, (INPUT,), (OUTPUT,), default_cpu_device()).predict([ROWS])[0],
    }
    model = onnx.load(path)
    model.opset_import[0].version = 19  # the first version of DequantizeLinear that it implements
    (expected,) = ReferenceEvaluator(model).run(None, {"x": ROWS})
    return {name: float(np.abs(y - expected).max() / np.abs(expected).max()) for name, y in outputs.items()}


def test_files_load_with_exact_kernels(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog) -> None:
    monkeypatch.setattr(saturation, "has_saturating_kernels", lambda: True)
    for path in write_saturating_files(tmp_path):
        assert measure_errors(path)["member"] < 0.02
    assert "VNNI" not in caplog.text


def test_file_without_exact_kernels_loads_with_warning(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog) -> None:
    """ONNX Runtime has no kernel for signed activations and unsigned weights."""
    monkeypatch.setattr(saturation, "has_saturating_kernels", lambda: True)
    path = write_quantized(tmp_path, "signed", ONE_LAYER, quant_format=quantization.QuantFormat.QOperator)
    assert measure_errors(path)["member"] < 0.02
    assert "VNNI" in caplog.text


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.skipif(platform.machine() != "x86_64" or not shutil.which("valgrind"), reason="needs valgrind on x86")
def test_members_do_not_saturate_without_vnni(tmp_path: Path) -> None:
    """Valgrind emulates a CPU that has AVX2, but no VNNI."""
    command = ["valgrind", "--tool=none", "--quiet", sys.executable, __file__, *write_saturating_files(tmp_path)]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    for name, errors in json.loads(done.stdout).items():
        assert errors["default"] > 0.05, f"{name} does not saturate, so the test shows nothing"
        assert errors["member"] < 0.02, name


if __name__ == "__main__":
    sys.stdout.write(json.dumps({name: measure_errors(Path(name)) for name in sys.argv[1:]}))
