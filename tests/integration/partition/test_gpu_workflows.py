"""Members with pre- and postprocessing get CUDA graphs on the stubs, and return what they return on CPU."""

from __future__ import annotations

import hashlib

import numpy as np
import onnx
import onnx.parser
import pytest
import tokenizers

from ensemble_runtime.backends.checks import warm_up
from ensemble_runtime.config import Member, Predictions, TensorSpec
from ensemble_runtime.devices.cuda import CudaContext
from ensemble_runtime.engines.batch_adapter import BatchAdapter
from ensemble_runtime.engines.cuda.memory import DeviceInputs
from ensemble_runtime.engines.cuda.selection import select_executor
from ensemble_runtime.engines.cuda.streams import StreamExecutor
from ensemble_runtime.engines.tuning_cache import CACHE_BYTES, TuningCache
from ensemble_runtime.members.gpu_graphs import compile_blocking
from ensemble_runtime.members.loader import load_member
from ensemble_runtime.shm.rings import SharedText
from support.gpu.deferred_torch import CORE
from support.gpu.fake_gpu import DEVICE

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


def save(path, graph):
    onnx.save(onnx.parser.parse_model(f'<ir_version: 8, opset_import: ["": 17]> graph {graph}'), path)
    return source(path, "ONNX")


def source(path, kind):
    return {"uri": path.as_uri(), "format": kind, "sha256": hashlib.sha256(path.read_bytes()).hexdigest()}


@pytest.fixture
def cache():
    return TuningCache(SharedText(memoryview(bytearray(CACHE_BYTES))))


@pytest.fixture
def load(gpu, tmp_path):
    """Return a function that loads a member which returns logits, on the GPU and on CPU."""

    def load(graph, prepare, spec):
        fields = {"predictions": "Logits", "engines": {"pin": [GRAPHS]}, "prepare": prepare}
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


@pytest.mark.parametrize("masks", [True, False], ids=["model masks padding", "padding changes outputs"])
def test_texts_are_bucketed_by_length_if_that_is_safe(gpu, load, tmp_path, cache, caplog, masks):
    vocabulary = {word: i for i, word in enumerate(["[PAD]", "[UNK]", "the", "of", "end", "it", "good", "bad"])}
    tokenizer = tokenizers.Tokenizer(tokenizers.models.WordLevel(vocabulary, "[UNK]"))
    tokenizer.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    tokenizer.save(str(tmp_path / "prepare"))
    spec = TensorSpec(name="text", datatype="BYTES", shape=(1,), max_length=40)
    graph = TEXT.replace("MASK", "mask" if masks else "words")
    member, model, reference = load(graph, source(tmp_path / "prepare", "Tokenizer"), spec)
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
