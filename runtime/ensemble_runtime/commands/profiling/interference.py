"""Measures the interference of two members on one device: their combined throughput relative to running alone.

Each member has its own process, as in serving. A CPU set runs one batch at a time, so the two alternate batch by batch,
and the cost is cache pollution and context switches. A GPU can overlap batches, so there both run freely. Interference
varies with the state of the machine, so the pair is measured alone and together in several rounds. Other CPU sets stay
idle, because the profiles already include their effect.
"""

from __future__ import annotations

import multiprocessing
import statistics
import time
from collections.abc import Callable, Iterator, Sequence
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

from ensemble_runtime.commands.messages.profiling import Interference, PairsRequest
from ensemble_runtime.commands.profiling.processes import MeasuringProcess, import_libraries, wait_for_messages
from ensemble_runtime.config import Device, DeviceKind, Member
from ensemble_runtime.data.storage.cache import FetchedModel, fetch_member, verified_prepare_path
from ensemble_runtime.errors import ManifestError, ModelInvalidError
from ensemble_runtime.models.backends.real_rows import REAL_ROWS
from ensemble_runtime.models.engines.batch_adapter import SyntheticBatches
from ensemble_runtime.models.members.loader import load_member

ROUNDS = 3
RUN_SECONDS = 0.4
"""The duration of each of a round's three runs: one member, the other, and both."""
TIMEOUT_SECONDS = 600.0


def measure_interference(request: PairsRequest, cache: Path) -> Iterator[Interference]:
    """Measure each pair.

    Yields:
        ``{"member", "otherMember", "digest", "other", "deviceType", "factor"}``. The factor is 1 if the two do not
        affect each other, and above 1 if they are faster together.

    Raises:
        EnsembleError: A model or the device is unusable.
    """
    if request.device.kind is DeviceKind.SIMULATED:
        raise ManifestError(f"device '{request.device.name}': cannot profile interference on a simulated device")
    members = {member.name: member for member in request.members}
    REAL_ROWS.fetch(request.verification, cache)
    is_exclusive = _is_exclusive(request.device)
    for one, other in request.pairs:
        pair = [members[one], members[other]]
        models = [fetch_member(member, cache) for member in pair]
        factor = 1.0 if is_exclusive else _measure_pair(request, pair, [model.without_lease() for model in models])
        yield {
            "member": one,
            "otherMember": other,
            "digest": pair[0].digest or models[0].sha256,
            "other": pair[1].digest or models[1].sha256,
            "deviceType": request.device.type,
            "factor": factor,
        }


def _is_exclusive(device: Device) -> bool:
    """Return whether a GPU admits only one process, in which its members then run sequentially."""
    if device.kind is not DeviceKind.GPU or device.uuid is None:
        return False
    from ensemble_runtime.models.devices import nvidia  # lazy: a machine without GPUs needs no NVML bindings

    return nvidia.find_gpu(device.uuid).exclusive


def _measure_pair(request: PairsRequest, pair: list[Member], models: list[FetchedModel]) -> float:
    cores = request.device.kind is DeviceKind.CPU
    context = multiprocessing.get_context("fork")
    # On CPU, semaphores make the two alternate. On a GPU they run concurrently.
    turns: list[Any] = [context.Semaphore(0), context.Semaphore(0)] if cores else [None, None]
    peers: list[MeasuringProcess] = []
    try:
        for i, (member, model) in enumerate(zip(pair, models, strict=True)):
            arguments = request, member, model, turns[i], turns[1 - i]
            peers.append(MeasuringProcess(member, request.device, _member_process, *arguments))
        _receive_all(peers)  # both are loaded and warmed up
        return statistics.median(_measure_round(peers, turns) for _ in range(ROUNDS))
    finally:
        for peer in peers:
            peer.end()


def _measure_round(peers: list[MeasuringProcess], turns: list[Any]) -> float:
    alone: list[float] = []
    for peer in peers:
        peer.send(("alone", RUN_SECONDS))
        alone += _receive_all([peer])
    if turns[0] is None:
        for peer in peers:
            peer.send(("alone", RUN_SECONDS))
        together = _receive_all(peers)
        return sum(before / after for before, after in zip(alone, together, strict=True))
    batches = max(3, round(RUN_SECONDS / sum(alone)))
    for peer in peers:
        peer.send(("in turn", batches))
    turns[0].release()
    both = _receive_all(peers)
    turns[0].acquire()  # the last batch released it
    # Each process timed all its own batches, and the other's between them.
    return sum(alone) / (sum(both) / (2 * batches - 1))


def _receive_all(peers: Sequence[MeasuringProcess]) -> list[float]:
    """Return the next result of each process. An exit is reported at once, even while the other process waits."""
    seconds: dict[MeasuringProcess, float] = {}
    while waiting := [peer for peer in peers if peer not in seconds]:
        ready = wait_for_messages(waiting, TIMEOUT_SECONDS)
        if not ready:
            raise ModelInvalidError(f"{waiting[0].label}: did not finish within {TIMEOUT_SECONDS:.0f} s")
        seconds |= {peer: peer.receive("in a pair") for peer in ready}
    return [seconds[peer] for peer in peers]


def _member_process(
    pipe: Connection, request: PairsRequest, member: Member, result: FetchedModel, own_turn: Any, next_turn: Any
) -> None:
    import_libraries(member)
    specs, size = (request.inputs, request.outputs), request.batch_sizes[member.name]
    model = load_member(member, result.path, *specs, request.device, prepare=verified_prepare_path(result))
    compute = SyntheticBatches(member.name, model, *specs, size).batch(size)
    pipe.send(0.0)
    while True:
        task, amount = pipe.recv()
        pipe.send(
            _time_free_running(compute, amount)
            if task == "alone"
            else _time_alternating(compute, amount, own_turn, next_turn)
        )


def _time_free_running(compute: Callable[[], object], seconds: float) -> float:
    """Return the mean seconds per batch over a period."""
    start, batches = time.perf_counter(), 0
    while (elapsed := time.perf_counter() - start) < seconds or batches < 3:
        compute()
        batches += 1
    return elapsed / batches


def _time_alternating(compute: Callable[[], object], batches: int, own_turn: Any, next_turn: Any) -> float:
    """Return the seconds from the first batch to the end of the last, alternating with the other member."""
    own_turn.acquire()
    start = time.perf_counter()
    for remaining in reversed(range(batches)):
        compute()
        end = time.perf_counter()
        next_turn.release()
        if remaining:
            own_turn.acquire()
    return end - start
