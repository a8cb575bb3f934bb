"""Chrion's experiment: recurrent models that are partitioned over a GPU and a core, for latency or for GPU memory."""

from __future__ import annotations

import gc
import os
from collections.abc import Callable, Sequence
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import numpy as np
import onnx
from numpy.typing import NDArray

from benchmarks.papers.experiment import Experiment, Measurement, compute_difference
from benchmarks.papers.gpu_processes import measure_call_latency
from benchmarks.papers.machine import uses_stub_driver
from benchmarks.papers.parts import CORE_ALONE, GPU_ALONE, LATENCY_PARTITION, MEMORY_PARTITION, MEMORY_SLOWDOWN
from benchmarks.partition.recurrent_models import CLASSES, branches, encoder_decoder, stacked
from ensemble_runtime.commands.profiling.processes import GpuMemoryMeter
from ensemble_runtime.config import (
    Datatype,
    Device,
    DeviceKind,
    Member,
    ModelFormat,
    ModelSource,
    Partition,
    PartitionObjective,
    TensorSpec,
)
from ensemble_runtime.models.backends.onnx.model import OnnxModel
from ensemble_runtime.models.devices.binding import bind, release_cores
from ensemble_runtime.models.devices.discovery import discover
from ensemble_runtime.models.partition.execute.executor import PartitionExecutor
from ensemble_runtime.models.partition.graph import parse_graph
from ensemble_runtime.models.partition.planning import CostModel, PartitionPlan, choose_plan, measure_variants
from ensemble_runtime.models.partition.schedule import SCARCE
from ensemble_runtime.models.partition.search import NoScheduleError

MODELS: dict[str, Callable[[], onnx.ModelProto]] = {
    "GRU 2 x 64, 16 steps": lambda: stacked("GRU", 64, 2, 16),
    "LSTM 2 x 256": lambda: stacked("LSTM", 256, 2, 64),
    "4 LSTM branches of 256": lambda: branches("LSTM", 256, 4, 64),
    "LSTM 2 x 256, 256 steps": lambda: stacked("LSTM", 256, 2, 256),
    "LSTM 8 x 256": lambda: stacked("LSTM", 256, 8, 64),
    "GRU 4 x 512": lambda: stacked("GRU", 512, 4, 64),
    "BiLSTM 2 x 512": lambda: stacked("LSTM", 512, 2, 64, both=True),
    "Seq2seq LSTM 2 x 256": lambda: encoder_decoder("LSTM", 256, 2, 64),
    "LSTM 8 x 1024": lambda: stacked("LSTM", 1024, 8, 64),
    "LSTM 4 x 2048": lambda: stacked("LSTM", 2048, 4, 64),
}
"""The names have the layers and the hidden units."""
_MIB = 2**20


@dataclass(frozen=True)
class Timing:
    milliseconds: float
    """The median latency."""
    output: NDArray[np.generic]
    gpu_bytes: int
    """The growth of the process's GPU memory since before the model was loaded."""


def run(experiment: Experiment) -> None:
    """Measure each model on the first GPU, on the last core, and in both partitions."""
    devices = discover()
    gpu = next(device for device in devices if device.kind is DeviceKind.GPU)
    cores = [device for device in devices if device.kind is DeviceKind.CPU]
    if len(cores) < 2:
        raise RuntimeError("cores: got 1, expected one for the GPU's process and one for the partition")
    bind(gpu)
    release_cores(gpu, cores[-1])

    for index, name in enumerate(list(MODELS)[: experiment.scale.recurrent_models]):
        with experiment.attempt(name, GPU_ALONE):
            comparison = Comparison(experiment, name, gpu, cores[-1])
            if index == 0:  # the CUDA context must not count as the first model's memory
                comparison.time_whole(gpu)
            comparison.measure()


