"""Members and checks that the tests share between a real GPU and the CUDA stubs.

torch is imported only when a member needs it, because the process must be bound to its GPU first.
"""

from __future__ import annotations

import mmap
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path

import numpy as np
import onnx
import onnxruntime
from onnx import TensorProto, helper, numpy_helper

from ensemble_runtime.config import IN_FLIGHT, Device, RuntimeConfig
from ensemble_runtime.models.backends.checks import warm_up
from ensemble_runtime.models.devices.cuda import CudaContext, DeviceBuffer, MemoryCopy
from ensemble_runtime.models.engines.batch_adapter import BatchAdapter, FusedSums, Rows, allocate_shared_table
from ensemble_runtime.models.engines.cuda.executor import BatchExecutor
from ensemble_runtime.models.engines.cuda.fused import GpuFusedModel
from ensemble_runtime.models.engines.cuda.memory import DeviceInputs
from ensemble_runtime.models.engines.cuda.streams import StreamExecutor, create_stream_executor, padded_sizes
from ensemble_runtime.models.engines.fusion import group
from ensemble_runtime.models.engines.guard import unwrap_engine
from ensemble_runtime.models.members.fusion import fusion_candidates
from ensemble_runtime.models.members.loader import load_member
from support.engines import build_with

LARGEST, ROWS, CLASSES = 6, 32, 3
FORMATS = {"onnx": "ONNX", "pt": "TorchScript", "pt2": "TorchExport"}
SMALL, LARGE = 1, 2500
"""Image widths that give rows of 8 bytes and of 20,000 bytes."""


def stream_executor(
    adapter: BatchAdapter, uploads: DeviceInputs, sizes: Sequence[int], *, graphs: bool = True
) -> StreamExecutor:
    """Build the adapter's model with a stream engine, without autotuning."""
    model = unwrap_engine(adapter.model)
    name = f"{model.framework}.stream.{'cuda-graph' if graphs else 'eager'}"
    return create_stream_executor(adapter, uploads, sizes, build_with(name, model))


class Member:
    """A float convolution and linear layer with UINT8 input, and an input table like the arena's."""

    def __init__(
        self, folder: Path, suffix: str, width: int, device: Device, seed: int = 0, *, overflowing: bool = False
    ) -> None:
        """Save and load the model. The inputs depend only on the width, and the weights also on the seed.

        An `overflowing` member returns infinity for all but black images.
        """
        rng = np.random.default_rng(seed)
        kernel = rng.normal(size=(2, 1, 3, 3)).astype(np.float32)
        matrix = rng.normal(size=(16 * width, CLASSES)).astype(np.float32)
        if overflowing:
            kernel, matrix = np.abs(kernel), np.abs(matrix) * np.float32(3e35 / width)
        path = folder / f"member-{width}-{seed}.{suffix}"
        plain = save_onnx(folder / f"member-{width}-{seed}.onnx", kernel, matrix)
        if suffix != "onnx":
            save_torch(path, kernel, matrix)
        config = RuntimeConfig.model_validate(
            {
                "name": "e",
                "members": [
                    {
                        "name": f"{suffix}-{seed}",
                        "model": {"uri": path.as_uri(), "format": FORMATS[suffix]},
                        "precision": "FP32Strict",
                    }
                ],
                "inputs": [{"name": "x", "datatype": "UINT8", "shape": [1, 8, width]}],
                "outputs": [{"name": "y", "datatype": "FP32", "shape": [CLASSES]}],
                "devices": [device.model_dump()],
                "cells": [{"device": device.name, "member": f"{suffix}-{seed}", "batchSize": LARGEST}],
            }
        )
        (self.member,), self.inputs, self.outputs = config.members, config.inputs, config.outputs
        self.x = allocate_shared_table(self.inputs[0], ROWS)
        self.x[...] = np.random.default_rng(1).integers(0, 255, self.x.shape)
        session = onnxruntime.InferenceSession(str(plain), providers=["CPUExecutionProvider"])
        self.expected = session.run(None, {"x": self.x.astype(np.float32)})[0]
        self.path, self.device = path, device
        self.model = load_member(self.member, path, self.inputs, self.outputs, device)

    def adapter(self, x: np.ndarray | None = None) -> BatchAdapter:
        """Return an adapter with its own output table."""
        table = self.x if x is None else x
        return BatchAdapter(
            self.member.name, self.model, [table], [np.zeros((ROWS, CLASSES), np.float32)], self.outputs
        )

    def executor(self, adapter: BatchAdapter, uploads: DeviceInputs, *, graphs: bool = True) -> StreamExecutor:
        """Return a stream executor."""
        return stream_executor(adapter, uploads, padded_sizes(LARGEST), graphs=graphs)

    def check(self, adapter: BatchAdapter, rows: Rows) -> None:
        """Assert that the output table holds the expected values for these rows."""
        scale = np.abs(self.expected).max()
        np.testing.assert_allclose(adapter.outputs[0][rows], self.expected[rows], rtol=0, atol=1e-4 * scale)


