"""Partitions over a fake GPU (`fake_gpu`) and a CPU process: correct outputs, and no redundant transfers."""

from __future__ import annotations

from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from types import ModuleType
from typing import Any

import numpy as np
import onnx
import onnxruntime
import pytest
from onnx import TensorProto, helper, numpy_helper

from ensemble_runtime.config import (
    Datatype,
    Device,
    Member,
    ModelFormat,
    ModelSource,
    Partition,
    PartitionObjective,
    TensorSpec,
)
from ensemble_runtime.errors import DeviceUnavailableError, ModelInvalidError, OutOfMemoryError
from ensemble_runtime.models.backends.onnx.model import OnnxModel
from ensemble_runtime.models.partition.execute import gpu_runs
from ensemble_runtime.models.partition.execute.executor import PartitionExecutor
from ensemble_runtime.models.partition.execute.program import OperatorRun
from ensemble_runtime.models.partition.execute.sessions import make_run_callable
from ensemble_runtime.models.partition.execute.shared_tensors import ByteRange
from ensemble_runtime.models.partition.execute.transfers import plan_transfers
from ensemble_runtime.models.partition.graph import OperatorPlacement, parse_graph
from ensemble_runtime.models.partition.measure import measure_links, measure_operators
from ensemble_runtime.models.partition.partitioned_model import PartitionedModel, load_split
from ensemble_runtime.models.partition.rewrite import alternate_layers, split_recurrent, splittable_operators
from ensemble_runtime.models.partition.trial import Proposal, mismatch, output_tolerance, reference_batches
from support.gpu.fake_gpu import DEVICE, LATE, AbsentGpu, Session, twice, until
from support.partitions import BUILDS, batches, spread

pytestmark = pytest.mark.slow

Devices = tuple[Device, Device]


@pytest.fixture
def devices(gpu: AbsentGpu, two_devices: Devices) -> Devices:
    return DEVICE, two_devices[1]


@pytest.mark.parametrize("kind", ["LSTM", "GRU"])
@pytest.mark.parametrize("build", BUILDS)
@pytest.mark.parametrize("steps", [0, 5])
@pytest.mark.rotate(6)
def test_random_placement_matches_reference_without_duplicate_transfers(
    recurrent_models: ModuleType, whole: Any, gpu: AbsentGpu, devices: Devices, kind: str, build: str, steps: int
) -> None:
    model = BUILDS[build](recurrent_models, kind)
    features = 9 if build == "odd" else 24
    graph = parse_graph(model, {"x": (3, 12, features)})
    changed = split_recurrent(graph, dict.fromkeys(splittable_operators(graph), steps))
    alone = whole(model)
    for seed in range(2):
        with closing(PartitionExecutor(changed, spread(changed, seed), devices)) as both:
            for x in batches(6, (3, 3, 1), 12, features):
                gpu.clear()
                (found,) = both.compute([x])
                np.testing.assert_allclose(found, alone.run(None, {"x": x})[0], rtol=1e-5, atol=1e-6)
                assert twice(gpu.up) == twice(gpu.down) == 0


def test_stacked_layers_transfer_only_input_and_chunks(
    recurrent_models: ModuleType, devices: Devices, gpu: AbsentGpu
) -> None:
    """The input is uploaded in one copy and each chunk of the lower layer is downloaded. States stay on the GPU."""
    graph = parse_graph(recurrent_models.stacked("LSTM", 24, 2, 12), {"x": (2, 12, 24)})
    changed = split_recurrent(graph, dict.fromkeys(splittable_operators(graph), 3))
    row = 2 * 24 * 4
    with closing(PartitionExecutor(changed, alternate_layers(changed), devices)) as both:
        for i, x in enumerate(batches(3, (2,), 12, 24)):
            gpu.clear()
            both.compute([x])
            ups = [size for _, size in gpu.up]
            assert ups.count(12 * row) == 1
            assert len(ups) == 1 or i == 0, "what never changes went up with the first batch"
            assert [size for _, size in gpu.down] == [3 * row] * 4


