"""Members with pre- and postprocessing get CUDA graphs on the stubs, and return what they return on CPU."""

from __future__ import annotations

import hashlib
from functools import partial

import numpy as np
import onnx
import onnx.parser
import onnxruntime
import pytest
import tokenizers

from ensemble_runtime.config import Member, Predictions, TensorSpec
from ensemble_runtime.models.backends.checks import warm_up
from ensemble_runtime.models.devices.cuda import CudaContext
from ensemble_runtime.models.engines.batch_adapter import BatchAdapter
from ensemble_runtime.models.engines.cuda.cached_onnx_graphs import MAX_GRAPHS
from ensemble_runtime.models.engines.cuda.memory import DeviceInputs
from ensemble_runtime.models.engines.cuda.onnx_graphs import OnnxCompiler
from ensemble_runtime.models.engines.cuda.selection import select_executor
from ensemble_runtime.models.engines.cuda.streams import StreamExecutor
from ensemble_runtime.models.engines.tuning_cache import CACHE_BYTES, TuningCache
from ensemble_runtime.models.members.gpu_graphs import SPARE_BYTES_KEY, compile_blocking
from ensemble_runtime.models.members.loader import load_member
from ensemble_runtime.models.members.validation import find_max_length
from ensemble_runtime.server.shm.rings import SharedText
from support.gpu.deferred_torch import CORE
from support.gpu.fake_gpu import DEVICE, replace_operator

BATCH, GRAPHS = 4, "onnx.stream.cuda-graph"
OUTPUTS = (TensorSpec(name="y", datatype="FP32", shape=(3,)),)
PREPARE = """(uint8[n,h,w,3] image) => (float[n,3] x) <float scale = {0.02}> {
    floats = Cast<to=1>(image)  scaled = Mul(floats, scale)  x = ReduceMean<axes=[1,2], keepdims=0>(scaled)
}"""
CLASSIFIER = "(float[n,3] x) => (float[n,3] y) <float[3,3] w = {1,0,-1, 0,-2,1, 1,1,1}> { y = MatMul(x, w) }"
TEXT = """(int64[n,t] input_ids, int64[n,t] attention_mask) => (float[n,3] y)
<float[8,3] table = {1,2,3, 0,1,0, 1,0,0, 0,0,1, 3,1,0, 0,1,4, 2,2,0, 1,0,3}, int64[1] last = {2}, int64[1] t = {1}> {
    words = Gather(table, input_ids)  ones = Cast<to=1>(attention_mask)  mask = Unsqueeze(ones, last)
    kept = Mul(words, MASK)  y = ReduceSum<keepdims=0>(kept, t)
}"""


def save(path, graph, opset=17):
    onnx.save(onnx.parser.parse_model(f'<ir_version: 8, opset_import: ["": {opset}]> graph {graph}'), path)
    return source(path, "ONNX")


def save_tokenizer(path, words):
    tokenizer = tokenizers.Tokenizer(tokenizers.models.WordLevel({word: i for i, word in enumerate(words)}, "[UNK]"))
    tokenizer.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    tokenizer.save(str(path))
    return source(path, "Tokenizer")


def source(path, kind):
    return {"uri": path.as_uri(), "format": kind, "sha256": hashlib.sha256(path.read_bytes()).hexdigest()}


@pytest.fixture
def cache():
    return TuningCache(SharedText(memoryview(bytearray(CACHE_BYTES))))


@pytest.fixture
def load(gpu, tmp_path):
    """Return a function that loads a member which returns logits, on the GPU and on CPU."""

    def load(graph, prepare, spec, precision="FP32"):
        fields = {"predictions": "Logits", "engines": {"pin": [GRAPHS]}, "prepare": prepare, "precision": precision}
        member = Member(name="m", model=save(tmp_path / "model", graph), **fields)
        files = tmp_path / "model", (spec,), OUTPUTS
        on_gpu, on_cpu = (
            load_member(member, *files, device, Predictions.PROBABILITIES, tmp_path / "prepare")
            for device in (DEVICE, CORE)
        )
        warm_up("m", on_gpu, (spec,), OUTPUTS, BATCH)
        return member, on_gpu, on_cpu

    return load


def images(count, height, width):
    random = np.random.default_rng(height)
    return (random.integers(0, 200, (count, 1, 1, 3)) + random.integers(0, 50, (count, height, width, 3))).astype("u1")