class GpuGroup:
    """A fusion group of members with one format and different weights."""

    def __init__(
        self,
        folder: Path,
        suffix: str,
        width: int,
        device: Device,
        before: Callable[[], object] = lambda: None,
        overflowing: int | None = None,
        keep_members: bool = True,
    ) -> None:
        """Create three members, with an output table each and one for their mean.

        `before` is called before each fusion engine is built. `overflowing` is the index of a member that overflows.
        """
        count = 3
        self.members = [
            Member(folder, suffix, width, device, seed, overflowing=seed == overflowing) for seed in range(count)
        ]
        first = self.members[0]
        members, models = [each.member for each in self.members], [each.model for each in self.members]
        for member, model in zip(members, models, strict=True):
            warm_up(member.name, model, first.inputs, first.outputs, LARGEST)
        paths = [each.path for each in self.members]
        candidates = fusion_candidates(group.FusionGroup(members, models, paths, first.inputs, first.outputs, device))
        self.model = GpuFusedModel(
            members,
            models,
            [replace(each, build=lambda each=each: (before(), each.build())[1]) for each in candidates],
            keep_members=keep_members,
        )
        results = [np.full((ROWS, CLASSES), np.nan, np.float32) for _ in members]
        self.mean = np.full((ROWS, CLASSES), np.nan, np.float32)
        sums = FusedSums([tuple((place, 1 / count) for place in range(count))], [self.mean])
        self.adapter = BatchAdapter("fold", self.model, [first.x], results, first.outputs * count, None, sums)

    def executor(self) -> BatchExecutor:
        """Return the executor that autotuning selects."""
        first = self.members[0]
        return self.model.select_executor(first.inputs, self.adapter, LARGEST, DeviceInputs(CudaContext(), [first.x]))

    def check(self, rows: Rows) -> None:
        """Assert the outputs of all members and their mean for these rows, then clear them."""
        self.check_mean(rows)
        for member, results in zip(self.members, self.adapter.outputs, strict=True):
            scale = np.abs(member.expected).max()
            np.testing.assert_allclose(results[rows], member.expected[rows], rtol=0, atol=1e-4 * scale)
            results[...] = np.nan

    def check_mean(self, rows: Rows) -> None:
        """Assert the mean for these rows, then clear it."""
        expected = np.mean([member.expected for member in self.members], axis=0)
        np.testing.assert_allclose(self.mean[rows], expected[rows], rtol=0, atol=1e-4 * np.abs(expected).max())
        self.mean[...] = np.nan


def check_group(gpu_group: GpuGroup, executor: BatchExecutor) -> None:
    """Check overlapping batches, and a direct call of the model, as is made after a failed batch."""
    batches: list[Rows] = [slice(0, 6), [7, 9, 30], slice(8, 9)]
    begun = [executor.begin(rows, request_ids(rows, 100 * i)) for i, rows in enumerate(batches)]
    for finish in [queue() for queue in begun]:
        assert finish() is None
    gpu_group.check([*range(10), 30][:6])
    executor.begin([1, 2, 20], request_ids([1, 2, 20], 900))()()
    gpu_group.check([1, 2, 20])
    gpu_group.adapter.compute([4, 5])
    gpu_group.check([4, 5])
    executor.begin([8, 9, 21], request_ids([8, 9, 21], 1000), individually=False)()()
    gpu_group.check_mean([8, 9, 21])


