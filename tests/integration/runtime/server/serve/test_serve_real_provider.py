"""Counts the cuDNN plans and the graph captures of servers on ONNX Runtime's real CUDA provider."""

from __future__ import annotations

import hashlib
import json
import urllib.request
from functools import cache

import numpy as np
import onnx
import onnxruntime
import pytest
from onnx import numpy_helper

from support.gpu import real_provider
from support.gpu.real_provider import count_events
from support.gpu.stub_libraries import TF32_ERROR, UUID

GPU = {"name": "gpu0", "kind": "GPU", "type": "NVIDIA-A100-SXM4-40GB", "memoryBytes": 2**33, "uuid": UUID}
GRAPHS, EAGER = "onnx.stream.cuda-graph", "onnx.stream.eager"
STREAMS = {"pin": [GRAPHS, EAGER]}
BATCH_SIZE = 8
PADDED_SIZES = 4

CONVOLUTIONS = "(float[N,2,4,4] x) => (float[N,32] y) { a = Conv(x, w)  b = Conv(a, w)  y = Flatten(b) }"
STATIC_BATCH = CONVOLUTIONS.replace("N", "1")
SCALE_FROM_SHAPE = """(float[N,2,4,4] x) => (float[N,32] y) <int64 last = {3}> {
    a = Conv(x, w)  shape = Shape(a)  width = Gather(shape, last)  real = Cast<to=1>(width)  root = Sqrt(real)
    b = Div(a, root)  y = Flatten(b)
}"""
"""Computes a constant from a shape, as traced attention does."""
MASK = """(float[N,2,4,4] x) => (float[N,32] y) {
    a = Conv(x, w)  f = Flatten(a)  positive = Relu(f)  found = NonZero(positive)  places = Transpose(found)
    values = GatherND(f, places)  negated = Neg(values)  y = ScatterND(f, places, negated)
}"""


@pytest.fixture(scope="module")
def build_stubs(tmp_path_factory):
    return cache(lambda image: real_provider.environment(tmp_path_factory.mktemp(image), image))


class Ensemble:
    """The mean of small convolutional members on the GPU."""

    def __init__(self, folder, serve):
        self._folder, self._serve = folder, serve
        self._members, self._paths = [], []

    def add_member(self, name, graph, engines=STREAMS, **fields):
        model = onnx.parser.parse_model(f'<ir_version: 8, opset_import: ["": 17]> net {graph}')
        weights = np.random.default_rng(len(self._members)).normal(size=(2, 2, 1, 1)).astype(np.float32)
        model.graph.initializer.append(numpy_helper.from_array(weights, "w"))
        path = self._folder / f"{name}.onnx"
        onnx.save(model, path)
        source = {"uri": path.as_uri(), "format": "ONNX", "sha256": hashlib.sha256(path.read_bytes()).hexdigest()}
        self._members.append({"name": name, "model": source, "engines": engines, **fields})
        self._paths.append(path)

    def start(self, **fields):
        config = {
            "name": "ensemble",
            "members": self._members,
            "inputs": [{"name": "x", "datatype": "FP32", "shape": [2, 4, 4]}],
            "outputs": [{"name": "y", "datatype": "FP32", "shape": [32]}],
            "combination": {"rule": "Mean", "predictions": "Values"},
            "devices": [GPU],
            "cells": [{"device": "gpu0", "member": x["name"], "batchSize": BATCH_SIZE} for x in self._members],
            "listen": {"port": 0},
        }
        self.server = self._serve(config | fields)
        self.server.address()

    def check_requests(self, sizes, tolerance=1e-4):
        sessions = [onnxruntime.InferenceSession(path, providers=["CPUExecutionProvider"]) for path in self._paths]
        random = np.random.default_rng(0)
        for size in sizes:
            rows = random.normal(size=(size, 2, 4, 4)).astype(np.float32)
            expected = [[session.run(None, {"x": row[None]})[0][0] for session in sessions] for row in rows]
            allowed = tolerance * np.abs(expected).max()
            np.testing.assert_allclose(self.server.infer(rows), np.mean(expected, axis=1), atol=allowed)

    def count_plans_when_warm(self, sizes, **options):
        self.check_requests(sizes * 6, **options)
        before = count_events().plans
        self.check_requests(sizes * 20, **options)
        return count_events().plans - before

    def read_engines(self):
        with urllib.request.urlopen(f"http://{self.server.address()}/v2/models/stats") as response:
            cells = json.load(response)["model_stats"][0]["cells"]
        return {member["name"]: cell["engines"] for member, cell in zip(self._members, cells, strict=True)}


@pytest.fixture
def image():
    return "full"


@pytest.fixture
def ensemble(build_stubs, image, serve, tmp_path, monkeypatch):
    for name, value in build_stubs(image).items():
        monkeypatch.setenv(name, value)
    (tmp_path / "events").touch()
    monkeypatch.setenv(real_provider.EVENTS, str(tmp_path / "events"))
    return Ensemble(tmp_path, serve)