def test_images_of_one_size_are_preprocessed_in_the_stream(gpu, load, tmp_path):
    spec, x = TensorSpec(name="image", datatype="UINT8", shape=(80, 80, 3)), images(8, 80, 80)
    member, model, reference = load(CLASSIFIER, save(tmp_path / "prepare", PREPARE), spec)
    adapter = BatchAdapter("m", model, [x], [np.zeros((8, 3), "f4")], OUTPUTS)
    executor = select_executor(member, (spec,), adapter, BATCH, DeviceInputs(CudaContext(), [x]))
    assert isinstance(executor, StreamExecutor) and gpu.captures == 2 * 3
    gpu.clear()
    executor.begin(slice(2, 5), np.arange(3))()()
    np.testing.assert_allclose(adapter.outputs[0][2:5], reference.predict([x[2:5]])[0], rtol=1e-5)
    assert [size for _, size in gpu.up] == [x[2:5].nbytes]
    assert [size for _, size in gpu.down] == [3 * 3 * 4], "only the logits"


def test_images_of_any_size_stay_on_the_device_after_preprocessing(gpu, load, tmp_path, cache):
    spec = TensorSpec(name="image", datatype="UINT8", shape=(-1, -1, 3), max_length=64)
    member, model, reference = load(CLASSIFIER, save(tmp_path / "prepare", PREPARE), spec)
    model = compile_blocking(member, model, (spec,), BATCH, cache, overlaps=False)
    assert cache.list_active() == [GRAPHS] and gpu.captures == 3
    for x in (images(3, 20, 30), images(1, 7, 64), images(BATCH + 1, 9, 9)):
        gpu.clear()
        np.testing.assert_allclose(model.predict([x])[0], reference.predict([x])[0], rtol=1e-5)
        assert not gpu.up and sum(size for _, size in gpu.down) == len(x) * 3 * 4
    assert gpu.captures == 3


def load_second_of_two_sizes(tmp_path, side):
    """Return a member that selects the second input, its models on the GPU and on CPU, the inputs and rows for them."""
    shapes = {"other": (48, 48, 3), "image": (side, side, 3)}
    specs = tuple(TensorSpec(name=name, datatype="UINT8", shape=shape) for name, shape in shapes.items())
    files = {"model": save(tmp_path / "model", CLASSIFIER), "prepare": save(tmp_path / "prepare", PREPARE)}
    member = Member(name="m", columns=["image"], predictions="Logits", engines={"pin": [GRAPHS]}, **files)
    on_gpu, on_cpu = (
        load_member(member, tmp_path / "model", specs, OUTPUTS, device, Predictions.PROBABILITIES, tmp_path / "prepare")
        for device in (DEVICE, CORE)
    )
    warm_up("m", on_gpu, specs, OUTPUTS, BATCH)
    return member, on_gpu, on_cpu, specs, [images(8, 48, 48), images(8, side, side)]


@pytest.mark.parametrize(
    ("side", "is_mirrored"), [(80, True), (80, False), (8, True)], ids=["mirrored", "own upload", "gathered"]
)
def test_member_that_selects_an_input_runs_in_the_stream(gpu, tmp_path, cache, side, is_mirrored):
    member, model, reference, specs, tables = load_second_of_two_sizes(tmp_path, side)
    adapter = BatchAdapter("m", model, tables, [np.zeros((8, 3), "f4")], OUTPUTS)
    uploads = DeviceInputs(CudaContext(), tables, is_mirrored=is_mirrored)

    executor = select_executor(member, specs, adapter, BATCH, uploads, cache)
    gpu.clear()
    executor.begin(slice(2, 5), np.arange(3))()()

    assert cache.list_active() == [GRAPHS]
    expected = reference.predict([table[2:5] for table in tables])[0]
    np.testing.assert_allclose(adapter.outputs[0][2:5], expected, rtol=1e-5)
    assert [size for _, size in gpu.down] == [3 * 3 * 4], "only the logits"


def test_member_that_selects_an_input_gets_graphs_in_its_own_process(gpu, tmp_path, cache):
    member, model, reference, specs, tables = load_second_of_two_sizes(tmp_path, 80)

    model = compile_blocking(member, model, specs, BATCH, cache, overlaps=False)

    assert cache.list_active() == [GRAPHS]
    rows = [table[:3] for table in tables]
    np.testing.assert_allclose(model.predict(rows)[0], reference.predict(rows)[0], rtol=1e-5)