@pytest.mark.parametrize("kind", ["LSTM", "GRU"])
def test_odd_sized_chunks_are_aligned_on_gpu(
    recurrent_models: ModuleType, whole: Any, devices: Devices, gpu: AbsentGpu, kind: str
) -> None:
    """A step has 36 bytes per row, so chunks that are contiguous on the host need separate GPU allocations."""
    model = recurrent_models.stacked(kind, 9, 3, 12)
    graph = parse_graph(model, {"x": (1, 12, 9)})
    changed = split_recurrent(graph, dict.fromkeys(splittable_operators(graph), 5))
    alone = whole(model)
    with closing(PartitionExecutor(changed, alternate_layers(changed), devices)) as both:
        for x in batches(4, (1, 2), 12, 9):
            gpu.clear()
            np.testing.assert_allclose(both.compute([x])[0], alone.run(None, {"x": x})[0], rtol=1e-5, atol=1e-6)
            assert twice(gpu.up) == twice(gpu.down) == 0
    assert not gpu.odd


def test_new_batch_size_allocates_only_constants(
    recurrent_models: ModuleType, devices: Devices, gpu: AbsentGpu, whole: Any
) -> None:
    model = recurrent_models.stacked("LSTM", 24, 2, 12)
    graph = parse_graph(model, {"x": (4, 12, 24)})
    changed = split_recurrent(graph, dict.fromkeys(splittable_operators(graph), 3))
    alone = whole(model)
    with closing(PartitionExecutor(changed, alternate_layers(changed), devices)) as both:
        for i, x in enumerate(batches(8, (4, 1, 3, 2), 12, 24)):
            before = gpu.held
            gpu.clear()
            np.testing.assert_allclose(both.compute([x])[0], alone.run(None, {"x": x})[0], rtol=1e-5, atol=1e-6)
            if i:
                assert gpu.held - before == sum(size for _, size in gpu.up) - x.nbytes


def test_tensor_with_several_consumers_is_transferred_once(devices: Devices, whole: Any, gpu: AbsentGpu) -> None:
    nodes = [
        helper.make_node("Tanh", ["x"], ["a"], name="first"),  # runs on the GPU; both devices read it
        helper.make_node("Neg", ["a"], ["b"], name="core"),
        helper.make_node("Relu", ["b"], ["c"], name="one"),  # two GPU runs read the CPU's output
        helper.make_node("Abs", ["c"], ["d"], name="core again"),
        helper.make_node("Add", ["b", "d"], ["e"], name="two"),
        helper.make_node("Add", ["a", "e"], ["y"], name="last"),
    ]
    graph = parse_graph(_model(nodes, {"x": ["rows", 4]}, ["y"]), {"x": (3, 4)})
    device = {x.name: int("core" in x.name) for x in graph.operators}
    alone = whole(graph.model)
    with closing(PartitionExecutor(graph, OperatorPlacement(device), devices)) as both:
        for x in batches(4, (3,), 4):
            gpu.clear()
            np.testing.assert_allclose(both.compute([x])[0], alone.run(None, {"x": x})[0], rtol=1e-6)
            assert len(gpu.up) == 3, "x, b and d"
            assert len(gpu.down) == 3, "a, c and y"
            assert twice(gpu.up) == twice(gpu.down) == 0


def test_uploads_are_enqueued_as_early_as_possible() -> None:
    """Inputs are uploaded at batch start, and CPU outputs after the first flag that covers them."""
    runs = [
        OperatorRun(1, ("core",), ("x",), ("a",)),
        OperatorRun(1, ("core again",), ("x",), ("b",), feeds=True),
        OperatorRun(0, ("first",), ("b", "z"), ("c",), waits=1),
        OperatorRun(1, ("and again",), ("c",), ("d",), waits=2, feeds=True),
        OperatorRun(0, ("second",), ("c", "z", "w"), ("e",)),
        OperatorRun(0, ("last",), ("a", "d", "e"), ("y",), waits=3),
    ]
    a, b, c, d, w, y, z = (ByteRange(name, 0, 64) for name in "abcdwyz")
    found = plan_transfers(runs, lambda name: ByteRange(name, 0, 64), {2: (), 4: (), 5: ()}, given="xzw", taken="y")
    assert (found.upload, found.initial_count) == ((z, w, b, a, d), 2)
    first, second, last = found.by_run[2], found.by_run[4], found.by_run[5]
    assert (first.queued_before, first.required, first.queued_after, first.download) == (3, 3, 4, (c,))
    assert (second.queued_before, second.required, second.queued_after, second.download) == (4, 0, 4, ())
    assert (last.queued_before, last.required, last.queued_after, last.download) == (5, 5, 5, (y,))


