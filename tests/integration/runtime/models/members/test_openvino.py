"""ONNX and torch members in the real OpenVINO, and the cache of compiled models and decisions."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import numpy as np
import onnx
import pytest
from onnx import TensorProto, helper, numpy_helper

from ensemble_runtime.config import Datatype, ModelFormat, Precision
from ensemble_runtime.data.storage.artifacts import FOLDER_VARIABLE
from ensemble_runtime.models.backends.onnx.graph import read_graph_with_weights
from ensemble_runtime.models.engines import autotune, base, openvino
from ensemble_runtime.models.engines.guard import GuardedModel, unwrap_engine, unwrap_reference

ONNX = ModelFormat.ONNX
WIDTH = 600  # the weights exceed the size of a small model
X = np.random.default_rng(0).normal(size=(5, WIDTH)).astype(np.float32)


def save_graph(path, nodes, inputs, weights, kind=TensorProto.FLOAT, **saving):
    values = [helper.make_tensor_value_info(name, *rest) for name, rest in inputs.items()]
    initializers = [numpy_helper.from_array(value, name) for name, value in weights.items()]
    graph = helper.make_graph(nodes, "g", values, [helper.make_tensor_value_info("y", kind, None)], initializers)
    onnx.save(helper.make_model(graph, opset_imports=[helper.make_opsetid("", 17)], ir_version=9), path, **saving)
    return path


@pytest.fixture
def dense(tmp_path, loaded, spec):
    """Return a function that loads relu(x w), with the given seed of w, and returns it with the exact result for X."""

    def load(precision=Precision.FP32, seed=1, batch="n", **saving):
        w = np.random.default_rng(seed).normal(size=(WIDTH, WIDTH)).astype(np.float32)
        nodes = [helper.make_node("MatMul", ["x", "w"], ["h"]), helper.make_node("Relu", ["h"], ["y"])]
        path = save_graph(tmp_path / "model", nodes, {"x": (TensorProto.FLOAT, [batch, WIDTH])}, {"w": w}, **saving)
        model = loaded(path, [spec("x", WIDTH)], [spec("y", WIDTH)], ONNX, precision)
        return model, np.maximum(X.astype(np.float64) @ w, 0)

    return load


@pytest.fixture(autouse=True)
def timings(monkeypatch):
    """Make the challenger twice as fast. A test may change the first entry; each comparison appends one."""
    found = [(2.0, 1.0)]
    monkeypatch.setattr(autotune, "time_calls", lambda *_: found.append(found[0]) or found[0])
    return found


@pytest.fixture
def folder(tmp_path, monkeypatch):
    monkeypatch.setenv(FOLDER_VARIABLE, str(tmp_path / "cache"))
    return tmp_path / "cache"


def error_of(model, expected):
    return np.abs(model.predict([X])[0] - expected).max() / expected.max()


def is_openvino(model):
    return isinstance(unwrap_engine(model).session, openvino.OpenVinoSession)


@pytest.mark.parametrize("options", [{}, {"batch": 1}, {"save_as_external_data": True, "location": "weights"}], ids=str)
def test_fp32_is_exact(dense, options):
    model, expected = dense(**options)
    assert is_openvino(model) and error_of(model, expected) < 1e-5


def test_instance_normalization_of_a_large_volume_is_accurate(tmp_path, loaded, spec, monkeypatch):
    monkeypatch.setattr(openvino, "SMALL_MODEL_BYTES", 0)
    shape = (2, 64, 96, 80)
    nodes = [
        helper.make_node("Conv", ["x", "w"], ["h"]),  # OpenVINO then puts the channels last
        helper.make_node("InstanceNormalization", ["h", "scale", "bias"], ["y"]),
    ]
    weights = {"w": np.eye(2, dtype="f4").reshape(2, 2, 1, 1, 1), "scale": np.ones(2, "f4"), "bias": np.zeros(2, "f4")}
    path = save_graph(tmp_path / "model", nodes, {"x": (TensorProto.FLOAT, ["n", *shape])}, weights)
    model = loaded(path, [spec("x", *shape)], [spec("y", *shape)], ONNX)
    x = np.maximum(np.random.default_rng(0).normal(size=(2, *shape)), 0) + 1
    axes = (2, 3, 4)
    expected = (x - x.mean(axes, keepdims=True)) / np.sqrt(x.var(axes, keepdims=True) + 1e-5)

    assert is_openvino(model)
    np.testing.assert_allclose(unwrap_engine(model).predict([x.astype("f4")])[0], expected, atol=2e-4)


def test_fp32_needs_a_clear_gain(dense, timings):
    timings[0] = (1.0, 0.95)
    assert not is_openvino(dense()[0])


def test_bf16_rounds_where_the_cpu_has_it(dense, caplog):
    model, expected = dense(Precision.BF16)
    is_native = Precision.BF16 in openvino.native_precisions()
    assert (1e-4 < error_of(model, expected) < 2e-2) == is_native
    assert ("computes in FP32" in caplog.text) != is_native
    assert error_of(unwrap_reference(model), expected) < 1e-5


@pytest.mark.parametrize("precision", [Precision.BF16, Precision.FP16])
@pytest.mark.parametrize("cause", ["instructions", "pip install", "is slower"])
def test_reduced_precision_falls_back_to_fp32_with_warning(dense, monkeypatch, timings, caplog, precision, cause):
    monkeypatch.setattr(openvino, "list_accelerated_precisions", lambda: [] if cause == "instructions" else [precision])
    monkeypatch.setattr(openvino, "is_installed", lambda: cause != "pip install")
    timings[0] = (1.0, 1.1) if cause == "is slower" else (2.0, 1.0)
    assert error_of(*dense(precision)) < 1e-5
    assert f"computes in FP32 and not in {precision.value}" in caplog.text and cause in caplog.text


def test_nan_input_propagates_as_in_the_reference(dense):
    model, _ = dense()
    x = X.copy()
    x[1, 0] = np.nan
    np.testing.assert_array_equal(model.predict([x])[0], unwrap_reference(model).predict([x])[0])


@pytest.mark.parametrize("operator", ["Gather", "GatherElements"])
@pytest.mark.parametrize("index", [9, -10, 2**32 + 1])
def test_index_out_of_range_is_an_error(tmp_path, loaded, spec, operator, index):
    table = np.arange(9 * 3, dtype=np.float32).reshape(9, 3)
    nodes = [helper.make_node(operator, ["table", "ids"], ["y"], axis=0)]
    path = save_graph(tmp_path / "m.onnx", nodes, {"ids": (TensorProto.INT64, ["n", 3])}, {"table": table})
    shape = (3, 3) if operator == "Gather" else (3,)
    model = loaded(path, [spec("ids", 3, datatype=Datatype.INT64)], [spec("y", *shape)], ONNX, Precision.FP16)
    assert is_openvino(model)
    valid = [np.array([[8, -9, 0]])]
    np.testing.assert_array_equal(unwrap_engine(model).predict(valid)[0], unwrap_reference(model).predict(valid)[0])
    with pytest.raises(Exception, match=r"(?i)out of (data bounds|range)"):
        model.predict([np.array([[0, index, 1]])])


def test_failed_run_raises_and_returns_no_stale_outputs(tmp_path, loaded, spec):
    nodes = [helper.make_node("Reshape", ["x", "pairs"], ["h"]), helper.make_node("Flatten", ["h"], ["y"])]
    weights = {"pairs": np.array([0, -1, 2])}
    path = save_graph(tmp_path / "m.onnx", nodes, {"x": (TensorProto.FLOAT, ["n", "length"])}, weights)
    model = loaded(path, [spec("x", -1)], [spec("y", -1)], ONNX, Precision.FP16)
    rows = X[:, :4].astype(np.float16).astype(np.float32)  # a CPU with FP16 instructions rounds other values
    assert is_openvino(model) and unwrap_engine(model).predict([rows])[0].tolist() == rows.tolist()
    with pytest.raises(RuntimeError):
        unwrap_engine(model).predict([X[:, :3]])


@pytest.mark.parametrize("case", ["float64", "GatherND"])
def test_graph_with_other_semantics_stays_in_onnx_runtime(tmp_path, loaded, spec, case):
    dtype = np.float64 if case == "float64" else np.float32
    kind = helper.np_dtype_to_tensor_dtype(np.dtype(dtype))
    nodes = [helper.make_node("Gather" if case == "float64" else case, ["table", "ids"], ["y"])]
    path = save_graph(
        tmp_path / "m.onnx", nodes, {"ids": (TensorProto.INT64, ["n", 1])}, {"table": np.arange(4, dtype=dtype)}, kind
    )
    outputs = [spec("y", 1, datatype=Datatype.FP64)]
    assert not is_openvino(loaded(path, [spec("ids", 1, datatype=Datatype.INT64)], outputs, ONNX, Precision.FP16))


def test_engine_is_skipped_if_memory_is_short(dense, monkeypatch):
    monkeypatch.setattr(base, "available_memory", lambda: 2**20)
    assert not is_openvino(dense()[0])


def test_second_start_neither_compiles_nor_times(dense, folder, timings, monkeypatch):
    dense()
    del timings[1:]
    monkeypatch.setattr(openvino.OpenVinoEngine, "read_source", lambda *_: None)
    monkeypatch.setattr(autotune, "find_distinct_rows", None)
    model, expected = dense()
    assert isinstance(model, GuardedModel) and error_of(model, expected) < 1e-5 and len(timings) == 1


def test_cached_loss_does_not_build_the_engine(dense, folder, timings, monkeypatch):
    timings[0] = (1.0, 2.0)
    dense()
    built = []
    monkeypatch.setattr(openvino, "compile_session", lambda *args: built.append(args))
    assert not is_openvino(dense()[0]) and not built


def test_failed_build_is_not_stored_as_a_decision(dense, folder, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(openvino, "compile_session", None)
        assert not is_openvino(dense()[0])
    assert is_openvino(dense()[0])


def test_hard_linked_external_data_is_read(dense, tmp_path):
    dense(save_as_external_data=True, location="data")
    (tmp_path / "link").hardlink_to(tmp_path / "data")
    assert len(read_graph_with_weights(tmp_path / "model").graph.initializer[0].raw_data) == 4 * WIDTH**2


def test_cache_separates_weights_and_precisions(dense, folder):
    dense(Precision.BF16)
    for seed in (1, 2):
        model, expected = dense(seed=seed)
        assert is_openvino(model) and error_of(model, expected) < 1e-5


def test_damaged_cache_is_replaced(dense, folder, caplog):
    dense()
    for path in folder.glob("sha256/*/*"):
        content = bytearray(path.read_bytes())
        content[len(content) // 2] ^= 0x40
        path.write_bytes(content)
    for is_damaged in (True, False):
        caplog.clear()
        model, expected = dense()
        assert is_openvino(model) and error_of(model, expected) < 1e-5 and ("damaged" in caplog.text) == is_damaged


@pytest.mark.parametrize("precision", [Precision.FP32, Precision.BF16])
def test_torch_member_runs_in_openvino(tmp_path, loaded, spec, folder, precision):
    import torch

    net = torch.nn.Linear(WIDTH, WIDTH).eval()
    torch.jit.trace(net, torch.from_numpy(X)).save(path := tmp_path / "m.pt")
    expected = net(torch.from_numpy(X)).detach().numpy()
    for _ in ("cold", "cached"):
        model = loaded(path, [spec("x", WIDTH)], [spec("y", WIDTH)], ModelFormat.TORCH_SCRIPT, precision)
        assert isinstance(unwrap_engine(model).module.session, openvino.OpenVinoSession)
        assert error_of(unwrap_engine(model), expected) < (1e-5 if precision.full else 3e-2)


def test_torch_member_computes_in_fp32_without_the_instructions(tmp_path, loaded, spec, monkeypatch, caplog):
    import torch

    for module in ("openvino", "torch_onnx"):
        monkeypatch.setattr(f"ensemble_runtime.models.engines.{module}.list_accelerated_precisions", list)
    monkeypatch.setattr(openvino, "is_installed", lambda: False)
    net, x = torch.nn.Linear(WIDTH, WIDTH).eval(), torch.from_numpy(X).bfloat16().float()
    torch.jit.trace(net, x).save(path := tmp_path / "m.pt")
    model = loaded(path, [spec("x", WIDTH)], [spec("y", WIDTH)], ModelFormat.TORCH_SCRIPT, Precision.BF16)
    assert error_of(model, net(x).detach().numpy()) < 1e-5 and "no BF16 instructions" in caplog.text


WORKER = """
import os, sys
from pathlib import Path
import numpy as np
from ensemble_runtime.config import Device, Member, TensorSpec
from ensemble_runtime.models.devices.binding import bind
from ensemble_runtime.models.members.loader import load_member, preload_modules

