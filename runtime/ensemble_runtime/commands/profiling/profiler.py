"""Profiles members: seconds per batch and peak bytes per cell, for each member, device and batch size.

Each member and device is measured in its own bound process, at increasing batch sizes, on the user's rows or on
those of `make_batch`, whose variable dimensions have their maximum length. A batch includes the cell's work: gathering
rows, and checking and writing outputs. The other CPU sets run the same member meanwhile, so the profile describes a
loaded machine and not an idle one. Members that share a CPU set evict each other's caches, so copies of a small member
take turns once its memory has been measured.

Other programs can disturb a machine for a while. Sizes are therefore sampled in several rounds, so that a disturbance
affects one sample of a size, and the median is reported. Sizes whose samples vary are sampled more often. A quick
profile, for a provisional plan, takes one short sample of each size instead, and on a GPU it captures no CUDA graphs.

Memory is what a cell adds to a process that has imported its libraries: weights and working memory, or the peak during
loading if that is higher. On CPU it is the anonymous memory above the baseline that cells are forked from. On a GPU it
is the process's device memory, including the CUDA context that the cells of a process share; see `GpuMemoryMeter`.
"""

from __future__ import annotations

import logging
import math
import statistics
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final, cast

from ensemble_runtime.commands.messages.profiles import (
    LayerRecord,
    MemberCost,
    MemberRecord,
    ProfileIdentity,
    ProfilingProgress,
)
from ensemble_runtime.commands.messages.profiling import CheckRequest, CheckResult, ProfileRequest
from ensemble_runtime.commands.profiling.batches import read_sample
from ensemble_runtime.commands.profiling.extent import ProfileExtent
from ensemble_runtime.commands.profiling.processes import (
    BackgroundLoad,
    ProfiledMember,
    ProfilingProcess,
    profiling_processes,
)
from ensemble_runtime.config import Device, DeviceKind, Member, TensorSpec
from ensemble_runtime.config.capacity.batch_sizes import find_largest_useful_size
from ensemble_runtime.config.capacity.sizes import has_large_rows
from ensemble_runtime.config.formats import format_info
from ensemble_runtime.config.fusion import can_gain_from_fusion, can_gain_from_summing
from ensemble_runtime.data.storage.cache import fetch_member, is_available_locally, verified_path
from ensemble_runtime.data.storage.external_data import total_model_bytes
from ensemble_runtime.data.versions.files import read_model_versions
from ensemble_runtime.data.versions.installed import REMEDY, describe_mismatch, explain_load_error
from ensemble_runtime.errors import (
    EnsembleError,
    ManifestError,
    ModelInvalidError,
    ModelUnavailableError,
    OutOfMemoryError,
)
from ensemble_runtime.models.backends.real_rows import REAL_ROWS
from ensemble_runtime.models.backends.registry import ARCHITECTURE_DIGITS, architecture_hash
from ensemble_runtime.models.engines.base import SMALL_MODEL_BYTES
from ensemble_runtime.models.members.loader import list_needless_modules, preload_modules
from ensemble_runtime.util.optional_dependencies import preload

logger = logging.getLogger(__name__)

FUSED_COPIES = 4
SAMPLES, EXTRA_SAMPLES = 3, 2
"""The number of samples of each batch size, and the number of extra samples if they vary."""
MAX_SAMPLE_SPREAD = 1.1
"""Samples vary if the slowest takes more than this multiple of the fastest."""
_MAX_CONFIRMED_SECONDS = 0.25
"""A shorter sample that would end a quick profile is taken twice, because another program may have delayed it."""
_QUICK_SIZE_GAIN = 1.02
_FURTHER_FOREST_SHARE = 0.25
"""The estimated part of its own time that a forest adds to a fused group."""
MAX_TURNS = 4
_MAX_TURN_SECONDS, _MAX_TURN_BYTES = 0.02, 256 * 2**20
"""A slower or larger member evicts its own caches, so it needs no copies."""
_MAX_TIMED_SECONDS = 2.0
"""The operators of a slower member are not timed."""
TIMING_KEYS: Final = ("seconds", "uploadSeconds", "downloadSeconds")


