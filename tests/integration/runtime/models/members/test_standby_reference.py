"""A reference model beside an engine holds neither weights nor activations, and still computes the fallback."""

from __future__ import annotations

import shutil

import numpy as np
import onnx
import onnxruntime
import pytest
from onnx import numpy_helper

from ensemble_runtime.config import ModelFormat
from ensemble_runtime.data.storage.artifacts import FOLDER_VARIABLE
from ensemble_runtime.models.devices.resources import read_process_memory, trim_heap
from ensemble_runtime.models.engines import autotune
from ensemble_runtime.models.engines.guard import EngineGuard, GuardedModel, unwrap_reference
from ensemble_runtime.models.engines.openvino import OpenVinoSession

MIB = 2**20
WIDTH = 2560
WEIGHTS = np.random.default_rng(0).random((WIDTH, WIDTH), np.float32) - 0.5
ROWS = np.random.default_rng(1).normal(size=(3, WIDTH)).astype(np.float32)
DENSE = f"(float[n,{WIDTH}] x) => (float[n,{WIDTH}] y) {{ h = MatMul(x, w)  y = Relu(h) }}"
WIDENING = """(float[n,1,1024,2048] x) => (float[n,1,1024,2048] y) { h = Conv(x, w)  r = Abs(h)  y = Conv(r, v) }"""
"""Has 64 MiB of activations in each layer."""


def save_model(path, graph, weights, **options):
    model = onnx.parser.parse_model(f'<ir_version: 8, opset_import: ["": 17]> net {graph}')
    model.graph.initializer.extend(numpy_helper.from_array(values, name) for name, values in weights.items())
    onnx.save(model, path, **options)
    return path


def read_resident_bytes():
    trim_heap()
    return read_process_memory()["VmRSS"]


@pytest.fixture
def timings(monkeypatch):
    """The seconds of the reference and of the engine."""
    seconds = [2.0, 1.0]
    monkeypatch.setattr(autotune, "time_calls", lambda *_: seconds)
    return seconds


@pytest.fixture
def load_dense(tmp_path, loaded, spec, timings, monkeypatch):
    monkeypatch.setenv(FOLDER_VARIABLE, str(tmp_path / "cache"))

    def load(**options):
        path = tmp_path / "model"
        if not path.exists():
            save_model(path, DENSE, {"w": WEIGHTS}, **options)
        return loaded(path, [spec("x", WIDTH)], [spec("y", WIDTH)], ModelFormat.ONNX)

    return load


def check_dense(model):
    np.testing.assert_allclose(model.predict([ROWS])[0], np.maximum(ROWS @ WEIGHTS, 0), atol=1e-3)


@pytest.mark.parametrize(
    "options", [{}, {"save_as_external_data": True, "location": "weights"}], ids=["inline", "file"]
)
def test_reference_holds_no_weights_after_a_fallback(load_dense, options):
    model = load_dense(**options)
    reference = unwrap_reference(model)
    check_dense(reference)

    with_reference = read_resident_bytes()
    model.reference = reference = None

    assert with_reference - read_resident_bytes() < WEIGHTS.nbytes / 4
    check_dense(model)


def test_next_start_does_not_load_the_weights_and_survives_the_loss_of_the_cache(load_dense, tmp_path, monkeypatch):
    load_dense()
    sources, create = [], onnxruntime.InferenceSession
    monkeypatch.setattr(onnxruntime, "InferenceSession", lambda *a, **k: sources.append(a[0]) or create(*a, **k))

    model = load_dense()
    shutil.rmtree(tmp_path / "cache")

    with_nan = np.concatenate([ROWS, np.full((1, WIDTH), np.nan, np.float32)])  # which the engine leaves to it
    np.testing.assert_allclose(model.predict([with_nan])[0][:-1], np.maximum(ROWS @ WEIGHTS, 0), atol=1e-3)
    (source,) = sources
    assert isinstance(source, bytes) and len(source) < MIB


def test_reference_that_serves_gets_an_ordinary_session(load_dense, monkeypatch):
    load_dense()
    monkeypatch.setattr("ensemble_runtime.models.engines.openvino.is_installed", lambda: False)

    model = load_dense()

    assert not isinstance(model, GuardedModel)
    check_dense(model)
    with_model = read_resident_bytes()
    del model
    assert with_model - read_resident_bytes() > WEIGHTS.nbytes / 2


RESIZED_EMBEDDINGS = """(float[n,8,8,384] x) => (float[n,8,8,384] y) {
    planes = Transpose<perm=[0, 3, 1, 2]>(w)
    resized = Resize<mode="cubic">(planes, , , sizes)
    positions = Transpose<perm=[0, 2, 3, 1]>(resized)
    y = Add(x, positions)
}"""
"""DINOv2 interpolates its position embeddings in this way."""


