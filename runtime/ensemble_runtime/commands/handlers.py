"""The handlers of the subcommands that join several packages. Each imports only what it needs, to start fast."""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from ensemble_runtime.commands.messages import profiling
from ensemble_runtime.commands.messages.fetch import FetchedFile, FetchProgress, FetchRequest
from ensemble_runtime.commands.messages.partition import PartitionProgress, PartitionReport
from ensemble_runtime.commands.messages.profiles import MemberRecord, ProfilingProgress, TransformRecord
from ensemble_runtime.config import Member
from ensemble_runtime.config.transforms.profiling import TransformProfileRequest
from ensemble_runtime.models.devices import discovery
from ensemble_runtime.util import termination_message as report

PROGRESS_SECONDS = 1.0
"""Interval between the progress records of `fetch`."""

Emit = Callable[[object], None]


def fetch_members(
    request: FetchRequest, cache: Path, cache_mib: int | None, missing: bool, pins: Path | None, emit: Emit
) -> Iterator[FetchedFile]:
    """Download the files of each member, and then trim the cache."""
    from ensemble_runtime.data.storage.cache import fetch, is_available_locally, trim_cache

    fetched = []  # holds the leases, so that none of these is evicted below
    for member in request.members:
        if missing and all(is_available_locally(source, cache) for source in member.sources):
            continue
        model, *others = [fetch(source, cache, _progress_reporter(member.name, emit)) for source in member.sources]
        fetched += [model, *others]
        if pins is not None:
            found = {source.uri: file.sha256 for source, file in zip(member.sources, (model, *others), strict=True)}
            pins.write_text(json.dumps(_read_pins(pins) | found))
        yield FetchedFile(
            member=member.name, path=model.path, sha256=model.sha256, size=model.size, files=model.stamps or {}
        )
    if cache_mib is not None:
        trim_cache(cache, cache_mib * 2**20)


def _progress_reporter(member: str, emit: Emit) -> Callable[[int, int | None], None]:
    """Return a callback that prints download progress periodically; a fast download prints nothing."""
    last_report: float | None = None

    def report_progress(count: int, total: int | None) -> None:
        nonlocal last_report
        now = time.monotonic()
        if last_report is None:
            last_report = now
        elif now - last_report >= PROGRESS_SECONDS:
            last_report = now
            emit(FetchProgress(member=member, bytes=count, of_bytes=total))

    return report_progress


def _read_pins(path: Path | None) -> dict[str, str]:
    """Return the digests by URI that `fetch --pins` recorded."""
    return dict(json.loads(path.read_text())) if path is not None and path.exists() else {}


def _pin_member(member: Member, path: Path | None) -> Member:
    """Pin a member's model to the file that was fetched for it, so that loading it needs no credentials."""
    digest = member.model.sha256 or _read_pins(path).get(member.model.uri)
    return member.model_copy(update={"model": member.model.model_copy(update={"sha256": digest})})


def profile_members(
    request: profiling.ProfileRequest, cache: Path, pins: Path | None, termination_message: Path | None
) -> Iterator[MemberRecord | ProfilingProgress]:
    """Yield the records of `profiler.profile`, and keep the results in the termination message."""
    from ensemble_runtime.commands.profiling.modules import profile_modules
    from ensemble_runtime.commands.profiling.profiler import profile

    members = tuple(_pin_member(member, pins) for member in request.members)
    # The profiles of a member that the manifest does not pin are keyed by its file's digest alone.
    keys = {new.digest: new.model.sha256 for old, new in zip(request.members, members, strict=True) if not old.digest}
    request = request.model_copy(update={"members": members})
    no_memory = {device.name: 0 for device in request.devices}  # memory needs are unknown until profiled
    request = request.model_copy(update={"devices": discovery.resolve_slots(request.devices, no_memory)})
    measured: dict[tuple[object, ...], MemberRecord] = {}
    records = profile(request, cache) if request.program is None else profile_modules(request, cache, _read_pins(pins))
    for record in records:
        if "seconds" in record:
            record["digest"] = keys.get(record["digest"]) or record["digest"]
            # Written for every record, so that partial results survive an OOM kill of the container.
            measured[record["digest"], record["deviceType"], record["precision"], record["batchSize"]] = record
            report.write_message(report.pack([*measured.values()]), termination_message)
        yield record


def profile_chain(
    request: TransformProfileRequest, cache: Path, pins: Path | None, termination_message: Path | None
) -> Iterator[TransformRecord]:
    """Yield the records of `profile_transforms`, and keep them in the termination message."""
    from ensemble_runtime.commands.profiling.transforms import profile_transforms

    records = profile_transforms(request, cache, _read_pins(pins))
    yield from records
    report.write_message(report.pack(records), termination_message)


def partition_member(
    request: profiling.PartitionRequest, cache: Path, pins: Path | None, termination_message: Path | None, emit: Emit
) -> Iterator[PartitionReport]:
    """Yield the records of `report_partitions`, and keep their profiles in the termination message."""
    from ensemble_runtime.commands.partition import PROFILE_KEYS, report_partitions

    request = request.model_copy(update={"member": _pin_member(request.member, pins)})
    if request.simulated is None:
        first, second = discovery.resolve_slots(request.devices, {device.name: 0 for device in request.devices})
        request = request.model_copy(update={"devices": (first, second)})
    measured: list[dict[str, Any]] = []

    def report_progress(done: int, total: int) -> None:
        if request.chart:  # interactive use
            emit(PartitionProgress(measured=done, of=total))

    for record in report_partitions(request, cache, report_progress):
        yield record
        measured.append({name: record[name] for name in PROFILE_KEYS})
        report.write_message(report.pack(measured), termination_message)


def check_members(request: profiling.CheckRequest, cache: Path) -> Iterator[profiling.CheckResult]:
    """Check members on the device that the request's slot stands for."""
    from ensemble_runtime.commands.profiling.profiler import check

    (device,) = discovery.resolve_slots((request.device,))
    return check(request.model_copy(update={"device": device}), cache)


def find_lengths(request: profiling.DeviceRequest, cache: Path) -> Iterator[profiling.MemberLengths]:
    """Measure the members' lengths on the device that the request's slot stands for."""
    from ensemble_runtime.commands.profiling.lengths import measure_lengths

    (device,) = discovery.resolve_slots((request.device,))
    return measure_lengths(request.model_copy(update={"device": device}), cache)


def list_devices(cores_per_device: int) -> list[object]:
    """Return this machine's devices as a `RuntimeConfig` lists them."""
    devices = discovery.discover(cores_per_device)
    return [device.model_dump(mode="json", by_alias=True, exclude_defaults=True) for device in devices]