path, cores = Path(sys.argv[1]), sorted(os.sched_getaffinity(0))
source = {"uri": path.as_uri(), "format": "ONNX", "sha256": 64 * "0"}
member = Member(name="m", model=source, engines={"pin": ["onnx.cpu.openvino"]})
for module in preload_modules([member]):
    __import__(module)
assert "openvino" not in sys.modules
if pid := os.fork():
    sys.exit(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
device = Device(name="cpu0", kind="CPU", type="cpu-1", memory_bytes=2**30, cores=cores[-1:])
bind(device)
x, y = (TensorSpec(name=name, datatype="FP32", shape=(600,)) for name in "xy")
model = load_member(member, path, (x,), (y,), device)
model.predict([np.ones((64, 600), np.float32)])
assert model.model.session._compiled.get_property("INFERENCE_NUM_THREADS") == 1
assert all(os.sched_getaffinity(int(x)) == {cores[-1]} for x in os.listdir("/proc/self/task"))
assert not [name for name, module in sys.modules.items() if module and "telemetry" in name and "openvino" in name]
"""


def test_forked_worker_keeps_its_core_and_loads_no_telemetry(dense, tmp_path: Path):
    dense()
    (home := tmp_path / "home").mkdir()
    # CI disables the sending of a report, should the import ever happen. The test detects the import itself.
    environment = {**os.environ, "HOME": str(home), "CI": "true"}
    run = subprocess.run([sys.executable, "-c", WORKER, tmp_path / "model"], env=environment, capture_output=True)
    assert run.returncode == 0, run.stderr.decode()
    assert not list(home.iterdir())
