"""Members whose batches go over a GPU, and what has to hold on any: one that is there, and one that is not.

torch is imported only where a member needs it: a process has to be bound to its GPU before.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path

import numpy as np
import onnx
import onnxruntime
from onnx import TensorProto, helper, numpy_helper

from ensemble_runtime.backends.checks import warm_up
from ensemble_runtime.config import IN_FLIGHT, Device, RuntimeConfig
from ensemble_runtime.devices.cuda import CudaContext
from ensemble_runtime.engines.batch_adapter import BatchAdapter, Rows
from ensemble_runtime.engines.cuda.executor import BatchExecutor
from ensemble_runtime.engines.cuda.fused import GpuFusedModel
from ensemble_runtime.engines.cuda.memory import DeviceInputs
from ensemble_runtime.engines.cuda.streams import StreamExecutor, StreamTarget, padded_sizes
from ensemble_runtime.engines.fusion import group
from ensemble_runtime.engines.fusion.sums import FusedSums
from ensemble_runtime.members.fusion import fusion_candidates
from ensemble_runtime.members.loader import load_member
from support.engines import build_with

LARGEST, ROWS, CLASSES = 6, 32, 3
FORMATS = {"onnx": "ONNX", "pt": "TorchScript", "pt2": "TorchExport"}
SMALL, LARGE = 1, 2500
"""Widths of images: of 8 bytes a row, and of 20,000."""


def stream_executor(
    adapter: BatchAdapter, uploads: DeviceInputs, sizes: Sequence[int], *, graphs: bool = True
) -> StreamExecutor:
    """Build the adapter's model with a stream engine, without autotuning."""
    name = f"{adapter.model.framework}.stream.{'cuda-graph' if graphs else 'eager'}"
    return build_with(name, StreamTarget(adapter, uploads)).create_executor(sizes)


class Member:
    """A convolution and a matrix, which compute in fractions and are given bytes, with a table as the arena's."""

    def __init__(
        self, folder: Path, suffix: str, width: int, device: Device, seed: int = 0, *, dazzled: bool = False
    ) -> None:
        """In one of the formats; members of a width have one table, and those of a seed answer alike.

        One that is `dazzled` answers infinity but to dark images.
        """
        rng = np.random.default_rng(seed)
        kernel = rng.normal(size=(2, 1, 3, 3)).astype(np.float32)
        matrix = rng.normal(size=(16 * width, CLASSES)).astype(np.float32)
        if dazzled:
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
        self.x = np.random.default_rng(1).integers(0, 255, (ROWS, 1, 8, width)).astype(np.uint8)
        on_cores = onnxruntime.InferenceSession(str(plain), providers=["CPUExecutionProvider"])
        self.right = on_cores.run(None, {"x": self.x.astype(np.float32)})[0]
        self.path, self.device = path, device
        self.model = load_member(self.member, path, self.inputs, self.outputs, device)

    def adapter(self, x: np.ndarray | None = None) -> BatchAdapter:
        """To a table of answers of its own."""
        table = self.x if x is None else x
        return BatchAdapter(
            self.member.name, self.model, [table], [np.zeros((ROWS, CLASSES), np.float32)], self.outputs
        )

    def way(self, adapter: BatchAdapter, uploads: DeviceInputs, *, graphs: bool = True) -> StreamExecutor:
        """In streams."""
        return stream_executor(adapter, uploads, padded_sizes(LARGEST), graphs=graphs)

    def check(self, adapter: BatchAdapter, rows: Rows) -> None:
        """Whether the answers to these rows are there."""
        scale = np.abs(self.right).max()
        np.testing.assert_allclose(adapter.outputs[0][rows], self.right[rows], rtol=0, atol=1e-4 * scale)


