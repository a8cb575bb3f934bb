"""Profiles the members that run on a GPU as modules of a saved program.

Loading the program takes longer than measuring a module, so one process measures all members of a request, and folds
of one architecture share a measurement. A cell's memory is that of its weights, of all graphs that its cache may admit,
and of one eager call.
"""

from __future__ import annotations

import math
import time
from collections.abc import Hashable, Iterator, Mapping, Sequence
from multiprocessing.connection import Connection
from pathlib import Path
from typing import TYPE_CHECKING

from ensemble_runtime.commands.messages.profiles import MemberCost, MemberRecord, ProfileIdentity, ProfilingProgress
from ensemble_runtime.commands.messages.profiling import ProfileRequest
from ensemble_runtime.commands.profiling.processes import GpuMemoryMeter, MeasuringProcess
from ensemble_runtime.config import Device, Member
from ensemble_runtime.config.capacity.batch_sizes import find_largest_useful_size
from ensemble_runtime.config.transforms.spec import list_transform_files
from ensemble_runtime.config.verification import SAMPLES_KEY
from ensemble_runtime.data.storage.cache import FetchedModel, fetch, fetch_member
from ensemble_runtime.models.backends.checks import is_out_of_memory

if TYPE_CHECKING:
    from ensemble_runtime.models.modules.runner import ModuleRunner
    from ensemble_runtime.models.modules.trees import Tree
    from ensemble_runtime.programs.calls.module_loading import HostedModule

_SAMPLE_SECONDS = 0.05
_MIN_RUNS = 2


def profile_modules(
    request: ProfileRequest, cache: Path, pins: Mapping[str, str]
) -> Iterator[MemberRecord | ProfilingProgress]:
    """Like `profiler.profile`, for a request with a `program`; see `profile_transforms` for `pins`."""
    program = request.program
    assert program is not None
    sources = list_transform_files(program.transforms)
    if program.verification is not None:
        sources[SAMPLES_KEY] = program.verification.source
    files = {}
    for key, source in sources.items():
        files[key] = fetch(source.model_copy(update={"sha256": source.sha256 or pins.get(source.uri)}), cache)
    # A spawned process receives pickled copies, so this process keeps the leases.
    unleased = {key: file.without_lease() for key, file in files.items()}

    total = len(request.members) * len(request.devices)
    for number, device in enumerate(request.devices):
        process = MeasuringProcess(request.members[0], device, _measure_members, request, device, unleased)
        try:
            for done, member in enumerate(request.members, number * len(request.members) + 1):
                digest = member.digest or fetch_member(member, cache).sha256
                identity = ProfileIdentity(digest=digest, deviceType=device.type, precision=member.precision.value)
                costs: list[MemberCost] = process.receive("running the program's modules")
                for cost in costs:
                    yield {**identity, **cost}
                yield ProfilingProgress(member=member.name, deviceType=device.type, batchSize=0, done=done, total=total)
        finally:
            process.end()


def _measure_members(
    pipe: Connection, request: ProfileRequest, device: Device, files: Mapping[str, FetchedModel]
) -> None:
    """Send the costs of each member. This runs in a process that is bound to the GPU."""
    import torch

    from ensemble_runtime.programs.calls.module_loading import load_modules

    assert request.program is not None
    meter = GpuMemoryMeter(device).begin()
    modules = load_modules(request.program, files, [member.name for member in request.members])
    # The rest is the context with its kernels, and whatever else the program keeps on the GPU.
    weight_bytes = sum(hosted.weight_bytes for hosted in modules.values())
    shared_bytes = max(0, meter.peak_bytes() - weight_bytes)
    measured: dict[Hashable, list[MemberCost]] = {}
    for member in request.members:
        hosted = modules[member.name]
        key = (hosted.describe_architecture(), member.precision)
        if key not in measured:
            measured[key] = list(_measure_sizes(hosted, member, request.batch_sizes, shared_bytes))
            torch.cuda.empty_cache()
        pipe.send(measured[key])


def _measure_sizes(
    hosted: HostedModule, member: Member, sizes: Sequence[int], shared_bytes: int
) -> Iterator[MemberCost]:
    """Yield the cost of each useful size that fits the GPU. The smallest one must fit."""
    example = hosted.list_examples()[0]
    call_rows = max(1, example.count_rows())
    can_batch = can_share_batches(hosted.create_runner(member, max(sizes)), example)

    seconds: dict[int, float] = {}
    by_rows: dict[int, tuple[float, int]] = {}
    for size in sorted(sizes):
        rows = max(size, call_rows) if can_batch else call_rows
        try:
            if rows not in by_rows:
                batch = example if rows == call_rows else example.repeat_first_row(rows)
                by_rows[rows] = measure_batch(hosted.create_runner(member, rows), batch)
        except Exception as error:  # the module may raise anything
            if not seconds or not is_out_of_memory(error):
                raise
            return
        batch_seconds, working_bytes = by_rows[rows]
        seconds[size] = batch_seconds * size / rows
        yield MemberCost(
            batchSize=size,
            seconds=seconds[size],
            memoryBytes=shared_bytes + hosted.weight_bytes + working_bytes,
            baselineBytes=0,
            contextBytes=shared_bytes,
        )
        if size >= find_largest_useful_size(seconds):
            return


def can_share_batches(runner: ModuleRunner, example: Tree) -> bool:
    """Return whether an executor would join calls such as this one."""
    with runner.use_stream():
        runner.call_eagerly(example)
        runner.test_rows(example)
    return bool(runner.get_traits(example).has_independent_rows)


def measure_batch(runner: ModuleRunner, batch: Tree) -> tuple[float, int]:
    """Return the seconds of a batch that is on the GPU, and the bytes that its cell needs beside the weights."""
    import torch

    with runner.use_stream():
        batch = batch.with_tensors(runner.convention.convert(batch.tensors, "cuda"))
        allocated_bytes = torch.cuda.memory_allocated()
        torch.cuda.reset_peak_memory_stats()
        expected = runner.call_eagerly(batch)
        eager_bytes = torch.cuda.max_memory_allocated() - allocated_bytes
        runner.capture(batch, expected)
        runner.captures_on_demand = False
        torch.cuda.synchronize()
        started = time.perf_counter()
        runs = 0
        while runs < _MIN_RUNS or time.perf_counter() - started < _SAMPLE_SECONDS:
            runner.launch(batch)
            torch.cuda.synchronize()
            runs += 1
    seconds = (time.perf_counter() - started) / runs
    assert runner.graphs is not None
    graph_bytes = runner.graphs.limit_bytes if math.isfinite(runner.graphs.limit_bytes) else 0
    return seconds, int(graph_bytes + eager_bytes)
