"""Measures what members cost: seconds of a batch and peak bytes of a cell, by member, device and batch size.

Each (member, device) is measured in a process of its own that is bound to the device, at rising batch sizes, on random
rows; variable dimensions have their maximum length, so that what is measured holds for every request. A batch is what
a cell makes of it: its rows are gathered, the answers checked and written. The core sets beside a measured one compute
the same meanwhile: a profile is of a machine that serves, not of one that is idle.

Other programs may disturb a machine for a while. So every size is looked at several times, each time after all others:
a passing disturbance affects one sample of a size, and the median counts. Where samples still differ, more are taken.

Bytes are what a cell adds to a process that has imported its libraries: weights, working memory, and the peak of
loading if that is higher. On a CPU that is anonymous memory beyond the baseline, from which cells are forked here as in
serving; on a GPU the fall of the device's free memory, with the CUDA context that cells of one process share, provided
that nothing else uses the device meanwhile.
"""

from __future__ import annotations

import logging
import statistics
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Self

from pydantic import ConfigDict, Field, model_validator
from pydantic.alias_generators import to_camel

from ensemble_runtime.backends.torch.architecture import ARCHITECTURE_DIGITS, architecture_hash
from ensemble_runtime.config import LONG_BATCH_SECONDS, BatchSize, Device, DeviceKind, Member, Schema, TensorSpec
from ensemble_runtime.config.fusion import can_gain_from_fusion
from ensemble_runtime.errors import EnsembleError, ManifestError, ModelUnavailableError, OutOfMemoryError
from ensemble_runtime.profiling.processes import BackgroundLoad, ProfiledMember, ProfilingProcess, profiling_processes
from ensemble_runtime.storage.cache import fetch_member, is_available_locally, verified_path

# Measures what a small member costs as one with others of its architecture, by way of copies of itself.
#
# A large one gains nothing by it: what it computes is the same, and one core does what several would do side by side.
# On a GPU copies that are no quicker as one model are no fold: there they are side by side as it is.


logger = logging.getLogger(__name__)

FUSED_COPIES = 4


def measure_fusion_cost(
    subject: ProfiledMember, device: Device, known: Mapping[int, dict[str, Any]]
) -> Iterator[dict[str, Any]]:
    """The records that lack it again, with what each further fold takes of a batch.

    Where that cannot be measured they come as they are: who keeps them need not ask again.

    Args:
        subject: The member.
        device: A set of cores, or a GPU.
        known: The records, by batch size.
    """
    if not known or not can_gain_from_fusion(device.kind, known[min(known)]["seconds"]):
        return
    lacking = {size: record for size, record in sorted(known.items()) if not record.get("furtherSeconds")}
    if not lacking:
        return
    measured = ProfilingProcess(subject, device, copies=FUSED_COPIES)
    try:
        measured.loaded()
        for size in list(lacking):
            found = measured.look(size)
            # Copies as one take what one takes, and a further part for each of the others.
            further = (FUSED_COPIES * found["seconds"] / found["apartSeconds"] - 1) / (FUSED_COPIES - 1)
            record = lacking.pop(size)
            yield record | {"furtherSeconds": min(1.0, max(0.01, further)) * record["seconds"]}
    except EnsembleError as error:
        logger.info("not measured as folds: %s", error)
        yield from lacking.values()
    finally:
        measured.end()


SAMPLES, EXTRA_SAMPLES = 3, 2
"""So often a batch size is looked at, and so much more often where the looks differ ..."""
MAX_SAMPLE_SPREAD = 1.1
"""... by more than this factor."""
TIMING_KEYS = ("seconds", "uploadSeconds", "downloadSeconds")


class FetchRequest(Schema):
    """Whose models to fetch; a whole profile request will do as well."""

    model_config = ConfigDict(alias_generator=to_camel, populate_by_name=True, extra="ignore", frozen=True)

    members: tuple[Member, ...] = Field(min_length=1)


class KnownSize(Schema):
    """What was measured of a batch size earlier."""

    batch_size: BatchSize
    seconds: float = Field(gt=0)
    memory_bytes: int = Field(ge=0)
    further_seconds: float = Field(0, ge=0)
    upload_seconds: float = Field(0, ge=0)
    download_seconds: float = Field(0, ge=0)
    context_bytes: int = Field(0, ge=0)