class Fold:
    """Members of one format that differ in their weights, as a cell computes them."""

    def __init__(
        self,
        folder: Path,
        suffix: str,
        width: int,
        device: Device,
        before: Callable[[], object] = lambda: None,
        dazzled: int | None = None,
    ) -> None:
        """Three, with tables of answers of their own, and one of their mean.

        `before` is called before they are opened as one model; one may be `dazzled`.
        """
        count = 3
        self.members = [Member(folder, suffix, width, device, seed, dazzled=seed == dazzled) for seed in range(count)]
        first = self.members[0]
        members, models = [each.member for each in self.members], [each.model for each in self.members]
        for member, model in zip(members, models, strict=True):
            warm_up(member.name, model, first.inputs, first.outputs, LARGEST)
        paths = [each.path for each in self.members]
        ways = fusion_candidates(group.FusionGroup(members, models, paths, first.inputs, first.outputs, device))
        self.model = GpuFusedModel(
            members, models, [replace(each, build=lambda each=each: (before(), each.build())[1]) for each in ways]
        )
        answers = [np.full((ROWS, CLASSES), np.nan, np.float32) for _ in members]
        self.mean = np.full((ROWS, CLASSES), np.nan, np.float32)
        sums = FusedSums([tuple((place, 1 / count) for place in range(count))], [self.mean])
        self.adapter = BatchAdapter("fold", self.model, [first.x], answers, first.outputs * count, None, sums)

    def way(self) -> BatchExecutor:
        """The quickest."""
        first = self.members[0]
        return self.model.select_executor(first.inputs, self.adapter, LARGEST, DeviceInputs(CudaContext(), [first.x]))

    def check(self, rows: Rows) -> None:
        """Whether the answers of all members to these rows are there, and their mean; they are taken away."""
        self.check_mean(rows)
        for member, answers in zip(self.members, self.adapter.outputs, strict=True):
            scale = np.abs(member.right).max()
            np.testing.assert_allclose(answers[rows], member.right[rows], rtol=0, atol=1e-4 * scale)
            answers[...] = np.nan

    def check_mean(self, rows: Rows) -> None:
        """Whether it is there; it is taken away."""
        right = np.mean([member.right for member in self.members], axis=0)
        np.testing.assert_allclose(self.mean[rows], right[rows], rtol=0, atol=1e-4 * np.abs(right).max())
        self.mean[...] = np.nan


def check_fold(fold: Fold, way: BatchExecutor) -> None:
    """Several batches at once, and some by the model itself, as after one that has failed."""
    batches: list[Rows] = [slice(0, 6), [7, 9, 30], slice(8, 9)]
    begun = [way.begin(rows, numbers(rows, 100 * i)) for i, rows in enumerate(batches)]
    for finish in [queue() for queue in begun]:
        assert finish() is None
    fold.check([*range(10), 30][:6])
    way.begin([1, 2, 20], numbers([1, 2, 20], 900))()()
    fold.check([1, 2, 20])
    fold.adapter.compute([4, 5])
    fold.check([4, 5])
    way.begin([8, 9, 21], numbers([8, 9, 21], 1000), individually=False)()()
    fold.check_mean([8, 9, 21])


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


def numbers(rows: Rows, first: int = 0) -> np.ndarray:
    """A request for each row."""
    count = rows.stop - rows.start if isinstance(rows, slice) else len(rows)
    return np.arange(first, first + count)


def check_batches(member: Member, adapter: BatchAdapter, way: BatchExecutor) -> None:
    """Several are computed before the first is awaited, adjacent rows and scattered ones, of any number."""
    batches: list[Rows] = [slice(0, 6), [7, 9, 30], np.array([1, 3, 20, 21]), slice(8, 9), [5], slice(26, 32)]
    answers = adapter.outputs[0]
    for begin in range(0, len(batches), IN_FLIGHT):
        now = batches[begin : begin + IN_FLIGHT]
        begun = [way.begin(rows, numbers(rows, 100 * begin + 10 * i)) for i, rows in enumerate(now)]
        for rows, finish in zip(now, [queue() for queue in begun], strict=True):
            answers[...] = np.nan
            assert finish() is None
            member.check(adapter, rows)
            assert np.isnan(answers).sum() == CLASSES * (ROWS - len(answers[rows])), "rows of others were written"


def check_sharing(members: Sequence[Member], uploads: DeviceInputs, x: np.ndarray) -> None:
    """Rows that one member's batch has brought are there for the others', until their place is another request's."""
    adapters = [member.adapter(x) for member in members]
    ways = [member.way(adapter, uploads) for member, adapter in zip(members, adapters, strict=True)]
    rows, before = slice(4, 9), x.copy()
    for turn, (member, adapter, way) in enumerate(zip(members, adapters, ways, strict=True)):
        way.begin(rows, numbers(rows))()()
        member.check(adapter, rows)
        if not turn:
            x[rows] = 0  # on the host: it is not read there again
    for member, adapter, way in zip(members, adapters, ways, strict=True):
        x[rows] = before[:5]
        way.begin(rows, numbers(rows, 50))()()
        np.testing.assert_allclose(adapter.outputs[0][rows], member.right[:5], atol=1e-4 * np.abs(member.right).max())
    x[...] = before