@pytest.mark.parametrize("is_broken_by_optimizer", [False, True])
def test_reference_with_resized_embeddings_computes_the_fallback(
    tmp_path, loaded, spec, timings, monkeypatch, caplog, is_broken_by_optimizer
):
    monkeypatch.setenv(FOLDER_VARIABLE, str(tmp_path / "cache"))
    if is_broken_by_optimizer:
        monkeypatch.setattr("ensemble_runtime.models.backends.onnx.model._STANDBY_DISABLED_OPTIMIZER", "")
    random = np.random.default_rng(0)
    weights = {"w": random.random((1, 128, 128, 384), np.float32), "sizes": np.int64([1, 384, 8, 8])}
    path = save_model(tmp_path / "model", RESIZED_EMBEDDINGS, weights)
    rows = random.random((2, 8, 8, 384), np.float32)
    (expected,) = onnxruntime.InferenceSession(path).run(None, {"x": rows})

    model = loaded(path, [spec("x", 8, 8, 384)], [spec("y", 8, 8, 384)], ModelFormat.ONNX)

    assert isinstance(model, GuardedModel)
    np.testing.assert_allclose(unwrap_reference(model).predict([rows])[0], expected, atol=1e-5)
    assert ("keeps its weights in memory" in caplog.text) is is_broken_by_optimizer


def test_invalid_batch_leaves_the_weights_mapped(load_dense, caplog):
    reference = unwrap_reference(load_dense())

    with pytest.raises(Exception, match="INVALID_ARGUMENT"):
        reference.predict([ROWS[:, :3]])

    check_dense(reference)
    assert "keeps its weights in memory" not in caplog.text


def test_fallback_works_without_an_engine_cache(load_dense, monkeypatch):
    monkeypatch.delenv(FOLDER_VARIABLE)
    model = load_dense()
    assert isinstance(model, GuardedModel)
    check_dense(unwrap_reference(model))


@pytest.mark.parametrize("has_engine", [False, True], ids=["ONNX Runtime", "OpenVINO"])
def test_idle_model_with_large_rows_holds_no_activations(tmp_path, loaded, spec, timings, monkeypatch, has_engine):
    if has_engine:
        monkeypatch.setattr("ensemble_runtime.models.engines.openvino.SMALL_MODEL_BYTES", 0)
    weights = {"w": np.ones((8, 1, 1, 1), np.float32), "v": np.ones((1, 8, 1, 1), np.float32)}
    path = save_model(tmp_path / "model", WIDENING, weights)
    model = loaded(path, [spec("x", 1, 1024, 2048)], [spec("y", 1, 1024, 2048)], ModelFormat.ONNX)
    assert isinstance(model, GuardedModel) is has_engine
    for _ in range(2):
        assert (model.predict([np.full((1, 1, 1024, 2048), -1, np.float32)])[0] == 8).all()

    with_model = read_resident_bytes()
    del model

    assert with_model - read_resident_bytes() < 32 * MIB


def test_engine_computes_large_rows_one_at_a_time(tmp_path, loaded, spec, timings, monkeypatch):
    batch_sizes = set()
    run = OpenVinoSession.run

    def record_run(session, names, inputs, options):
        batch_sizes.add(len(inputs["x"]))
        return run(session, names, inputs, options)

    monkeypatch.setattr(OpenVinoSession, "run", record_run)
    monkeypatch.setattr("ensemble_runtime.models.engines.openvino.SMALL_MODEL_BYTES", 0)
    weights = {"w": np.ones((8, 1, 1, 1), np.float32), "v": np.ones((1, 8, 1, 1), np.float32)}
    path = save_model(tmp_path / "model", WIDENING, weights)
    model = loaded(path, [spec("x", 1, 1024, 2048)], [spec("y", 1, 1024, 2048)], ModelFormat.ONNX)
    rows = np.random.default_rng(0).standard_normal((2, 1, 1024, 2048), np.float32)

    np.testing.assert_allclose(model.predict([rows])[0], 8 * np.abs(rows), rtol=1e-5)

    assert batch_sizes == {1}


def test_idle_engine_keeps_neither_its_large_output_nor_the_heap_of_a_sample(
    tmp_path, loaded, spec, timings, monkeypatch
):
    monkeypatch.setattr("ensemble_runtime.models.engines.openvino.SMALL_MODEL_BYTES", 0)
    graph = "(float[n,1,1024,2048] x) => (float[n,8,1024,2048] y) { y = Conv(x, w) }"
    path = save_model(tmp_path / "model", graph, {"w": np.ones((8, 1, 1, 1), np.float32)})
    model = loaded(path, [spec("x", 1, 1024, 2048)], [spec("y", 8, 1024, 2048)], ModelFormat.ONNX)
    assert isinstance(model, GuardedModel)
    monkeypatch.setattr(EngineGuard, "is_sample_due", lambda *_: True)
    row = np.ones((1, 1, 1024, 2048), np.float32)
    # glibc puts even a large array into a gap of the heap, if there is one, and then keeps its pages when it is freed.
    blocks = [np.empty(2**16, np.uint8) for _ in range(2**14)]
    blocks.sort(key=lambda block: block.ctypes.data)
    del blocks[:-1]
    trim_heap()
    # This copy is the caller's. If it were freed now, its pages could stay in a gap of the test process's heap.
    (output,) = model.predict([row])
    assert output.min() == 1

    with_model = read_process_memory()["VmRSS"]
    del model

    assert with_model - read_resident_bytes() < 32 * MIB