@pytest.mark.parametrize(("offset", "fits"), [(64, True), (36, False)])
def test_misaligned_overlapping_view_is_rejected(offset: int, fits: bool) -> None:
    spans = {
        "x": ByteRange("x", 0, 128),
        "part": ByteRange("all", offset, 128),
        "whole": ByteRange("all", 0, 128),
        "y": ByteRange("y", 0, 128),
    }
    runs = [
        OperatorRun(1, ("core",), ("x",), ("whole",), feeds=True),
        OperatorRun(0, ("gpu",), ("part", "whole"), ("y",), waits=0),
    ]
    if fits:
        assert plan_transfers(runs, spans.__getitem__, {1: ()}, given=(), taken="y").places[0] == spans["whole"]
    else:
        with pytest.raises(ModelInvalidError, match="part of 'all' is not aligned"):
            plan_transfers(runs, spans.__getitem__, {1: ()}, given=(), taken="y")


def test_shared_concat_buffer_transfers_only_remote_parts(devices: Devices, whole: Any, gpu: AbsentGpu) -> None:
    """A concat along the first axis is a view: only the CPU's part is uploaded, and only the GPU's are downloaded."""
    nodes = [
        helper.make_node("Tanh", ["x"], ["a"], name="gpu left"),
        helper.make_node("Neg", ["x"], ["b"], name="core"),
        helper.make_node("Abs", ["x"], ["c"], name="gpu right"),
        helper.make_node("Concat", ["a", "b", "c"], ["all"], axis=0, name="join"),
        helper.make_node("Exp", ["all"], ["y"], name="gpu reads"),
        helper.make_node("Softplus", ["all"], ["z"], name="core reads"),
    ]
    graph = parse_graph(_model(nodes, {"x": ["rows", 4]}, ["y", "z"]), {"x": (3, 4)})
    device = {x.name: int("core" in x.name) for x in graph.operators}
    alone = whole(graph.model)
    with closing(PartitionExecutor(graph, OperatorPlacement(device), devices)) as both:
        for x in batches(4, (3,), 4):
            gpu.clear()
            for found, expected in zip(both.compute([x]), alone.run(["y", "z"], {"x": x}), strict=True):
                np.testing.assert_allclose(found, expected, rtol=1e-5)
            assert sorted(size for _, size in gpu.up) == [x.nbytes, x.nbytes], "x, and the core's part"
            assert sorted(size for _, size in gpu.down) == [x.nbytes, x.nbytes, 3 * x.nbytes], "both parts, and y"


@pytest.mark.parametrize("lengths_from", [0, 1])
def test_inputs_read_in_host_memory_are_not_stale(devices: Devices, whole: Any, lengths_from: int) -> None:
    """Either device produces the lengths, and both an LSTM on the GPU and the CPU read them."""
    rng = np.random.default_rng(0)
    weights = {name: rng.normal(size=(1, 16, 4)).astype(np.float32) for name in "WR"}
    nodes = [
        helper.make_node("Abs", ["given"], ["lengths"], name="lengths"),
        helper.make_node("LSTM", ["x", "W", "R", "", "lengths"], ["all"], name="lstm", hidden_size=4),
        helper.make_node("Abs", ["lengths"], ["again"], name="again"),
    ]
    shapes = {"x": [5, "rows", 4], "given": ["rows"]}
    model = _model(nodes, shapes, ["all", "again"], weights, integers=("given", "again"))
    graph = parse_graph(model, {"x": (5, 3, 4), "given": (3,)})
    placement = OperatorPlacement({"lengths": lengths_from, "lstm": 0, "again": 1})
    with closing(PartitionExecutor(graph, placement, devices)) as both:
        for i, x in enumerate(batches(4, (3,), 5, 4)):
            feeds = {"x": x.transpose(1, 0, 2), "given": np.array([5, 1 + i, -2], np.int32)}
            found = both.compute([feeds[name] for name in graph.inputs])
            for actual, expected in zip(found, whole(model).run(list(graph.outputs), feeds), strict=True):
                np.testing.assert_allclose(actual, expected, rtol=1e-5, atol=1e-6)


