"""Static INT8 for ONNX members: the rewritten graph, its engine, and CPUs without VNNI."""

from __future__ import annotations

import base64
import json
import platform
import shutil
import subprocess
import sys
import zlib
from pathlib import Path
from typing import Any

import numpy as np
import onnx
import onnxruntime
import pytest
from onnx import TensorProto, helper, numpy_helper

from ensemble_runtime.config import Device, Member, TensorSpec
from ensemble_runtime.config.calibration import Calibration, TensorRange
from ensemble_runtime.models.backends.onnx.quantization import (
    ChannelStatistics,
    find_layers,
    quantize_graph,
    use_integer_matmuls,
)
from ensemble_runtime.models.members.loader import load_member
from ensemble_runtime.util import cpu_features


def make_model(nodes: list[Any], shape: list[int], opset: int = 17, **weights: np.ndarray) -> Any:
    x = helper.make_tensor_value_info("x", TensorProto.FLOAT, ["rows", *shape])
    stored = [numpy_helper.from_array(values.astype(np.float32), name) for name, values in weights.items()]
    graph = helper.make_graph(nodes, "test", [x], [helper.make_tensor_value_info("y", TensorProto.FLOAT, None)], stored)
    return helper.make_model(graph, opset_imports=[helper.make_opsetid("", opset)], ir_version=8)


def run(model: Any, x: np.ndarray) -> np.ndarray:
    options = onnxruntime.SessionOptions()  # unfused, so that the result does not depend on the CPU
    options.graph_optimization_level = onnxruntime.GraphOptimizationLevel.ORT_DISABLE_ALL
    return onnxruntime.InferenceSession(model.SerializeToString(), options).run(["y"], {"x": x})[0]


def calibrate(model: Any, x: np.ndarray) -> TensorRange:
    statistics = ChannelStatistics(find_layers(model)["x"])
    for row in x:
        statistics.add(row[None])
    statistics.add(np.full_like(x[:1], np.nan))
    fitted = statistics.fit()
    assert fitted is not None
    return fitted[0]


def measure_error(model: Any, found: TensorRange, x: np.ndarray) -> float:
    quantized = onnx.load_from_string(model.SerializeToString())
    quantize_graph(quantized, {"x": found})
    assert "w" not in {tensor.name for tensor in quantized.graph.initializer}
    expected = run(model, x)
    return float((run(quantized, x) - expected).std() / expected.std())


TRANSPOSE = helper.make_node("Transpose", ["w"], ["t"])
CONVOLUTION = helper.make_node("Conv", ["x", "w"], ["c"], pads=[1] * 4)


@pytest.mark.parametrize("has_outliers", [False, True])
@pytest.mark.parametrize(
    ("nodes", "shape", "opset", "weight_shape", "axis"),
    [
        ([helper.make_node("MatMul", ["x", "w"], ["y"])], [5, 32], 17, [32, 8], 0),
        ([TRANSPOSE, helper.make_node("MatMul", ["x", "t"], ["y"])], [32], 11, [32, 32], 1),
        ([helper.make_node("Gemm", ["x", "w"], ["y"], transB=1)], [32], 17, [8, 32], 1),
        ([TRANSPOSE, helper.make_node("Gemm", ["x", "t"], ["y"], transB=1)], [32], 17, [32, 32], 0),
        ([CONVOLUTION, helper.make_node("Add", ["c", "x"], ["y"])], [32, 4, 4], 17, [32, 32, 3, 3], 1),
    ],
)
def test_quantized_layer_is_close_to_fp32(
    nodes: list[Any], shape: list[int], opset: int, weight_shape: list[int], axis: int, has_outliers: bool
) -> None:
    """An outlier channel with small weights, as in transformers, needs smoothing."""
    random, scales = np.random.default_rng(0), np.array([100.0 if has_outliers else 1.0] + [1.0] * 31)
    weights = np.moveaxis(np.moveaxis(random.normal(size=weight_shape), axis, -1) / scales, -1, axis)
    model = make_model(nodes, shape, opset, w=weights)
    x = (random.normal(size=(128, *shape)) * (scales[:, None, None] if len(shape) == 3 else scales)).astype(np.float32)
    found = calibrate(model, x[:64])
    assert bool(found.smoothing) is has_outliers and measure_error(model, found, x[64:]) < 0.04
    if has_outliers:
        assert measure_error(model, TensorRange(low=x.min(), high=x.max()), x[64:]) > 0.06


def test_calibration_of_another_graph_is_rejected() -> None:
    model = make_model([helper.make_node("MatMul", ["x", "w"], ["y"])], [32], w=np.ones((32, 8)))
    with pytest.raises(ValueError, match="no layer with the input 'z'"):
        quantize_graph(model, {"z": TensorRange(low=0, high=1)})