class Comparison:
    """The variants of one model."""

    def __init__(self, experiment: Experiment, name: str, gpu: Device, core: Device) -> None:
        self._experiment = experiment
        self._name = name
        self._gpu = gpu
        self._core = core
        self._model = MODELS[name]()
        _, steps, features = self._model.graph.input[0].type.tensor_type.shape.dim
        self._row = np.random.default_rng(0).standard_normal((1, steps.dim_value, features.dim_value), np.float32)

    def measure(self) -> None:
        """Record all four variants."""
        on_core = self.time_whole(self._core)
        on_gpu = self.time_whole(self._gpu)
        self._record(GPU_ALONE, on_gpu, on_core)
        self._experiment.record(Measurement(self._name, CORE_ALONE, on_core.milliseconds))

        costs = CostModel((self._gpu, self._core))
        variants = None
        objectives = {
            LATENCY_PARTITION: Partition(objective=PartitionObjective.LATENCY),
            MEMORY_PARTITION: Partition(
                objective=PartitionObjective.MEMORY, latency_ms=MEMORY_SLOWDOWN * on_gpu.milliseconds
            ),
        }
        for variant, objective in objectives.items():
            with self._experiment.attempt(self._name, variant):
                variants = variants or measure_variants(parse_graph(self._model, {"x": self._row.shape}), costs)
                try:
                    plan = choose_plan(variants, objective, costs, chart=False)
                except NoScheduleError as error:  # this is a result, and not a fault
                    self._experiment.record(Measurement(self._name, variant, details={"notes": str(error)}))
                else:
                    self._record(variant, self._time_partition(plan), on_core, plan)

    def time_whole(self, device: Device) -> Timing:
        """Run the unpartitioned model with ONNX Runtime."""
        path = self._save_model()
        member = Member(name="model", model=ModelSource(uri=path.as_uri(), format=ModelFormat.ONNX))
        inputs = (TensorSpec(name="x", datatype=Datatype.FP32, shape=self._row.shape[1:]),)
        outputs = (TensorSpec(name="y", datatype=Datatype.FP32, shape=(CLASSES,)),)
        meter = self._start_meter()
        affinity = os.sched_getaffinity(0)
        os.sched_setaffinity(0, device.cores or affinity)
        try:
            return self._time(OnnxModel(member, path, inputs, outputs, device).predict, meter)
        finally:
            os.sched_setaffinity(0, affinity)

    def _save_model(self) -> Path:
        path = self._experiment.folder / "recurrent.onnx"
        onnx.save(self._model, path)
        return path

    def _time_partition(self, plan: PartitionPlan) -> Timing:
        choice = plan.choice
        meter = self._start_meter()
        with closing(PartitionExecutor(choice.variant.graph, choice.placement, (self._gpu, self._core))) as executor:
            return self._time(executor.compute, meter)

    def _time(self, compute: Callable[..., Sequence[NDArray[np.generic]]], meter: GpuMemoryMeter) -> Timing:
        output = compute([self._row])[0].copy()
        seconds = measure_call_latency(partial(compute, [self._row]), self._experiment.scale.seconds / 5)
        return Timing(1e3 * seconds, output, meter.peak_bytes())

    def _start_meter(self) -> GpuMemoryMeter:
        gc.collect()  # the sessions of the previous variant
        return GpuMemoryMeter(self._gpu).begin()

    def _record(self, variant: str, timing: Timing, reference: Timing, plan: PartitionPlan | None = None) -> None:
        details = {"GPU MiB by NVML": f"{timing.gpu_bytes / _MIB:.0f}"}
        predicted = None
        difference: float | None = compute_difference(timing.output, reference.output)
        if plan is not None:
            details |= _describe_partition(plan)
            predicted = 1e3 * plan.choice.schedule.makespan
            if SCARCE in plan.choice.schedule.device and uses_stub_driver(os.environ):
                # A partition calls ONNX Runtime's native session, where the stub's kernels do nothing.
                difference = None
                details["notes"] = "not compared: the stub driver computes no outputs for a partition"
        self._experiment.record(Measurement(self._name, variant, timing.milliseconds, predicted, difference, details))


def _describe_partition(plan: PartitionPlan) -> dict[str, str]:
    schedule = plan.choice.schedule
    details = {"groups on the GPU": f"{list(schedule.device).count(SCARCE)} of {len(schedule.device)}"}
    gpu_alone = plan.baselines[SCARCE]
    if gpu_alone is not None:
        saved = 1 - schedule.scarce_bytes / gpu_alone.schedule.scarce_bytes
        details["planned memory saving"] = f"{saved:.1%}"
    return details