def test_operator_times_exclude_transfers(recurrent_models: ModuleType, devices: Devices, gpu: AbsentGpu) -> None:
    graph = parse_graph(recurrent_models.stacked("LSTM", 24, 2, 12), {"x": (2, 12, 24)})
    changed = split_recurrent(graph, dict.fromkeys(splittable_operators(graph), 6))
    there, here = measure_operators(changed, devices)
    assert set(there.alone) == set(here.alone) == {x.name for x in changed.operators}
    times = Counter(gpu.up).values()
    assert 0 < max(times) <= 2, "what goes up does so before anything is timed, operators apart and together"
    assert not gpu.down
    assert 10 * gpu.awaited < gpu.queued, "runs are timed as they are served: one queued behind the other"
    assert sum(there.alone.values()) > 4 * LATE, "two chunks of two layers, each of which computes late"
    to_cores, to_gpu = measure_links(devices)
    assert to_cores.latency > 0 and to_gpu.latency > 0


def test_member_is_partitioned_over_gpu_and_cpu(recurrent_models: ModuleType, devices: Devices, tmp_path: Path) -> None:
    """Covers measurement, planning, verification and serving."""
    wanted = Partition(objective=PartitionObjective.MEMORY, latency_ms=60_000)
    member, path, inputs, outputs = _member(recurrent_models, tmp_path, wanted)
    model = load_split(member, path, inputs, outputs, devices, 2)
    assert isinstance(model, PartitionedModel)
    with closing(model):
        alone = OnnxModel(member, path, inputs, outputs, devices[1])
        for x in batches(2, (2,), 16, 16):
            np.testing.assert_allclose(model.predict([x])[0], alone.predict([x])[0], rtol=1e-5, atol=1e-6)


@pytest.mark.parametrize("copies", [True, False])
def test_verification_detects_dropped_uploads(
    recurrent_models: ModuleType, devices: Devices, gpu: AbsentGpu, tmp_path: Path, copies: bool
) -> None:
    member, path, inputs, outputs = _member(recurrent_models, tmp_path)
    graph = parse_graph(onnx.load(path), {"x": (2, 16, 16)})
    changed = split_recurrent(graph, dict.fromkeys(splittable_operators(graph), 4))
    alone = OnnxModel(member, path, inputs, outputs, devices[0])
    with closing(PartitionedModel(alone, Proposal(changed, alternate_layers(changed), 4), outputs, devices)) as model:
        model.predict([np.ones((2, 16, 16), np.float32)])
        gpu.stub.stub_let_copies_up(copies)
        why = mismatch(model, reference_batches(alone, inputs, 2), output_tolerance(member.precision, devices))
    assert (why is None) == copies


def test_old_onnx_runtime_falls_back_to_whole_model(
    recurrent_models: ModuleType, devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: Any
) -> None:
    monkeypatch.delattr(Session, "get_input_memory_infos")
    member, path, inputs, outputs = _member(recurrent_models, tmp_path)
    assert isinstance(load_split(member, path, inputs, outputs, devices, 2), OnnxModel)
    assert "onnxruntime-gpu 1.27" in caplog.text


@pytest.mark.parametrize("refuses", [None, RuntimeError("CUDA failure 35: driver version is insufficient")])
def test_cuda_initialization_failure_raises_without_cpu_fallback(
    recurrent_models: ModuleType, devices: Devices, gpu: AbsentGpu, tmp_path: Path, refuses: Exception | None
) -> None:
    """After a silent fallback, ONNX Runtime would write to GPU addresses as if they were host memory."""
    gpu.starts, gpu.refuses = False, refuses
    graph = parse_graph(recurrent_models.stacked("LSTM", 8, 2, 8), {"x": (2, 8, 8)})
    with pytest.raises(DeviceUnavailableError, match="gpu0: ONNX Runtime cannot start CUDA here"):
        PartitionExecutor(graph, alternate_layers(graph), devices)
    with pytest.raises(DeviceUnavailableError, match="gpu0: ONNX Runtime cannot start CUDA here"):
        OnnxModel(*_member(recurrent_models, tmp_path), devices[0])


def test_link_measurement_on_full_gpu_raises_out_of_memory(
    recurrent_models: ModuleType, devices: Devices, gpu: AbsentGpu, tmp_path: Path
) -> None:
    gpu.limit(64)
    with pytest.raises(OutOfMemoryError, match="out of memory"):
        measure_links(devices)


