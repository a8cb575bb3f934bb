"""For any placement, the partition executor matches ONNX Runtime on one device."""

from __future__ import annotations

import random
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from importlib.metadata import distribution
from pathlib import Path
from types import ModuleType
from typing import Any

import numpy as np
import onnx
import psutil
import pytest
from onnx import TensorProto, helper, numpy_helper

from ensemble_runtime.config import Device
from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.models.partition.execute.executor import PartitionExecutor
from ensemble_runtime.models.partition.graph import Graph, OperatorPlacement, parse_graph, resolve_shapes
from ensemble_runtime.models.partition.rewrite import split_recurrent, splittable_operators

Devices = tuple[Device, Device]
Whole = Callable[[onnx.ModelProto], Any]


def spread(graph: Graph, seed: int) -> OperatorPlacement:
    """Return a random placement in a random topological order."""
    rng = random.Random(seed)
    waiting = {x.name: len(graph.predecessors[x.name]) for x in graph.operators}
    order = []
    while waiting:
        name = rng.choice(sorted(name for name, count in waiting.items() if not count))
        del waiting[name]
        order.append(name)
        for after in waiting:
            if name in graph.predecessors[after]:
                waiting[after] -= 1
    return OperatorPlacement({name: rng.randrange(2) for name in order}, tuple(order))


@contextmanager
def executor(graph: Graph, placement: OperatorPlacement, devices: Devices) -> Iterator[PartitionExecutor]:
    with closing(PartitionExecutor(graph, placement, devices)) as found:
        yield found


BUILDS: dict[str, Callable[[ModuleType, str], onnx.ModelProto]] = {
    "stacked": lambda models, kind: models.stacked(kind, 24, 3, 12),
    "both directions": lambda models, kind: models.stacked(kind, 24, 2, 12, both=True),
    "encoder and decoder": lambda models, kind: models.encoder_decoder(kind, 24, 2, 12),
    "branches": lambda models, kind: models.branches(kind, 24, 3, 12),
}


@pytest.mark.parametrize("kind", ["LSTM", *(pytest.param(kind, marks=pytest.mark.slow) for kind in ("GRU", "RNN"))])
@pytest.mark.parametrize("build", BUILDS)
@pytest.mark.parametrize("steps", [5, *(pytest.param(n, marks=pytest.mark.slow) for n in (0, 1))])
@pytest.mark.rotate(8)
def test_random_placement_matches_reference(
    recurrent_models: ModuleType, whole: Whole, two_devices: Devices, kind: str, build: str, steps: int
) -> None:
    model = BUILDS[build](recurrent_models, kind)
    graph = parse_graph(model, {"x": (3, 12, 24)})
    changed = split_recurrent(graph, dict.fromkeys(splittable_operators(graph), steps))
    alone = whole(model)
    for seed in range(2):
        with executor(changed, spread(changed, seed), two_devices) as both:
            for rows in (3, 1, 5, 3):
                x = np.random.default_rng(rows).normal(size=(rows, 12, 24)).astype(np.float32)
                (found,) = both.compute([x])
                np.testing.assert_allclose(found, alone.run(None, {"x": x})[0], rtol=1e-5, atol=1e-6)


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in (1, 2))])
def test_silero_vad(whole: Whole, two_devices: Devices, seed: int) -> None:
    """A real model: convolutions, and an LSTM over the whole recording with state inputs and outputs."""
    path = Path(str(distribution("silero-vad").locate_file("silero_vad/data/silero_vad_16k_sequence.onnx")))
    model = onnx.load(path)
    rng = np.random.default_rng(seed)
    shapes = {"input": (40, 576), "h": (1, 1, 128), "c": (1, 1, 128)}
    feeds = {name: rng.normal(size=shape, scale=0.1).astype(np.float32) for name, shape in shapes.items()}
    graph = parse_graph(model, shapes)
    changed = split_recurrent(graph, dict.fromkeys(splittable_operators(graph), 8))
    assert sum(x.op_type == "LSTM" for x in changed.operators) == 5
    with executor(changed, spread(changed, seed), two_devices) as both:
        for expected, found in zip(
            whole(model).run(list(graph.outputs), feeds), both.compute([feeds[x] for x in graph.inputs]), strict=True
        ):
            np.testing.assert_allclose(found, expected, rtol=1e-5, atol=1e-6)