def measure_fusion_cost(
    subject: ProfiledMember, device: Device, known: Mapping[int, MemberCost], *, is_quick: bool = False
) -> Iterator[MemberCost]:
    """Yield the records that lack ``furtherSeconds``, adding the time per batch of each additional fused member.

    The cost is measured by fusing copies of the member. Large members are skipped, since they compute no faster fused.
    If the measurement fails, the records are yielded unchanged, so that the caller does not request it again.

    Args:
        device: A CPU set or a GPU.
        known: The records, by batch size.
        is_quick: Measure nothing, and assume that fusion saves only the dispatch to each member, except for forests.
    """
    if is_quick and any(record.get("isForest") for record in known.values()):
        # These may be the times of the library, so even a slow forest can gain.
        for record in known.values():
            yield record | {"furtherSeconds": _FURTHER_FOREST_SHARE * record["seconds"]}
        return
    if not known or not can_gain_from_fusion(device.kind, known[min(known)]["seconds"]):
        return
    missing = {size: record for size, record in sorted(known.items()) if not record.get("furtherSeconds")}
    if not missing:
        return
    if is_quick:
        yield from (record | {"furtherSeconds": record["seconds"]} for record in missing.values())
        return
    process = ProfilingProcess(subject, device, copies=FUSED_COPIES)
    try:
        process.loaded()
        for size in list(missing):
            found = process.sample(size)
            # Fused copies take the time of one, plus a fraction of it for each of the others.
            further = (FUSED_COPIES * found["seconds"] / found["apartSeconds"] - 1) / (FUSED_COPIES - 1)
            record = missing.pop(size)
            yield record | {"furtherSeconds": min(1.0, max(0.01, further)) * record["seconds"]}
    except EnsembleError as error:
        logger.info("cannot profile as a fused group: %s", error)
        yield from missing.values()
    finally:
        process.end()


def estimate_summing_cost(outputs: Sequence[TensorSpec], known: Mapping[int, MemberCost]) -> Iterator[MemberCost]:
    """Yield the records that lack ``furtherSeconds``, if fusion pays off because only the members' sum is copied.

    The members are assumed to compute no faster than apart, so nothing is measured.
    """
    row_seconds = min((record["seconds"] / size for size, record in known.items()), default=math.inf)
    if not can_gain_from_summing(outputs, row_seconds):
        return
    for record in known.values():
        if not record.get("furtherSeconds"):
            yield record | {"furtherSeconds": record["seconds"]}


def profile(request: ProfileRequest, cache: Path) -> Iterator[MemberRecord | ProfilingProgress]:
    """Profile the members of a request.

    Measurement stops at the largest useful batch size, and, with a warning, at the first that does not fit in memory.

    Yields:
        The progress and the results. A size yields a record after its first sample, and a final one unless memory runs
        out. If the request enables fusion, small members and those with large outputs yield their results again,
        including the known sizes, with `architecture` and `furtherSeconds`. A network yields one again with `layers`.

    Raises:
        EnsembleError: A model or a device is unusable, or the smallest batch does not fit in memory.
    """
    for device in request.devices:
        if device.kind is DeviceKind.SIMULATED:
            raise ManifestError(
                f"devices[{device.name}]: cannot profile a simulated device, whose latency is configured"
            )
    _preload_boosters(request.members)
    known = {point.batch_size: cast("MemberCost", point.model_dump(by_alias=True)) for point in request.known}
    sizes = tuple(sorted(set(request.batch_sizes) - known.keys()))
    total = len(request.members) * len(request.devices) * len(sizes)
    done = 0
    REAL_ROWS.fetch(request.verification, cache)
    rows = read_sample(request.data, len(request.inputs)) if request.data else ()
    for member in request.members:
        model = fetch_member(member, cache)
        # A spawned process receives a pickled copy, so this process keeps the lease.
        largest = max(*sizes, *known, 1)
        subject = ProfiledMember(
            member, model.without_lease(), request.inputs, request.outputs, largest, request.quick, rows, request.turns
        )
        for device in request.devices:
            progress = ProfilingProgress(
                member=member.name, deviceType=device.type, batchSize=0, done=done, total=total
            )
            key: ProfileIdentity = {
                "digest": member.digest or model.sha256,
                "deviceType": device.type,
                "precision": member.precision.value,
            }
            seen: set[int] = set()
            found = dict(known)
            if sizes:
                yield progress | {"batchSize": sizes[0]}
            peers = _disjoint_peers(device, request.peers)
            with check_training_versions(member, model.path):
                records = _measure_sizes(subject, device, peers, sizes, known) if sizes else ()
                for record in records:
                    found[record["batchSize"]] = record
                    yield {**key, **record}
                    if record["batchSize"] not in seen and len(seen) < len(sizes) - 1:
                        seen.add(record["batchSize"])
                        yield progress | {"batchSize": sizes[len(seen)], "done": done + len(seen)}
            yield from _profile_grouping(request, subject, device, found, key)
            done += len(sizes)
            yield progress | {"done": done}


