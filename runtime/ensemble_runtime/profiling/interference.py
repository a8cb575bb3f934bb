"""Measures the interference of two members on one device: their rate side by side over their rate in turn.

Each member of a pair has a process of its own, as in serving. On cores, which run one batch at a time, the two take
turns batch by batch: what it costs is what each leaves of the other's caches, and the change from one process to the
other. A GPU may overlap their batches: there both run freely. Interference varies with the state of the machine, so
the pair is measured alone and together in turn, several times. Other core sets are left alone: what they cost is in the
profiles, and a ratio does not count it again.
"""

from __future__ import annotations

import multiprocessing
import os
import statistics
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from multiprocessing.connection import Connection, wait
from pathlib import Path
from typing import Any

from pydantic import Field

from ensemble_runtime.backends.checks import classify_error, summarize_error
from ensemble_runtime.config import BatchSize, Device, DeviceKind, Member, Name, Schema, TensorSpec
from ensemble_runtime.devices.binding import bind
from ensemble_runtime.devices.resources import retain_freed_memory
from ensemble_runtime.engines.batch_adapter import SyntheticBatches
from ensemble_runtime.errors import EnsembleError, ManifestError, ModelInvalidError
from ensemble_runtime.members.loader import load_member
from ensemble_runtime.profiling.processes import import_libraries, process_exit_error
from ensemble_runtime.storage.cache import FetchedModel, fetch_member, verified_prepare_path
from ensemble_runtime.util.process import die_with_spawner

ROUNDS = 3
RUN_SECONDS = 0.4
"""Of each of a round's three runs: one member alone, the other, both."""
TIMEOUT_SECONDS = 600.0


class PairsRequest(Schema):
    """Which pairs to measure on one device, and at which batch sizes."""

    members: tuple[Member, ...] = Field(min_length=2)
    inputs: tuple[TensorSpec, ...] = Field(min_length=1)
    outputs: tuple[TensorSpec, ...] = Field(min_length=1)
    device: Device
    batch_sizes: dict[Name, BatchSize]
    pairs: tuple[tuple[Name, Name], ...] = Field(min_length=1)


@dataclass(frozen=True, slots=True)
class _PairProcess:
    """A member of a pair in its process."""

    who: str
    pipe: Connection
    process: Any

    def said(self) -> float:
        """What has come: seconds of a batch alone, or of all batches in turn.

        Raises:
            EnsembleError: it fails, or its process has ended.
        """
        try:
            answer = self.pipe.recv()
        except (EOFError, ConnectionResetError):
            raise process_exit_error(self.process, f"{self.who}, in a pair") from None
        if isinstance(answer, EnsembleError):
            raise answer
        return float(answer)


def measure_interference(request: PairsRequest, cache: Path) -> Iterator[dict[str, Any]]:
    """Measure each pair.

    Yields:
        ``{"member", "otherMember", "digest", "other", "deviceType", "factor"}``; the factor is 1 where the two lose and
        gain nothing, above 1 where they are faster side by side.

    Raises:
        EnsembleError: a model or the device cannot be used.
    """
    if request.device.kind is DeviceKind.SIMULATED:
        raise ManifestError(f"device '{request.device.name}': nothing to measure, a simulated device has no caches")
    members = {member.name: member for member in request.members}
    in_turn = _is_exclusive(request.device)
    for one, other in request.pairs:
        pair = [members[one], members[other]]
        models = [fetch_member(member, cache) for member in pair]
        factor = 1.0 if in_turn else _measure_pair(request, pair, [model.without_lease() for model in models])
        yield {
            "member": one,
            "otherMember": other,
            "digest": pair[0].digest or models[0].sha256,
            "other": pair[1].digest or models[1].sha256,
            "deviceType": request.device.type,
            "factor": factor,
        }


def _is_exclusive(device: Device) -> bool:
    """Whether the members of a device have to share a process, in which they compute one after the other."""
    if device.kind is not DeviceKind.GPU or device.uuid is None:
        return False
    from ensemble_runtime.devices import nvidia  # imported here: a machine without GPUs needs no NVML bindings

    return nvidia.find_gpu(device.uuid).exclusive