@pytest.mark.parametrize(
    ("file", "rate", "samples"),
    [
        ("silero_vad.onnx", 16000, 576),
        pytest.param("silero_vad.onnx", 8000, 288, marks=pytest.mark.slow),
        pytest.param("silero_vad_16k_op15.onnx", 16000, 576, marks=pytest.mark.slow),
    ],
)
def test_silero_vad_with_branches(whole: Whole, two_devices: Devices, file: str, rate: int, samples: int) -> None:
    """Each If stays one operator. In the first file, the whole model is inside one branch per sampling rate."""
    path = Path(str(distribution("silero-vad").locate_file(f"silero_vad/data/{file}")))
    model = onnx.load(path)
    feeds = {
        "input": np.random.default_rng(0).normal(size=(2, samples)).astype(np.float32),
        "state": np.zeros((2, 2, 128), np.float32),
        "sr": np.array(rate, np.int64),
    }
    graph = parse_graph(model, {name: feeds[name].shape for name in (x.name for x in model.graph.input)})
    assert "If" in {x.op_type for x in graph.operators}
    for seed in range(4):
        with executor(graph, spread(graph, seed), two_devices) as both:
            outputs = both.compute([feeds[x] for x in graph.inputs])
        for found, expected in zip(outputs, whole(model).run(list(graph.outputs), feeds), strict=True):
            np.testing.assert_allclose(found, expected, rtol=1e-5, atol=1e-6)


def test_chunks_of_a_layer_share_one_session(recurrent_models: ModuleType, two_devices: Devices) -> None:
    model = recurrent_models.stacked("LSTM", 64, 2, 12)
    graph = parse_graph(model, {"x": (1, 12, 64)})
    changed = split_recurrent(graph, dict.fromkeys(splittable_operators(graph), 2))
    layers = {name: i for i, name in enumerate(splittable_operators(graph))}
    device = {x.name: layers.get(x.name.split("/")[0], 0) for x in changed.operators}
    with executor(changed, OperatorPlacement(device), two_devices) as both:
        assert both.held_bytes[0] + both.held_bytes[1] <= sum(changed.weights.values())


def test_placement_may_leave_one_device_idle(recurrent_models: ModuleType, whole: Whole, two_devices: Devices) -> None:
    model = recurrent_models.stacked("GRU", 8, 1, 4)
    graph = parse_graph(model, {"x": (2, 4, 8)})
    x = np.ones((2, 4, 8), np.float32)
    for device in (0, 1):
        with executor(graph, OperatorPlacement({y.name: device for y in graph.operators}), two_devices) as both:
            np.testing.assert_allclose(both.compute([x])[0], whole(model).run(None, {"x": x})[0], rtol=1e-5)


def test_batches_create_no_threads_or_processes(recurrent_models: ModuleType, two_devices: Devices) -> None:
    """The executor starts one process and stops it on close."""
    model = recurrent_models.stacked("LSTM", 8, 2, 8)
    graph = parse_graph(model, {"x": (2, 8, 8)})
    own = psutil.Process()
    before = {x.pid for x in own.children()}
    with executor(graph, spread(graph, 0), two_devices) as both:
        (second,) = (x for x in own.children() if x.pid not in before)
        both.compute([np.ones((1, 8, 8), np.float32)])
        threads = own.num_threads(), second.num_threads()
        for rows in (1, 2, 3):
            both.compute([np.ones((rows, 8, 8), np.float32)])
            assert (own.num_threads(), second.num_threads()) == threads
            assert {x.pid for x in own.children()} == before | {second.pid}
    assert {x.pid for x in own.children()} == before


def test_executor_exits_when_second_process_dies(recurrent_models: ModuleType, two_devices: Devices) -> None:
    """The second process's sessions are lost, so the supervisor must restart both."""
    model = recurrent_models.stacked("LSTM", 8, 2, 8)
    graph = parse_graph(model, {"x": (2, 8, 8)})
    own = psutil.Process()
    before = {x.pid for x in own.children()}
    with executor(graph, spread(graph, 0), two_devices) as both:
        both.compute([np.ones((2, 8, 8), np.float32)])
        (second,) = (x for x in own.children() if x.pid not in before)
        second.kill()
        with pytest.raises(SystemExit):
            both.compute([np.ones((2, 8, 8), np.float32)])


@pytest.mark.parametrize("halted", [False, True])
def test_second_process_exits_with_parent_even_if_suspended(two_devices: Devices, halted: bool) -> None:
    """It exits however the parent dies, but outlives the thread that started it."""
    started = subprocess.Popen(
        [sys.executable, "-c", _HOLDER, two_devices[1].model_dump_json(by_alias=True)],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    )
    assert started.stdout is not None
    second = psutil.Process(int(started.stdout.readline()))
    if halted:
        second.suspend()
    started.kill()
    started.communicate()
    second.wait(60)


_HOLDER = """
import sys
from concurrent.futures import ThreadPoolExecutor
from ensemble_runtime.config import Device
from ensemble_runtime.models.partition.execute.executor import SecondProcessClient, SharedMemory
device = Device.model_validate_json(sys.argv[1])
with ThreadPoolExecutor(1) as pool:
    second = pool.submit(SecondProcessClient, device).result()
second.bind(SharedMemory(64), 64, ())
print(second._process.pid, flush=True)
sys.stdin.read()
"""