class ProfileRequest(Schema):
    """What to measure: every member on every device at every batch size."""

    members: tuple[Member, ...] = Field(min_length=1)
    inputs: tuple[TensorSpec, ...] = Field(min_length=1)
    outputs: tuple[TensorSpec, ...] = Field(min_length=1)
    devices: tuple[Device, ...] = Field(min_length=1, description="One of each type.")
    batch_sizes: tuple[BatchSize, ...] = Field(min_length=1)
    folds: bool = Field(False, description="Also measure what members cost as one with others like them.")
    known: tuple[KnownSize, ...] = Field(
        (), description="Of one member on one device: these sizes are measured as folds alone, where that lacks."
    )

    @model_validator(mode="after")
    def _one_is_known(self) -> Self:
        if self.known and len(self.members) * len(self.devices) > 1:
            raise ValueError("known: expected one member and one device")
        return self

    peers: tuple[Device, ...] = Field(
        (), description="Core sets that serve as well: while a core set is measured, all others of these are kept busy."
    )


def profile(request: ProfileRequest, cache: Path) -> Iterator[dict[str, Any]]:
    """Measure a request.

    Sizes from the first that does not fit into memory are left out, with a warning, and those after a long batch.

    Yields:
        Progress: ``{"member", "deviceType", "batchSize", "done", "total"}``, batchSize being the next to be measured, 0
            once a member is complete; results: ``{"digest", "deviceType", "precision", "batchSize", "seconds",
            "memoryBytes", "baselineBytes"}``, where the baseline is what memoryBytes leaves out. A size has a result
            after its first look, which may be the last if the next size is too large, and one that replaces it.
            On a GPU there is ``{"contextBytes"}``, of memoryBytes those that cells of one process share, and, where
            copies take place beside other batches, ``{"uploadSeconds", "downloadSeconds"}``, which seconds leave out.
            Where members may be folds, small ones have results once more, with ``"architecture"``, which folds share,
            and ``"furtherSeconds"``, what a batch takes of each further one; so have the sizes that were known.

    Raises:
        EnsembleError: a model or a device cannot be used, or not even the smallest batch fits.
    """
    for device in request.devices:
        if device.kind is DeviceKind.SIMULATED:
            raise ManifestError(f"devices[{device.name}]: nothing to measure, a simulated device states its seconds")
    known = {point.batch_size: point.model_dump(by_alias=True) for point in request.known}
    sizes = tuple(sorted(set(request.batch_sizes) - known.keys()))
    total = len(request.members) * len(request.devices) * len(sizes)
    done = 0
    for member in request.members:
        model = fetch_member(member, cache)
        # A process that is not forked is sent what it needs; this one holds the lease.
        largest = max(*sizes, *known, 1)
        subject = ProfiledMember(member, model.without_lease(), request.inputs, request.outputs, largest)
        for device in request.devices:
            who = {"member": member.name, "deviceType": device.type}
            key = {
                "digest": member.digest or model.sha256,
                "deviceType": device.type,
                "precision": member.precision.value,
            }
            seen: set[int] = set()
            found = dict(known)
            if sizes:
                yield {**who, "batchSize": sizes[0], "done": done, "total": total}
            for record in (
                _measure_sizes(subject, device, _disjoint_peers(device, request.peers), sizes) if sizes else ()
            ):
                found[record["batchSize"]] = record
                yield {**key, **record}
                if record["batchSize"] not in seen and len(seen) < len(sizes) - 1:
                    seen.add(record["batchSize"])
                    yield {**who, "batchSize": sizes[len(seen)], "done": done + len(seen), "total": total}
            if request.folds:
                # A file that cannot be read so is like itself alone.
                alike = (
                    architecture_hash(verified_path(model), member.model.format) or key["digest"][:ARCHITECTURE_DIGITS]
                )
                yield from (
                    {**key, "architecture": alike, **record} for record in measure_fusion_cost(subject, device, found)
                )
            done += len(sizes)
            yield {**who, "batchSize": 0, "done": done, "total": total}


def _disjoint_peers(device: Device, peers: tuple[Device, ...]) -> tuple[Device, ...]:
    """The core sets that share no core with a core set."""
    if device.kind is not DeviceKind.CPU or not device.cores:
        return ()
    return tuple(p for p in peers if p.kind is DeviceKind.CPU and p.cores and not set(p.cores) & set(device.cores))