def _measure_pair(request: PairsRequest, pair: list[Member], models: list[FetchedModel]) -> float:
    cores = request.device.kind is DeviceKind.CPU
    if cores:
        for member in pair:  # once, for both to share by forking
            import_libraries(member)
    context: Any = multiprocessing.get_context("fork" if cores else "spawn")
    # Whose turn it is on cores; a GPU is there for both at once.
    turns = [context.Semaphore(0), context.Semaphore(0)] if cores else [None, None]
    sides: list[_PairProcess] = []
    try:
        for i, (member, model) in enumerate(zip(pair, models, strict=True)):
            ours, theirs = context.Pipe()
            process = context.Process(
                target=_member_process, args=(theirs, request, member, model, turns[i], turns[1 - i]), daemon=True
            )
            process.start()
            theirs.close()
            sides.append(_PairProcess(f"member '{member.name}' on {request.device.name}", ours, process))
        _receive_all(sides)  # loaded and warm
        return statistics.median(_measure_round(sides, turns) for _ in range(ROUNDS))
    finally:
        for side in sides:
            side.process.kill()
            side.process.join()


def _measure_round(sides: list[_PairProcess], turns: list[Any]) -> float:
    alone: list[float] = []
    for side in sides:
        side.pipe.send(("alone", RUN_SECONDS))
        alone += _receive_all([side])
    if turns[0] is None:
        for side in sides:
            side.pipe.send(("alone", RUN_SECONDS))
        together = _receive_all(sides)
        return sum(before / after for before, after in zip(alone, together, strict=True))
    batches = max(3, round(RUN_SECONDS / sum(alone)))
    for side in sides:
        side.pipe.send(("in turn", batches))
    turns[0].release()
    both = _receive_all(sides)
    turns[0].acquire()  # what the last turn left
    # Either saw all of its own batches, and the other's between them.
    return sum(alone) / (sum(both) / (2 * batches - 1))


def _receive_all(sides: Sequence[_PairProcess]) -> list[float]:
    """What each says next, as `_Side.said`; one that dies is told of at once, though the other awaits its turn."""
    found: dict[str, float] = {}
    while waiting := {side.pipe: side for side in sides if side.who not in found}:
        ready = wait(list(waiting), TIMEOUT_SECONDS)
        if not ready:
            raise ModelInvalidError(
                f"{next(iter(waiting.values())).who}: did not finish within {TIMEOUT_SECONDS:.0f} s"
            )
        found |= {side.who: side.said() for pipe, side in waiting.items() if pipe in ready}
    return [found[side.who] for side in sides]


def _member_process(
    pipe: Connection, request: PairsRequest, member: Member, found: FetchedModel, own_turn: Any, next_turn: Any
) -> None:
    os.dup2(2, 1)  # what libraries print must not get between the records of the command
    die_with_spawner()
    try:
        compute = _load_batch_runner(request, member, found)
        pipe.send(0.0)
        while True:
            task, amount = pipe.recv()
            pipe.send(
                _time_free_running(compute, amount)
                if task == "alone"
                else _time_alternating(compute, amount, own_turn, next_turn)
            )
    except EnsembleError as error:
        pipe.send(error)
    except Exception as error:  # a model may raise anything
        pipe.send(classify_error(error, f"member '{member.name}' on {request.device.name}: {summarize_error(error)}"))


def _load_batch_runner(request: PairsRequest, member: Member, found: FetchedModel) -> Callable[[], object]:
    """What computes a batch of the member as its cell does."""
    retain_freed_memory()
    bind(request.device)
    import_libraries(member)
    prepare = verified_prepare_path(found)
    model = load_member(member, found.path, request.inputs, request.outputs, request.device, prepare=prepare)
    size = request.batch_sizes[member.name]
    return SyntheticBatches(member.name, model, request.inputs, request.outputs, size).batch(size)


def _time_free_running(compute: Callable[[], object], seconds: float) -> float:
    """Mean seconds of a batch over a stretch of time."""
    start, batches = time.perf_counter(), 0
    while (passed := time.perf_counter() - start) < seconds or batches < 3:
        compute()
        batches += 1
    return passed / batches


def _time_alternating(compute: Callable[[], object], batches: int, own_turn: Any, next_turn: Any) -> float:
    """Seconds from the first of these batches to the end of the last, when the other computes between any two."""
    own_turn.acquire()
    start = time.perf_counter()
    for left in reversed(range(batches)):
        compute()
        end = time.perf_counter()
        next_turn.release()
        if left:
            own_turn.acquire()
    return end - start