@pytest.mark.parametrize("masks", [True, False], ids=["model masks padding", "padding changes outputs"])
def test_texts_are_bucketed_by_length_if_that_is_safe(gpu, load, tmp_path, cache, caplog, masks):
    prepare = save_tokenizer(tmp_path / "prepare", ["[PAD]", "[UNK]", "the", "of", "end", "it", "good", "bad"])
    spec = TensorSpec(name="text", datatype="BYTES", shape=(1,), max_length=40)
    graph = TEXT.replace("MASK", "mask" if masks else "words")
    member, model, reference = load(graph, prepare, spec)
    model = compile_blocking(member, model, (spec,), BATCH, cache, overlaps=True)
    assert gpu.captures == (3 * 3 if masks else 0), "16, 32 and 40 tokens at three batch sizes"
    for texts in (["good"], ["bad " * 20, "the end", "good bad"], ["it " * 100, "of"]):
        x, queued = np.array(texts, "S4096")[:, None], gpu.queued
        np.testing.assert_allclose(model.predict([x])[0], reference.predict([x])[0], rtol=1e-5, atol=1e-7)
        assert (gpu.queued > queued) is masks
    assert cache.list_active() == [GRAPHS if masks else "reference"]


def test_member_with_its_own_process_gets_graphs(gpu, load, cache):
    spec, x = TensorSpec(name="x", datatype="FP32", shape=(3,)), np.eye(3, dtype="f4")
    member, model, reference = load(CLASSIFIER, None, spec)
    model = compile_blocking(member, model, (spec,), BATCH, cache, overlaps=False)
    assert cache.list_active() == [GRAPHS]
    np.testing.assert_allclose(model.predict([x])[0], reference.predict([x])[0], rtol=1e-5)


SEQUENCE = TensorSpec(name="x", datatype="FP32", shape=(-1, 3), max_length=400)
POOLING = "(float[n,t,3] x) => (float[n,3] y) { y = ReduceMean<axes=[1], keepdims=0>(x) }"


def list_replays(gpu, model, reference, shapes):
    """Return whether each batch has replayed a graph, once its results have been compared."""
    random, replays = np.random.default_rng(0), []
    for shape in shapes:
        x, queued = random.random((*shape, 3), np.float32), gpu.queued
        np.testing.assert_allclose(model.predict([x])[0], reference.predict([x])[0], rtol=1e-5)
        replays.append(gpu.queued > queued)
    return replays


def test_common_shape_of_a_variable_axis_gets_a_graph(gpu, load, cache):
    member, model, reference = load(POOLING, None, SEQUENCE)
    model = compile_blocking(member, model, (SEQUENCE,), BATCH, cache, overlaps=False)
    assert cache.list_active() == [GRAPHS] and cache[SPARE_BYTES_KEY] > 0
    captures = gpu.captures

    assert list_replays(gpu, model, reference, [(2, 7)] * 5) == [False, False, True, True, True]
    assert list_replays(gpu, model, reference, [(2, 9), (2, 7)]) == [False, True]
    assert not any(list_replays(gpu, model, reference, [(1, 400)] * 5)), "its activations exceed the budget"
    assert gpu.captures == captures + 1


def test_graphs_of_a_variable_axis_are_bounded(gpu, load, cache):
    member, model, reference = load(POOLING, None, SEQUENCE)
    model = compile_blocking(member, model, (SEQUENCE,), BATCH, cache, overlaps=False)

    list_replays(gpu, model, reference, [(1, length) for length in range(1, 2 * MAX_GRAPHS)] * 3)

    assert gpu.captures == MAX_GRAPHS


def test_graph_that_differs_for_one_length_is_not_replayed(gpu, load, cache, monkeypatch):
    member, model, reference = load(POOLING, None, SEQUENCE)
    model = compile_blocking(member, model, (SEQUENCE,), BATCH, cache, overlaps=False)
    monkeypatch.setattr(OnnxCompiler, "compile", lambda *_: [lambda: None])

    assert not any(list_replays(gpu, model, reference, [(2, 7)] * 5))
    assert cache.list_active() == [GRAPHS]


SENTIMENT = """(int64[n,t] input_ids, int64[n,t] attention_mask) => (float[n,3] y)
<float[8,3] table = {0,0,0, 0,0,0, 0,0,0, 0,0,0, 0,0,0, 0,0,0, 9,0,0, 0,9,0}, int64[1] last = {2}> {
    words = Gather(table, input_ids)  ones = Cast<to=1>(attention_mask)  mask = Unsqueeze(ones, last)
    kept = Mul(words, mask)  y = ReduceMax<axes=[1], keepdims=0>(kept)
}"""
"""Responds only to two words, neither of which has the ID of a synthetic token."""