def failing_model() -> onnx.ModelProto:
    """Return a model that gathers table rows and raises for an out-of-range index."""
    graph = helper.make_graph(
        [
            helper.make_node("Gather", ["table", "i"], ["rows"], name="look-up"),
            helper.make_node("Relu", ["rows"], ["a"], name="left"),
            helper.make_node("Neg", ["rows"], ["b"], name="right"),
            helper.make_node("Add", ["a", "b"], ["y"], name="sum"),
        ],
        "failing",
        [helper.make_tensor_value_info("i", TensorProto.INT64, ["rows"])],
        [helper.make_tensor_value_info("y", TensorProto.FLOAT, ["rows", 4])],
        [numpy_helper.from_array(np.arange(12, dtype=np.float32).reshape(3, 4), "table")],
    )
    return helper.make_model(graph, opset_imports=[helper.make_opsetid("", 17)], ir_version=8)


@pytest.mark.parametrize("fails_on", [0, 1])
def test_executor_survives_failed_batch(two_devices: Devices, fails_on: int) -> None:
    graph = parse_graph(failing_model(), {"i": (2,)})
    other = 1 - fails_on
    device = {"look-up": fails_on, "left": other, "right": fails_on, "sum": other}
    with executor(graph, OperatorPlacement(device), two_devices) as both:
        for _ in range(3):
            with pytest.raises(Exception, match=r"index|indices"):
                both.compute([np.array([0, 7])])
            np.testing.assert_array_equal(both.compute([np.array([0, 2])])[0], np.zeros((2, 4)))


def shared_bytes() -> int:
    """Return the total size of this process's partition memfds."""
    files = {}
    for link in Path("/proc/self/fd").iterdir():
        with suppress(FileNotFoundError):
            if str(link.readlink()).startswith("/memfd:partition"):
                files[link.stat().st_ino] = link.stat().st_size
    return sum(files.values())


def test_each_batch_size_is_bound_once_and_shares_memory(
    recurrent_models: ModuleType, whole: Whole, two_devices: Devices, monkeypatch: pytest.MonkeyPatch
) -> None:
    model = recurrent_models.stacked("LSTM", 8, 2, 32)
    graph = parse_graph(model, {"x": (40, 32, 8)})
    changed = split_recurrent(graph, dict.fromkeys(splittable_operators(graph), 16))
    bound: list[object] = []

    def counting(model: onnx.ModelProto, shapes: Any, large: Any) -> Any:
        bound.append(shapes)
        return resolve_shapes(model, shapes, large)

    monkeypatch.setattr("ensemble_runtime.models.partition.execute.executor.resolve_shapes", counting)
    alone, rng = whole(model), np.random.default_rng(0)
    with executor(changed, spread(changed, 0), two_devices) as both:
        before = shared_bytes()
        both.compute([np.ones((40, 32, 8), np.float32)])
        full = shared_bytes() - before
        for rows in (*range(1, 41), *range(40, 0, -3)):
            x = rng.normal(size=(rows, 32, 8)).astype(np.float32)
            np.testing.assert_allclose(both.compute([x])[0], alone.run(None, {"x": x})[0], rtol=1e-5, atol=1e-6)
        assert len(bound) == 40
        assert shared_bytes() - before < 3 * full, "40 states that begin as zeros, not 40 times everything"


def test_shape_cache_overflow_keeps_results_correct(
    recurrent_models: ModuleType, whole: Whole, two_devices: Devices, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("ensemble_runtime.models.partition.execute.executor._MAX_CACHED_SHAPES", 3)
    model = recurrent_models.stacked("GRU", 8, 2, 8)
    graph = parse_graph(model, {"x": (4, 8, 8)})
    alone, rng = whole(model), np.random.default_rng(0)
    with executor(graph, spread(graph, 1), two_devices) as both:
        for rows in (1, 2, 3, 4, 1, 6, 2, 4, 5, 1):
            x = rng.normal(size=(rows, 8, 8)).astype(np.float32)
            np.testing.assert_allclose(both.compute([x])[0], alone.run(None, {"x": x})[0], rtol=1e-5, atol=1e-6)


def test_mismatched_shape_is_rejected(recurrent_models: ModuleType, two_devices: Devices) -> None:
    graph = parse_graph(recurrent_models.stacked("LSTM", 8, 2, 6), {"x": (1, 6, 8)})
    changed = split_recurrent(graph, dict.fromkeys(splittable_operators(graph), 2))
    with executor(changed, spread(changed, 0), two_devices) as both:
        with pytest.raises(ModelInvalidError):
            both.compute([np.ones((1, 7, 8), np.float32)])
        assert both.compute([np.ones((1, 6, 8), np.float32)])[0].shape == (1, 8)


def test_incomplete_or_misordered_placement_is_rejected(recurrent_models: ModuleType, two_devices: Devices) -> None:
    graph = parse_graph(recurrent_models.stacked("LSTM", 8, 1, 6), {"x": (1, 6, 8)})
    with pytest.raises(ModelInvalidError, match="no device"):
        PartitionExecutor(graph, OperatorPlacement({}), two_devices)
    everywhere = {x.name: 0 for x in graph.operators}
    backwards = tuple(x.name for x in reversed(graph.operators))
    with pytest.raises(ModelInvalidError, match="order"):
        PartitionExecutor(graph, OperatorPlacement(everywhere, backwards), two_devices)