def load_int8(folder: Path, bits: Any = 8) -> tuple[Any, Any, np.ndarray]:
    """Return an INT8 member whose products would saturate without VNNI, its FP32 graph, and rows."""
    random = np.random.default_rng(0)
    weights, x = random.choice([1.0, -1.0], (64, 16)), random.uniform(-4, 4, (32, 64)).astype(np.float32)
    onnx.save(model := make_model([helper.make_node("MatMul", ["x", "w"], ["y"])], [64], w=weights), folder / "m.onnx")
    member = {
        "name": "a",
        "model": {"uri": "file://./m.onnx", "format": "ONNX", "sha256": "a" * 64},
        "precision": "INT8",
        "calibration": Calibration(model="a" * 64, tensors={"x": calibrate(model, x)}, weight_bits=bits).encode(),
        "engines": {"pin": ["onnx.cpu.*-int8"]},
    }
    inputs, outputs = ((TensorSpec(name=name, datatype="FP32", shape=(n,)),) for name, n in (("x", 64), ("y", 16)))
    device = Device(name="cpu", kind="CPU", type="cpu-1", memory_bytes=1)
    return load_member(Member.model_validate(member), folder / "m.onnx", inputs, outputs, device), model, x


needs_vnni = pytest.mark.skipif(cpu_features.select_weight_bits() != 8, reason="needs a CPU with VNNI")


@pytest.mark.parametrize("bits", [7, pytest.param(8, marks=needs_vnni)])
def test_engine_computes_the_quantized_graph_with_independent_rows(tmp_path: Path, bits: int) -> None:
    member, model, x = load_int8(tmp_path, bits)
    (served,), exact = member.predict([x]), run(model, x)
    assert 0.002 < (served - exact).std() / exact.std() < 0.01
    np.testing.assert_array_equal(member.predict([np.stack([x[0], 1000 * x[1]])])[0][0], served[0])
    (beside_nan,) = member.predict([np.stack([np.nan * x[1], x[0]])])
    assert np.isnan(beside_nan[0]).all()
    np.testing.assert_array_equal(beside_nan[1], served[0])


@pytest.mark.parametrize(
    ("node", "shape", "weight_shape"),
    [
        (helper.make_node("MatMul", ["x", "w"], ["y"]), [5, 32], [32, 8]),
        (helper.make_node("Gemm", ["x", "w", "b"], ["y"], transB=1), [32], [8, 32]),
        (helper.make_node("Gemm", ["x", "w", "b"], ["y"], alpha=0.5, beta=3.0), [32], [32, 8]),
    ],
)
def test_integer_kernel_equals_the_quantized_graph(node: Any, shape: list[int], weight_shape: list[int]) -> None:
    random = np.random.default_rng(0)
    model = make_model([node], shape, w=random.normal(size=weight_shape), b=random.normal(size=8))
    x = random.normal(size=(64, *shape)).astype(np.float32)
    exact = run(model, x)
    quantize_graph(model, {"x": calibrate(model, x)}, 7)
    emulated = run(model, x)
    use_integer_matmuls(model)
    assert not {"Gemm", "MatMul"} & {each.op_type for each in model.graph.node}
    np.testing.assert_allclose(run(model, x), emulated, atol=1e-4)
    assert (emulated - exact).std() / exact.std() < 0.04


def test_calibration_with_8_bits_keeps_its_released_text() -> None:
    text = Calibration(model="a", tensors={"x": TensorRange(low=0, high=1)}).encode()
    assert json.loads(zlib.decompress(base64.b64decode(text))).keys() == {"version", "model", "tensors"}


def test_cpu_without_vnni_computes_8_bit_weights_in_fp32(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(cpu_features, "read_cpu_flags", lambda: frozenset({"avx2", "avx512f"}))
    member, model, x = load_int8(tmp_path)
    np.testing.assert_allclose(member.predict([x])[0], run(model, x), atol=1e-4)
    assert "no INT8 instructions" in caplog.text


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.skipif(platform.machine() != "x86_64" or not shutil.which("valgrind"), reason="needs valgrind on x86")
def test_7_bit_weights_do_not_saturate_without_vnni(tmp_path: Path) -> None:
    """Valgrind emulates a CPU that has AVX2, but no VNNI. ONNX Runtime's fast kernels run on the same graphs there."""
    random = np.random.default_rng(0)
    weights = random.choice([1.0, -1.0], (64, 16))
    x = random.uniform(-4, 4, (32, 64)).astype(np.float32)
    np.save(tmp_path / "x.npy", x)
    for bits in (7, 8):
        model = make_model([helper.make_node("MatMul", ["x", "w"], ["y"])], [64], w=weights)
        quantize_graph(model, {"x": calibrate(model, x)}, bits)
        use_integer_matmuls(model)
        onnx.save(model, tmp_path / f"{bits}.onnx")
    program = (
        "import numpy as np, onnxruntime\n"
        "for bits in '78':\n"
        "    np.save(bits, onnxruntime.InferenceSession(f'{bits}.onnx').run(None, {'x': np.load('x.npy')})[0])"
    )
    subprocess.run(["valgrind", "--tool=none", "--quiet", sys.executable, "-c", program], cwd=tmp_path, check=True)
    exact = x @ weights
    errors = {bits: (np.load(tmp_path / f"{bits}.npy") - exact).std() / exact.std() for bits in (7, 8)}
    assert errors[8] > 0.05, "8 bits do not saturate, so the test shows nothing"
    assert errors[7] < 0.01