def test_fp16_text_member_is_verified_with_real_texts(gpu, load, tmp_path, cache):
    prepare = save_tokenizer(tmp_path / "prepare", ["[PAD]", "[UNK]", "a", "b", "c", "d", "wonderful", "terrible"])
    spec = TensorSpec(name="text", datatype="BYTES", shape=(1,), max_length=40)
    member, model, reference = load(SENTIMENT, prepare, spec, "FP16")

    model = compile_blocking(member, model, (spec,), BATCH, cache, overlaps=True)

    assert cache.list_active() == [GRAPHS]
    x = np.array([["a " * 39 + "terrible wonderful"]], "S4096")  # the truncation is unchanged
    np.testing.assert_allclose(model.predict([x])[0], reference.predict([x])[0], atol=1e-2)


POSITIONS = """(int64[n,t] input_ids) => (float[n,3] y)
<float[41,3] positions = {TABLE}, int64 one = {1}, int64[1] t = {1}> {
    mask = Sign(input_ids)  counts = CumSum(mask, one)  places = Mul(counts, mask)
    found = Gather(positions, places)  y = ReduceSum<keepdims=0>(found, t)
}""".replace("TABLE", ",".join(["0"] * 3 + ["0.01"] * 40 * 3))
"""Has 40 positions, and one for padding."""


def gather_zeros_out_of_range(model):
    """CUDA's Gather returns zeros where a CPU raises an error."""
    (table,) = (tensor for tensor in model.graph.initializer if tensor.name == "positions")
    padded = np.pad(onnx.numpy_helper.to_array(table), ((0, 1000), (0, 0)))
    table.CopyFrom(onnx.numpy_helper.from_array(padded, "positions"))


def test_texts_are_truncated_to_the_same_length_as_on_a_cpu(gpu, load, tmp_path):
    gpu.alter_graph = gather_zeros_out_of_range
    prepare = save_tokenizer(tmp_path / "prepare", ["[PAD]", "[UNK]"])

    _, model, reference = load(
        POSITIONS, prepare, TensorSpec(name="text", datatype="BYTES", shape=(1,), max_length=128)
    )

    assert model.model.given[0].max_length == reference.model.given[0].max_length == 40


def test_too_many_token_ids_are_rejected_as_on_a_cpu(gpu, load):
    gpu.alter_graph = gather_zeros_out_of_range
    spec = TensorSpec(name="input_ids", datatype="INT64", shape=(-1,), max_length=128)

    _, model, _ = load(POSITIONS, None, spec)

    assert find_max_length(model, (spec,)) == 40
    with pytest.raises(ValueError, match="at most 40"):
        model.predict([np.ones((1, 41), np.int64)])


ANY_IMAGE = TensorSpec(name="image", datatype="UINT8", shape=(-1, -1, 3), max_length=64)


def test_preprocessing_that_differs_on_the_gpu_runs_on_the_cpu(gpu, load, tmp_path, cache, caplog):
    gpu.alter_graph = partial(replace_operator, "ReduceMean", "ReduceMax")
    member, model, reference = load(CLASSIFIER, save(tmp_path / "prepare", PREPARE), ANY_IMAGE)
    model = compile_blocking(member, model, (ANY_IMAGE,), BATCH, cache, overlaps=False)

    x = images(3, 20, 30)
    np.testing.assert_allclose(model.predict([x])[0], reference.predict([x])[0], rtol=1e-5)
    assert "`prepare` runs on the CPU" in caplog.text


RESIZE = """(uint8[n,h,w,3] image) => (float[n,3] x) <int64[2] size = {8, 8}, int64[2] axes = {1, 2}> {
    floats = Cast<to=1>(image)
    small = Resize<mode="%s", antialias=1, axes=[1,2]>(floats, , , size)
    x = ReduceMean<keepdims=0>(small, axes)
}"""


@pytest.mark.parametrize(
    ("release", "mode", "is_on_gpu"),
    [("1.26.0", "linear", False), ("1.30.0", "linear", True), ("1.26.0", "cubic", True), ("1.22.0", "cubic", False)],
)
def test_antialiased_resize_stays_off_faulty_cuda_kernels(
    gpu, load, tmp_path, cache, monkeypatch, release, mode, is_on_gpu
):
    monkeypatch.setattr(onnxruntime, "__version__", release)
    operators = set()
    gpu.alter_graph = lambda model: operators.update(node.op_type for node in model.graph.node)

    member, model, reference = load(CLASSIFIER, save(tmp_path / "prepare", RESIZE % mode, opset=18), ANY_IMAGE)
    model = compile_blocking(member, model, (ANY_IMAGE,), BATCH, cache, overlaps=False)

    assert "MatMul" in operators
    assert ("Resize" in operators) is is_on_gpu
    x = images(2, 20, 30)
    np.testing.assert_allclose(model.predict([x])[0], reference.predict([x])[0], rtol=1e-4, atol=1e-6)