def test_binding_on_full_gpu_raises_out_of_memory(
    recurrent_models: ModuleType, devices: Devices, gpu: AbsentGpu
) -> None:
    graph = parse_graph(recurrent_models.stacked("LSTM", 8, 2, 8), {"x": (2, 8, 8)})
    with closing(PartitionExecutor(graph, alternate_layers(graph), devices)) as both:
        gpu.limit(gpu.held)
        with pytest.raises(OutOfMemoryError, match="bound to a GPU"):
            both.compute([np.ones((2, 8, 8), np.float32)])


def test_gpu_runs_are_enqueued_asynchronously(devices: Devices, whole: Any, gpu: AbsentGpu) -> None:
    """While the GPU is blocked, all runs are enqueued except the last, which depends on the CPU."""
    nodes = [
        helper.make_node("Tanh", ["x"], ["a"], name="first"),
        helper.make_node("Neg", ["a"], ["b"], name="core"),
        helper.make_node("Abs", ["a"], ["c"], name="second"),
        helper.make_node("Add", ["b", "c"], ["y"], name="last"),
    ]
    graph = parse_graph(_model(nodes, {"x": ["rows", 4]}, ["y"]), {"x": (3, 4)})
    x = next(batches(1, (3,), 4))
    with closing(
        PartitionExecutor(graph, OperatorPlacement({x.name: int(x.name == "core") for x in graph.operators}), devices)
    ) as both:
        both.compute([x])  # binds
        queued, ups = gpu.queued, len(gpu.up)
        with ThreadPoolExecutor(1) as thread, gpu.held_up():
            actual = thread.submit(both.compute, [-x])
            until(lambda: gpu.queued == queued + 2)
            until(lambda: len(gpu.up) == ups + 1)
            assert not actual.done()
            gpu.let_go()
            np.testing.assert_allclose(actual.result(60)[0], whole(graph.model).run(None, {"x": -x})[0], rtol=1e-6)
    assert gpu.queued == queued + 3
    assert not gpu.awaited