def _measure_sizes(
    subject: ProfiledMember, device: Device, beside: Sequence[Device], sizes: tuple[int, ...]
) -> Iterator[dict[str, Any]]:
    """A record of each size that fits, at its first look and when it is settled."""
    found: list[dict[str, Any]] = []
    with profiling_processes(subject, device, beside) as (measured, peers):
        for record in _take_first_samples(measured, peers, sizes):
            found.append(record)
            yield record
        if len(found) == len(sizes) or _is_long_batch(found[-1]):
            yield from _resample(measured, peers, found)
            return
    # The process did not survive the size that is too large.
    with profiling_processes(subject, device, beside) as (measured, peers):
        measured.loaded()
        yield from _resample(measured, peers, found)


def _take_first_samples(
    measured: ProfilingProcess, peers: BackgroundLoad, sizes: tuple[int, ...]
) -> Iterator[dict[str, Any]]:
    """A record of each size, up to a long batch, or to the first that does not fit."""
    memory_bytes, any_fits = measured.loaded(), False
    for size in sizes:
        peers.busy(size, memory_bytes)
        try:
            record = {"batchSize": size, **measured.look(size)}
        except OutOfMemoryError as error:
            if not any_fits:
                raise
            logger.warning("%s; larger batches are not measured", error)
            return
        memory_bytes, any_fits = record["memoryBytes"], True
        yield record
        if _is_long_batch(record):
            return


def _is_long_batch(record: dict[str, Any]) -> bool:
    seconds: float = record["seconds"]
    return seconds >= LONG_BATCH_SECONDS


def _resample(measured: ProfilingProcess, peers: BackgroundLoad, found: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """The records with their seconds settled; none where memory runs out meanwhile."""
    looks = {record["batchSize"]: [record] for record in found}
    memory_bytes = found[-1]["memoryBytes"]

    def seconds(size: int, part: str = "seconds") -> list[float]:
        return [look.get(part, 0.0) for look in looks[size]]

    def look_at(sizes: list[int]) -> None:
        for size in sizes:
            peers.busy(size, memory_bytes)
            looks[size].append(measured.look(size))

    try:
        for _ in range(SAMPLES - 1):
            look_at(list(looks))
        differ = [size for size in looks if max(seconds(size)) > MAX_SAMPLE_SPREAD * min(seconds(size))]
        for _ in range(EXTRA_SAMPLES):
            look_at(differ)
    except OutOfMemoryError as error:
        logger.warning("%s; it is not measured again", error)
        return []
    return [
        {
            **record,
            **{part: statistics.median(seconds(record["batchSize"], part)) for part in TIMING_KEYS if part in record},
        }
        for record in found
    ]


# Checks that members do what a manifest says, without measuring what they cost.


class CheckRequest(Schema):
    """What to check, and where."""

    members: tuple[Member, ...] = Field(min_length=1)
    inputs: tuple[TensorSpec, ...] = Field(min_length=1)
    outputs: tuple[TensorSpec, ...] = Field(min_length=1)
    device: Device
    batch_size: BatchSize = Field(1, description="Rows that every one of them may compute at once.")


def check(request: CheckRequest, cache: Path) -> Iterator[dict[str, Any]]:
    """Load each member as its cell would, and compute made-up rows.

    Yields:
        ``{"member", "checked"}``: false where that cannot be told here, as the model is not on this machine or has no
            room on the device.

    Raises:
        EnsembleError: a model contradicts the manifest, or is not the one that is pinned.
    """
    for member in request.members:
        yield {
            "member": member.name,
            "checked": _is_available_locally(member, cache) and _can_load_and_run(member, request, cache),
        }


def _is_available_locally(member: Member, cache: Path) -> bool:
    return all(is_available_locally(source, cache) for source in member.sources)


def _can_load_and_run(member: Member, request: CheckRequest, cache: Path) -> bool:
    try:
        model = fetch_member(member, cache)
        subject = ProfiledMember(member, model.without_lease(), request.inputs, request.outputs, request.batch_size)
        with profiling_processes(subject, request.device, ()) as (worker, _):
            worker.loaded()
            worker.start(request.batch_size)
            worker.started()
    except (ModelUnavailableError, OutOfMemoryError):
        return False
    return True