@pytest.mark.parametrize("image", ["full", pytest.param("cuda12", marks=pytest.mark.slow)])
def test_each_member_gets_its_engine_and_a_warm_server_builds_no_plans(ensemble, image, monkeypatch):
    monkeypatch.setenv(TF32_ERROR, "0,0.003")
    ensemble.add_member("captured", CONVOLUTIONS)
    ensemble.add_member("eager", CONVOLUTIONS, {"pin": [EAGER], "disable": [GRAPHS]})
    ensemble.add_member("plain", CONVOLUTIONS, {"disable": ["*"]})
    ensemble.add_member("static", STATIC_BATCH)
    ensemble.add_member("traced", SCALE_FROM_SHAPE)
    ensemble.add_member("masked", MASK)
    ensemble.start()

    assert ensemble.count_plans_when_warm([1, 3], tolerance=0.004) == 0
    assert ensemble.count_plans_when_warm([1, 8, 2, 5], tolerance=0.004) == 0

    best = GRAPHS if image == "full" else EAGER
    expected = {"captured": best, "eager": EAGER, "plain": "reference", "static": best, "traced": best, "masked": EAGER}
    assert ensemble.read_engines() == {name: [engine] for name, engine in expected.items()}
    events = count_events()
    assert events.plans > 0
    assert events.captures == list(expected.values()).count(GRAPHS) * PADDED_SIZES
    assert events.pageable_copies == 0


def test_member_that_fails_its_check_only_in_tf32_serves_in_strict_fp32(ensemble, monkeypatch):
    monkeypatch.setenv(TF32_ERROR, "0.03,0.06")
    ensemble.add_member("sensitive", CONVOLUTIONS)
    ensemble.start()

    ensemble.check_requests([1, 5])

    (warning,) = (line for line in ensemble.server.log.read_text().splitlines() if "FP32Strict" in line)
    assert "member 'sensitive'" in warning and json.loads(warning)["level"].lower() == "warning"
    assert ensemble.read_engines() == {"sensitive": [GRAPHS]}


@pytest.mark.slow
@pytest.mark.parametrize("image", real_provider.IMAGES)
@pytest.mark.parametrize("layout", ["fused", "separate streams", "own process"])
def test_warm_server_builds_no_plans_in_any_layout(ensemble, layout):
    engines = {"pin": [GRAPHS, EAGER, "onnx.fusion.merged"]} if layout == "fused" else STREAMS
    if layout == "separate streams":
        engines = engines | {"disable": ["*.fusion.*"]}
    for name in "ab":
        ensemble.add_member(name, CONVOLUTIONS, engines)
    ensemble.start(**({"serving": {"hosting": "Isolated"}} if layout == "own process" else {"folds": [["a", "b"]]}))

    assert ensemble.count_plans_when_warm([2, 1, 7]) == 0
    assert ("onnx.fusion.merged" in ensemble.read_engines()["a"]) is (layout == "fused")


@pytest.mark.slow
@pytest.mark.parametrize("image", ["cuda12"])  # from 1.32, the provider keeps the plans of both sizes
def test_server_without_graphs_returns_to_a_small_batch_size(ensemble):
    ensemble.add_member("eager", CONVOLUTIONS, {"pin": [EAGER], "disable": [GRAPHS]})
    ensemble.start()
    ensemble.check_requests([8])
    before = count_events().plans

    ensemble.check_requests([1] * 20)

    assert count_events().plans - before == 2, "each convolution is planned once for single rows"


@pytest.mark.slow
def test_shared_backbone_is_planned_and_captured_once(ensemble):
    graph = """(float[N,2,4,4] x) => (float[N,32] y) <float[2,2,1,1] frozen = {1, 2, -1, 0.5}> {
        a = Conv(x, frozen)  b = Relu(a)  c = Conv(b, w)  y = Flatten(c)
    }"""
    names = ["a", "b", "c"]
    ensemble.add_member(names[0], graph)
    ensemble.start()
    single = count_events()
    for name in names[1:]:
        ensemble.add_member(name, graph)

    ensemble.start(folds=[names], sharedLayers=names)

    both = count_events()
    assert both.plans - single.plans == 2 * single.plans > 0  # four convolutions, where one member has two
    assert both.captures - single.captures == single.captures > 0
    assert ensemble.read_engines()["a"] == [GRAPHS]
    assert ensemble.count_plans_when_warm([1, 3, BATCH_SIZE]) == 0


def test_common_width_of_a_variable_axis_is_captured_once(ensemble):
    ensemble.add_member("a", "(float[N,2,4,W] x) => (float[N,2,4,W] y) { a = Conv(x, w)  y = Relu(a) }")
    tensor = {"datatype": "FP32", "shape": [2, 4, -1], "maxLength": 64}
    ensemble.start(inputs=[{"name": "x"} | tensor], outputs=[{"name": "y"} | tensor])
    ensemble.check_requests([1])
    before = count_events().captures

    ensemble.check_requests([2] * 10)

    assert ensemble.read_engines() == {"a": [GRAPHS]}
    assert count_events().captures == before + 1