def check_heap_neighbor() -> None:
    """Check that an array can be uploaded although it begins in the last page of a table on the heap."""
    cuda = CudaContext()
    table, neighbor = np.split(np.zeros((2, 3 * mmap.PAGESIZE + 1), np.uint8), 2)
    uploads = DeviceInputs(cuda, [table])
    uploads.allocate()
    buffer = DeviceBuffer(cuda, neighbor.nbytes)
    uploads.stream.upload(MemoryCopy(buffer.address, neighbor.ctypes.data, neighbor.nbytes))
    uploads.stream.synchronize()


def save_onnx(path: Path, kernel: np.ndarray, matrix: np.ndarray) -> Path:
    graph = helper.make_graph(
        [
            helper.make_node("Conv", ["x", "kernel"], ["convolved"], pads=[1, 1, 1, 1]),
            helper.make_node("Flatten", ["convolved"], ["flat"]),
            helper.make_node("MatMul", ["flat", "matrix"], ["y"]),
        ],
        "member",
        [helper.make_tensor_value_info("x", TensorProto.FLOAT, ["rows", 1, 8, len(matrix) // 16])],
        [helper.make_tensor_value_info("y", TensorProto.FLOAT, ["rows", CLASSES])],
        [numpy_helper.from_array(kernel, "kernel"), numpy_helper.from_array(matrix, "matrix")],
    )
    onnx.save(helper.make_model(graph, opset_imports=[helper.make_opsetid("", 17)], ir_version=8), path)
    return path


def save_torch(path: Path, kernel: np.ndarray, matrix: np.ndarray) -> None:
    import torch

    convolution = torch.nn.Conv2d(1, 2, 3, padding=1, bias=False)
    linear = torch.nn.Linear(*matrix.shape, bias=False)
    convolution.weight.data, linear.weight.data = torch.from_numpy(kernel), torch.from_numpy(matrix.T.copy())
    net, example = (
        torch.nn.Sequential(convolution, torch.nn.Flatten(), linear).eval(),
        torch.ones(2, 1, 8, len(matrix) // 16),
    )
    if path.suffix == ".pt":
        torch.jit.trace(net, example).save(str(path))
    else:
        rows = torch.export.Dim("rows", max=4096)
        torch.export.save(torch.export.export(net, (example,), dynamic_shapes=({0: rows},)), path)


def request_ids(rows: Rows, first: int = 0) -> np.ndarray:
    """Return a distinct request ID for each row."""
    count = rows.stop - rows.start if isinstance(rows, slice) else len(rows)
    return np.arange(first, first + count)


def check_batches(member: Member, adapter: BatchAdapter, executor: BatchExecutor) -> None:
    """Check overlapping batches of adjacent and scattered rows of several sizes."""
    batches: list[Rows] = [slice(0, 6), [7, 9, 30], np.array([1, 3, 20, 21]), slice(8, 9), [5], slice(26, 32)]
    results = adapter.outputs[0]
    for begin in range(0, len(batches), IN_FLIGHT):
        now = batches[begin : begin + IN_FLIGHT]
        begun = [executor.begin(rows, request_ids(rows, 100 * begin + 10 * i)) for i, rows in enumerate(now)]
        for rows, finish in zip(now, [queue() for queue in begun], strict=True):
            results[...] = np.nan
            assert finish() is None
            member.check(adapter, rows)
            assert np.isnan(results).sum() == CLASSES * (ROWS - len(results[rows])), "rows of others were written"


def check_sharing(members: Sequence[Member], uploads: DeviceInputs, x: np.ndarray) -> None:
    """Check that members share uploaded rows until another request reuses their place."""
    adapters = [member.adapter(x) for member in members]
    executors = [member.executor(adapter, uploads) for member, adapter in zip(members, adapters, strict=True)]
    rows, before = slice(4, 9), x.copy()
    for turn, (member, adapter, executor) in enumerate(zip(members, adapters, executors, strict=True)):
        executor.begin(rows, request_ids(rows))()()
        member.check(adapter, rows)
        if not turn:
            x[rows] = 0  # the host copy must not be read again
    for member, adapter, executor in zip(members, adapters, executors, strict=True):
        x[rows] = before[:5]
        executor.begin(rows, request_ids(rows, 50))()()
        np.testing.assert_allclose(
            adapter.outputs[0][rows], member.expected[:5], atol=1e-4 * np.abs(member.expected).max()
        )
    x[...] = before