def _profile_grouping(
    request: ProfileRequest,
    subject: ProfiledMember,
    device: Device,
    records: Mapping[int, MemberCost],
    key: ProfileIdentity,
) -> Iterator[MemberRecord]:
    """Yield the records with their fusion cost, and then one of them again with the member's layers."""
    fused = list(_profile_fusion(subject, device, records, key)) if request.folds else []
    yield from fused
    needs_layers = request.layers or not (request.quick or request.skip_layers)
    if not (records and needs_layers and subject.member.can_share_layers):
        return

    smallest = records[min(records)]
    layers = _measure_layers(subject, device, smallest["seconds"])
    if layers or request.layers:  # an empty list keeps the caller from requesting them again
        record: MemberRecord = fused[0] if fused else {**key, **smallest}
        yield {**record, "layers": layers}


def _measure_layers(subject: ProfiledMember, device: Device, seconds: float) -> list[LayerRecord]:
    """Return the layers that a member can share. `seconds` is the time of its smallest batch."""
    if total_model_bytes(verified_path(subject.model)) < SMALL_MODEL_BYTES:
        return []
    from ensemble_runtime.commands.profiling.layers import profile_layers  # lazy: imports onnx

    is_timed = device.kind is DeviceKind.CPU and not subject.is_quick and seconds <= _MAX_TIMED_SECONDS
    return profile_layers(subject, device, is_timed=is_timed)


def _profile_fusion(
    subject: ProfiledMember, device: Device, records: Mapping[int, MemberCost], key: ProfileIdentity
) -> Iterator[MemberRecord]:
    """Yield the records with their fusion cost, the profile's key and the member's architecture."""
    measured = list(measure_fusion_cost(subject, device, records, is_quick=subject.is_quick))
    architecture = None
    for record in measured or estimate_summing_cost(subject.outputs, records):
        if architecture is None:  # hashing parses the whole file, and most large members have no such records
            hashed = architecture_hash(verified_path(subject.model), subject.member.model.format)
            # A model without an architecture hash matches only itself.
            architecture = hashed or key["digest"][:ARCHITECTURE_DIGITS]
        yield {**key, "architecture": architecture, **record}
    could_be_forest = subject.is_quick and format_info(subject.member.model.format).is_tabular
    if could_be_forest and records and architecture is None:
        # The caller cannot derive from the speed that this member has no fusion costs, and would request them again.
        yield {**key, "architecture": key["digest"][:ARCHITECTURE_DIGITS], **records[min(records)]}


def _preload_boosters(members: Sequence[Member]) -> None:
    """Import the members' libraries as their server does, if it leaves out some of their dependencies."""
    hidden = list_needless_modules(members)
    if hidden:
        preload(preload_modules(members), hidden)


def _disjoint_peers(device: Device, peers: tuple[Device, ...]) -> tuple[Device, ...]:
    """Return the CPU sets that share no core with the device."""
    if device.kind is not DeviceKind.CPU or not device.cores:
        return ()
    return tuple(p for p in peers if p.kind is DeviceKind.CPU and p.cores and not set(p.cores) & set(device.cores))


def _measure_sizes(
    subject: ProfiledMember,
    device: Device,
    peer_devices: Sequence[Device],
    sizes: tuple[int, ...],
    known: Mapping[int, MemberCost],
) -> Iterator[MemberCost]:
    """Yield two records for each useful size that fits: its first sample, and its final result."""
    seconds = {size: record["seconds"] for size, record in known.items()}
    extent = ProfileExtent(subject.is_quick, has_large_rows((*subject.inputs, *subject.outputs)))
    while sizes:
        found: list[MemberCost] = []
        with profiling_processes(subject, device, peer_devices) as (process, peers):
            try:
                for record in _take_first_samples(process, peers, sizes, seconds, extent):
                    found.append(record)
                    yield record
            except OutOfMemoryError as error:
                if not found and len(seconds) == len(known):
                    raise
                logger.warning("%s; larger batches are not measured", error)
                break
            if subject.is_quick:
                yield from _favor_large_batches(found)
                return
            is_small = found[0]["seconds"] < _MAX_TURN_SECONDS and found[-1]["memoryBytes"] < _MAX_TURN_BYTES
            if is_small and device.kind is DeviceKind.CPU:
                process.turns = min(subject.turns, MAX_TURNS)
            final = _resample(process, peers, found)
        yield from final
        # The medians may show that the first samples stopped too early.
        seconds |= {record["batchSize"]: record["seconds"] for record in final}
        sizes = tuple(size for size in sizes[len(found) :] if final and size < find_largest_useful_size(seconds))
    if sizes and found and not subject.is_quick:  # the size that was too large may have killed the process
        with profiling_processes(subject, device, peer_devices) as (process, peers):
            process.loaded()
            yield from _resample(process, peers, found)


