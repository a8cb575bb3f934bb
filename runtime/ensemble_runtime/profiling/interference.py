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
from dataclasses import dataclass
from multiprocessing.connection import Connection, wait
from pathlib import Path
from typing import Any

from ensemble_runtime.commands.profiling import Interference, PairsRequest
from ensemble_runtime.config import Device, DeviceKind, Member
from ensemble_runtime.devices.binding import bind
from ensemble_runtime.engines.batch_adapter import SyntheticBatches
from ensemble_runtime.errors import EnsembleError, ManifestError, ModelInvalidError
from ensemble_runtime.members.loader import load_member
from ensemble_runtime.profiling.processes import import_libraries, process_exit_error, reporting_errors, start_process
from ensemble_runtime.storage.cache import FetchedModel, fetch_member, verified_prepare_path

ROUNDS = 3
RUN_SECONDS = 0.4
"""The duration of each of a round's three runs: one member, the other, and both."""
TIMEOUT_SECONDS = 600.0


@dataclass(frozen=True, slots=True)
class _PairProcess:
    """The process of one member of a pair."""

    label: str
    pipe: Connection
    process: Any

    def receive(self) -> float:
        """Return the next result: the seconds per batch when running freely, or the total when alternating.

        Raises:
            EnsembleError: The member failed, or its process exited.
        """
        try:
            message = self.pipe.recv()
        except (EOFError, ConnectionResetError):
            raise process_exit_error(self.process, f"{self.label}, in a pair") from None
        if isinstance(message, EnsembleError):
            raise message
        return float(message)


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
    from ensemble_runtime.devices import nvidia  # lazy: a machine without GPUs needs no NVML bindings

    return nvidia.find_gpu(device.uuid).exclusive


def _measure_pair(request: PairsRequest, pair: list[Member], models: list[FetchedModel]) -> float:
    cores = request.device.kind is DeviceKind.CPU
    if cores:
        for member in pair:  # once, for both processes to inherit
            import_libraries(member)
    context: Any = multiprocessing.get_context("fork" if cores else "spawn")
    # On CPU, semaphores make the two alternate. On a GPU they run concurrently.
    turns = [context.Semaphore(0), context.Semaphore(0)] if cores else [None, None]
    peers: list[_PairProcess] = []
    try:
        for i, (member, model) in enumerate(zip(pair, models, strict=True)):
            pipe, process = start_process(context, _member_process, request, member, model, turns[i], turns[1 - i])
            peers.append(_PairProcess(f"member '{member.name}' on {request.device.name}", pipe, process))
        _receive_all(peers)  # both are loaded and warmed up
        return statistics.median(_measure_round(peers, turns) for _ in range(ROUNDS))
    finally:
        for peer in peers:
            peer.process.kill()
            peer.process.join()


def _measure_round(peers: list[_PairProcess], turns: list[Any]) -> float:
    alone: list[float] = []
    for peer in peers:
        peer.pipe.send(("alone", RUN_SECONDS))
        alone += _receive_all([peer])
    if turns[0] is None:
        for peer in peers:
            peer.pipe.send(("alone", RUN_SECONDS))
        together = _receive_all(peers)
        return sum(before / after for before, after in zip(alone, together, strict=True))
    batches = max(3, round(RUN_SECONDS / sum(alone)))
    for peer in peers:
        peer.pipe.send(("in turn", batches))
    turns[0].release()
    both = _receive_all(peers)
    turns[0].acquire()  # the last batch released it
    # Each process timed all its own batches, and the other's between them.
    return sum(alone) / (sum(both) / (2 * batches - 1))


def _receive_all(peers: Sequence[_PairProcess]) -> list[float]:
    """Return the next result of each process. An exit is reported at once, even while the other process waits."""
    result: dict[str, float] = {}
    while waiting := {peer.pipe: peer for peer in peers if peer.label not in result}:
        ready = wait(list(waiting), TIMEOUT_SECONDS)
        if not ready:
            raise ModelInvalidError(
                f"{next(iter(waiting.values())).label}: did not finish within {TIMEOUT_SECONDS:.0f} s"
            )
        result |= {peer.label: peer.receive() for pipe, peer in waiting.items() if pipe in ready}
    return [result[peer.label] for peer in peers]


def _member_process(
    pipe: Connection, request: PairsRequest, member: Member, result: FetchedModel, own_turn: Any, next_turn: Any
) -> None:
    with reporting_errors(pipe, member, request.device):
        bind(request.device)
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