@pytest.mark.parametrize("at_once", [False, True])
def test_async_run_buffers_are_flushed(
    recurrent_models: ModuleType, devices: Devices, gpu: AbsentGpu, at_once: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """They are flushed periodically and before a session closes, even after failures (checked by the `gpu` fixture)."""
    graph = parse_graph(recurrent_models.stacked("LSTM", 8, 2, 8), {"x": (2, 8, 8)})
    changed = split_recurrent(graph, dict.fromkeys(splittable_operators(graph), 2))
    gpu.at_once = at_once
    monkeypatch.setattr(gpu_runs, "_FLUSH_INTERVAL", 16)
    with closing(PartitionExecutor(changed, alternate_layers(changed), devices)) as both:
        for x in batches(50, (2, 1), 8, 8):
            both.compute([x])
    assert 4 * 10 < gpu.left < 4 * 20
    if at_once:
        gpu.fails = True
        with (
            closing(PartitionExecutor(changed, alternate_layers(changed), devices)) as both,
            pytest.raises(RuntimeError),
        ):
            both.compute([np.ones((2, 8, 8), np.float32)])


def test_run_with_cpu_fallback_operator_is_synchronous(devices: Devices, whole: Any, gpu: AbsentGpu) -> None:
    gpu.host_only = {"Softplus"}
    nodes = [
        helper.make_node("Tanh", ["x"], ["a"], name="first"),
        helper.make_node("Neg", ["a"], ["b"], name="core"),
        helper.make_node("Softplus", ["b"], ["y"], name="last"),
    ]
    graph = parse_graph(_model(nodes, {"x": ["rows", 4]}, ["y"]), {"x": (3, 4)})
    with closing(
        PartitionExecutor(graph, OperatorPlacement({x.name: int(x.name == "core") for x in graph.operators}), devices)
    ) as both:
        for x in batches(3, (3,), 4):
            np.testing.assert_allclose(both.compute([x])[0], whole(graph.model).run(None, {"x": x})[0], rtol=1e-5)
    assert (gpu.queued, gpu.awaited) == (6, 3)


def test_runs_with_cpu_fallback_do_not_overlap(devices: Devices, whole: Any, gpu: AbsentGpu) -> None:
    """Runs of one session share the buffer for CPU outputs (checked by the `gpu` fixture)."""
    gpu.host_only = {"Softplus"}
    nodes = [
        helper.make_node("Neg", ["x"], ["a"], name="core"),
        helper.make_node("Softplus", ["a"], ["b"], name="first"),
        helper.make_node("Abs", ["x"], ["c"], name="core too"),
        helper.make_node("Softplus", ["c"], ["d"], name="second"),
        helper.make_node("Concat", ["b", "d"], ["y"], name="core last", axis=1),
    ]
    graph = parse_graph(_model(nodes, {"x": ["rows", 4]}, ["y"]), {"x": (3, 4)})
    order = tuple(node.name for node in nodes)
    placement = OperatorPlacement({name: int("core" in name) for name in order}, order)
    with closing(PartitionExecutor(graph, placement, devices)) as both:
        for x in batches(3, (3,), 4):
            np.testing.assert_allclose(both.compute([x])[0], whole(graph.model).run(None, {"x": x})[0], rtol=1e-5)
    assert gpu.queued == 6


@pytest.mark.parametrize("permitted", [True, False])
def test_transfers_use_pinned_memory_if_permitted(
    recurrent_models: ModuleType, whole: Any, devices: Devices, gpu: AbsentGpu, caplog: Any, permitted: bool
) -> None:
    gpu.stub.stub_let_pin(permitted)
    model = recurrent_models.stacked("GRU", 24, 2, 12)
    graph = parse_graph(model, {"x": (3, 12, 24)})
    changed = split_recurrent(graph, dict.fromkeys(splittable_operators(graph), 5))
    with closing(PartitionExecutor(changed, alternate_layers(changed), devices)) as both:
        for x in batches(2, (3, 1), 12, 24):
            both.compute([x])  # the first batches upload the constants
        gpu.clear()
        for x in batches(2, (3, 1), 12, 24):
            np.testing.assert_allclose(both.compute([x])[0], whole(model).run(None, {"x": x})[0], rtol=1e-5, atol=1e-6)
        assert list(gpu.crossed) and all(x.pinned == permitted for x in gpu.crossed)
    assert ("staging buffer: cuMemHostRegister_v2: CUDA_ERROR_NOT_PERMITTED" in caplog.text) != permitted
    del both
    assert not gpu.pinned, "the next owner of the memory may pin it"


def test_executor_can_be_used_from_another_thread(recurrent_models: ModuleType, devices: Devices, whole: Any) -> None:
    """Every thread must make the context current, including the one that frees the memory."""
    model = recurrent_models.stacked("GRU", 24, 2, 12)
    graph = parse_graph(model, {"x": (3, 12, 24)})
    with ThreadPoolExecutor(1) as opening, ThreadPoolExecutor(1) as computing:
        both = opening.submit(PartitionExecutor, graph, alternate_layers(graph), devices).result()
        with closing(both):
            for x in batches(3, (1, 3), 12, 24):
                (found,) = computing.submit(both.compute, [x]).result()
                np.testing.assert_allclose(found, whole(model).run(None, {"x": x})[0], rtol=1e-5, atol=1e-6)


def test_lost_gpu_exits_process_without_blocking_cpu(
    recurrent_models: ModuleType, devices: Devices, gpu: AbsentGpu
) -> None:
    """All later CUDA calls would fail, so only a new process can recover."""
    graph = parse_graph(recurrent_models.stacked("LSTM", 24, 3, 12), {"x": (2, 12, 24)})
    changed = split_recurrent(graph, dict.fromkeys(splittable_operators(graph), 3))
    x = np.ones((2, 12, 24), np.float32)
    with closing(PartitionExecutor(changed, alternate_layers(changed), devices)) as both:
        both.compute([x])
        gpu.lose()
        for _ in range(2):
            with pytest.raises(SystemExit, match=r"the GPU is lost: .*CUDA_ERROR_ILLEGAL_ADDRESS"):
                both.compute([x])


@pytest.mark.parametrize("fails_on", [0, 1])
def test_executor_survives_failed_batch(devices: Devices, gpu: AbsentGpu, fails_on: int) -> None:
    gpu.at_once = True
    nodes = [
        helper.make_node("Gather", ["table", "i"], ["rows"], name="look-up"),
        helper.make_node("Relu", ["rows"], ["a"], name="left"),
        helper.make_node("Neg", ["rows"], ["b"], name="right"),
        helper.make_node("Add", ["a", "b"], ["y"], name="sum"),
    ]
    table = {"table": np.arange(12, dtype=np.float32).reshape(3, 4)}
    graph = parse_graph(_model(nodes, {"i": ["rows"]}, ["y"], table, integers=("i",)), {"i": (2,)})
    other = 1 - fails_on
    placement = OperatorPlacement({"look-up": fails_on, "left": other, "right": fails_on, "sum": other})
    with closing(PartitionExecutor(graph, placement, devices)) as both:
        for _ in range(2):
            with pytest.raises(Exception, match=r"index|indices"):
                both.compute([np.array([0, 7], np.int32)])
            np.testing.assert_array_equal(both.compute([np.array([0, 2], np.int32)])[0], np.zeros((2, 4)))


def test_real_onnx_runtime_matches_fake_binding_behavior(whole: Any) -> None:
    """Checks the assumptions of `fake_gpu`, as far as a build without CUDA allows."""
    neg = _model([helper.make_node("Neg", ["x"], ["y"], name="n")], {"x": ["rows"]}, ["y"])
    session = whole(neg)
    memory = np.arange(8, dtype=np.float32)
    assert [place.name for place in session.get_input_memory_infos()] == ["Cpu"]
    recorded = onnxruntime.SessionOptions()
    recorded.add_session_config_entry("session.record_ep_graph_assignment_info", "1")
    recording = onnxruntime.InferenceSession(neg.SerializeToString(), recorded, providers=["CPUExecutionProvider"])
    assert [part.ep_name for part in recording.get_provider_graph_assignment_info()] == ["CPUExecutionProvider"]
    binding = session.io_binding()
    binding.bind_input("x", "cpu", 0, np.float32, (8,), memory.ctypes.data)
    with pytest.raises(RuntimeError, match="data transfer"):
        binding.bind_input("x", "cuda", 0, np.float32, (8,), memory.ctypes.data)
    found = np.zeros(8, np.float32)
    binding.bind_output("y", "cpu", 0, np.float32, (8,), found.ctypes.data)
    queued = make_run_callable(session, binding, asynchronous=True)
    for _ in range(2):
        memory += 1
        queued()
        np.testing.assert_array_equal(found, -memory)


def _member(
    models: ModuleType, folder: Path, wanted: Partition | None = None
) -> tuple[Member, Path, tuple[TensorSpec], tuple[TensorSpec]]:
    path = folder / "model.onnx"
    onnx.save(models.stacked("LSTM", 16, 2, 16), str(path))
    source = ModelSource(uri=path.as_uri(), format=ModelFormat.ONNX)
    x = TensorSpec(name="x", datatype=Datatype.FP32, shape=(16, 16))
    y = TensorSpec(name="y", datatype=Datatype.FP32, shape=(models.CLASSES,))
    return Member(name="m", model=source, partition=wanted), path, (x,), (y,)


def _model(
    nodes: list[onnx.NodeProto],
    inputs: dict[str, list[Any]],
    outputs: list[str],
    weights: dict[str, np.ndarray] | None = None,
    integers: tuple[str, ...] = (),
) -> onnx.ModelProto:
    def value(name: str, shape: list[Any] | None) -> onnx.ValueInfoProto:
        return helper.make_tensor_value_info(name, TensorProto.INT32 if name in integers else TensorProto.FLOAT, shape)

    graph = helper.make_graph(
        nodes,
        "made",
        [value(name, shape) for name, shape in inputs.items()],
        [value(name, None) for name in outputs],
        [numpy_helper.from_array(array, name) for name, array in (weights or {}).items()],
    )
    return helper.make_model(graph, opset_imports=[helper.make_opsetid("", 17)], ir_version=8)


@pytest.mark.parametrize("precision", ["FP32", "FP32Strict"])
def test_tf32_is_enabled_unless_precision_is_strict(
    recurrent_models: ModuleType, gpu: AbsentGpu, tmp_path: Path, precision: str
) -> None:
    path = tmp_path / "m.onnx"
    onnx.save(recurrent_models.stacked("LSTM", 4, 1, 2), str(path))
    member = Member(name="m", model=ModelSource(uri=path.as_uri(), format=ModelFormat.ONNX), precision=precision)
    x = TensorSpec(name="x", datatype=Datatype.FP32, shape=(2, 4))
    y = TensorSpec(name="y", datatype=Datatype.FP32, shape=(recurrent_models.CLASSES,))
    OnnxModel(member, path, (x,), (y,), DEVICE)
    assert gpu.told["use_tf32"] == (precision == "FP32")