def _favor_large_batches(found: Sequence[MemberCost]) -> Iterator[MemberCost]:
    """Yield records whose cost per row falls with the size, so that the noise of single samples picks no small size."""
    per_row = 0.0
    for record in reversed(found):
        per_row = max(_QUICK_SIZE_GAIN * per_row, record["seconds"] / record["batchSize"])
        yield record | {"seconds": per_row * record["batchSize"]}


def _take_first_samples(
    process: ProfilingProcess,
    peers: BackgroundLoad,
    sizes: tuple[int, ...],
    known_seconds: Mapping[int, float],
    extent: ProfileExtent,
) -> Iterator[MemberCost]:
    """Yield one sample of each size, until larger batches would gain little."""
    memory_bytes, seconds = process.loaded(), dict(known_seconds)
    for size in sizes:
        peers.run(size, memory_bytes)
        record = cast("MemberCost", {"batchSize": size, **process.sample(size)})
        memory_bytes, seconds[size] = record["memoryBytes"], record["seconds"]
        can_confirm = extent.is_quick and size != sizes[-1] and seconds[size] < _MAX_CONFIRMED_SECONDS
        if can_confirm and extent.is_last_size(size, seconds):
            seconds[size] = min(seconds[size], process.sample(size)["seconds"])
            record["seconds"] = seconds[size]
        yield record
        if extent.is_last_size(size, seconds):
            return


def _resample(process: ProfilingProcess, peers: BackgroundLoad, found: list[MemberCost]) -> list[MemberCost]:
    """Take more samples and return the records with median times, or nothing if memory runs out."""
    samples: dict[int, list[Mapping[str, Any]]] = {record["batchSize"]: [record] for record in found}
    memory_bytes = found[-1]["memoryBytes"]

    def seconds(size: int, part: str = "seconds") -> list[float]:
        return [sample.get(part, 0.0) for sample in samples[size]]

    def take_samples(sizes: list[int]) -> None:
        for size in sizes:
            peers.run(size, memory_bytes)
            samples[size].append(process.sample(size))

    try:
        for _ in range(SAMPLES - 1):
            take_samples(list(samples))
        varying = [size for size in samples if max(seconds(size)) > MAX_SAMPLE_SPREAD * min(seconds(size))]
        for _ in range(EXTRA_SAMPLES):
            take_samples(varying)
    except OutOfMemoryError as error:
        logger.warning("%s; it is not measured again", error)
        return []
    medians = [record.copy() for record in found]
    for record in medians:
        for part in TIMING_KEYS:
            if part in record:
                record[part] = statistics.median(seconds(record["batchSize"], part))
    return medians


def check(request: CheckRequest, cache: Path) -> Iterator[CheckResult]:
    """Load each member as its cell would and run it on synthetic inputs, without timing it.

    Yields:
        ``{"member", "checked"}``. Checked is false if the model is not on this machine or does not fit on the device.

    Raises:
        EnsembleError: A model contradicts the manifest, or does not match its pinned digest.
    """
    REAL_ROWS.fetch(request.verification, cache)
    for member in request.members:
        is_local = all(is_available_locally(source, cache) for source in member.sources)
        yield {"member": member.name, "checked": is_local and _can_load_and_run(member, request, cache)}


def _can_load_and_run(member: Member, request: CheckRequest, cache: Path) -> bool:
    try:
        model = fetch_member(member, cache)
        subject = ProfiledMember(member, model.without_lease(), request.inputs, request.outputs, request.batch_size)
        with profiling_processes(subject, request.device, ()) as (process, _):
            process.loaded()
            process.start(request.batch_size)
            process.wait_started()
    except (ModelUnavailableError, OutOfMemoryError):
        return False
    return True


@contextmanager
def check_training_versions(member: Member, path: Path) -> Iterator[None]:
    """Enforce `requireVersions`, and otherwise name a difference of versions if the model fails within the block.

    Raises:
        ModelInvalidError: The versions differ and are required, or the block raised it.
    """
    source = member.model
    if source.require_versions and (mismatch := describe_mismatch(read_model_versions(source.trained_with, path))):
        raise ModelInvalidError(f"{member.name}: {mismatch}, and `requireVersions` is set; {REMEDY}")
    try:
        yield
    except ModelInvalidError as error:
        pins = read_model_versions(source.trained_with, path)
        mismatch = describe_mismatch(pins)
        if mismatch is None or mismatch in str(error):  # the loader names it if the model does not even load
            raise
        raise ModelInvalidError(explain_load_error(str(error), pins)) from error
