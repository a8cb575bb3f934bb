"""Measures the profiles of an ensemble's members and transforms on this machine, in runtime subprocesses.

A measurement delays the first response, so a stated or cached profile is used where there is one. For the same reason,
a quick profile includes a member's layers only if it may share some with another member.
"""

from __future__ import annotations

import math
import os
import tempfile
import threading
import time
import zipfile
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from queue import SimpleQueue
from typing import TYPE_CHECKING
from urllib.parse import unquote, urlsplit

from ensemble_operator.api.ensemble import EnsembleSpec, MemberSpec
from ensemble_operator.inventory.device import Device
from ensemble_operator.manifests.fusion import can_be_fused
from ensemble_operator.manifests.runtime_config import to_runtime_device, to_runtime_member
from ensemble_operator.manifests.shared_layers import list_sharing_candidates
from ensemble_operator.manifests.transforms import (
    build_profile_request,
    describe_program,
    find_transform_profile,
    format_transform_name,
    get_transform_key,
    is_profiled_on_samples,
)
from ensemble_operator.planner.variants.partitioning import find_pair
from ensemble_operator.profiles.profile import Profile
from ensemble_operator.profiles.table import (
    ProfileRequest,
    ProfileTable,
    build_table,
    dump_known_point,
    parse_layers,
    parse_point,
    parse_transform_facts,
)
from ensemble_runtime.commands.base import parse_request
from ensemble_runtime.commands.messages.profiles import MemberRecord, ProfilingProgress
from ensemble_runtime.commands.messages.profiling import PartitionRequest
from ensemble_runtime.commands.table import PARTITION, PROFILE, PROFILE_TRANSFORMS
from ensemble_runtime.config import DeviceKind, ModelFormat
from ensemble_runtime.config.transforms.profiling import TransformProfileRequest
from ensemble_runtime.config.transforms.spec import list_module_members
from ensemble_runtime.errors import ModelInvalidError, OutOfMemoryError
from ensemblectl.clients.host.client import RuntimeCommandError, run_runtime_command
from ensemblectl.running.local.models import dump_tensors
from ensemblectl.running.local.profile_store import ProfileStore
from ensemblectl.util.messages import note, note_if_no_tty, progress

if TYPE_CHECKING:
    from ensemblectl.data.sample import ProfilingRows


_Group = Sequence[ProfileRequest]
_MIN_WEIGHT_BYTES = 2**14
"""Smaller tensors are often equal in unrelated models, such as unused biases and tables of positions."""


def _parse_profile(want: ProfileRequest, record: MemberRecord) -> Profile:
    labels = record.get("architecture"), record.get("engine")
    profile = Profile(want.digest, want.device_type, want.precision, (parse_point(record),), None, *labels)
    layers = parse_layers(record.get("layers", ()))
    return replace(profile, layers=layers, has_no_layers="layers" in record and not layers)


def _estimate_model_bytes(member: MemberSpec) -> int:
    """Return the size of a local model file and of its external data, such as `model.onnx.data`; 1 if unknown."""
    uri = urlsplit(member.model.uri)
    if uri.scheme != "file":
        return 1
    path = Path(unquote(uri.path))
    size = 1
    for file in (path, path.with_name(f"{path.name}.data"), path.with_name(f"{path.name}_data")):
        with suppress(OSError):  # most models have no external data, and profiling reports a missing model
            size += file.stat().st_size
    return size


@dataclass(frozen=True)
class Profiler:
    """Profiles the members of one ensemble on the first device of each type."""

    spec: EnsembleSpec
    digests: Mapping[str, str]
    devices: Sequence[Device]
    store: ProfileStore
    sample: ProfilingRows | None = None

    def measure_all(
        self, wanted: Sequence[ProfileRequest], *, quick: bool = False, discard: bool = False
    ) -> ProfileTable:
        """Measure profiles, showing the progress, and cache each point immediately.

        Args:
            wanted: The profiles and their batch sizes.
            quick: Take one short sample of each size. On CPUs, each device then profiles another member.
            discard: Replace cached profiles instead of extending them.

        Raises:
            RuntimeCommandError: A model failed to load or run. It is not an error if a model is too large for a device,
                cannot be partitioned, or lacks only fusion costs or layers; the planner then omits that option.
        """
        measured: list[Profile] = []
        with progress(quiet=not wanted) as bar:
            task = bar.add_task("profiling", total=len(wanted), detail="")
            started, fractions = time.monotonic(), dict.fromkeys(wanted, 0.0)

            def report(want: ProfileRequest, fraction: float) -> str:
                fractions[want] = fraction
                done, name = sum(fractions.values()), self._find_member(want).name
                left = (time.monotonic() - started) * (len(wanted) - done) / done if done else 0
                detail = f"{name} on {want.device_type}" + (f", about {left:.0f} s left" if left >= 1 else "")
                bar.update(task, completed=done, detail=detail)
                return detail

            def record(want: ProfileRequest, profiles: Iterable[Profile]) -> None:
                report(want, 0.0)
                steps = 2 * len(want.batch_sizes) + len(want.known) + 1
                for step, profile in enumerate(profiles, 1):
                    if discard and step == 1:
                        self.store.discard(want.key)
                    self.store.save(profile)
                    measured.append(profile)
                    report(want, min(step, steps - 1) / steps)
                note_if_no_tty(f"profiled {report(want, 1.0)}")

            def run(group: _Group, profiler: Profiler) -> None:
                for want, profiles in profiler._measure_group(group, quick=True):
                    record(want, profiles)

            if quick and all(device.kind is DeviceKind.CPU for device in self.devices):
                self._run_in_parallel(run, self._group_requests(wanted))
            else:
                for group in self._group_modules(wanted):
                    for want, profiles in self._measure_group(group, quick=quick):
                        record(want, profiles)
        return build_table(measured)

    def _group_requests(self, wanted: Sequence[ProfileRequest]) -> list[_Group]:
        """Group the requests that one process can measure. Importing the libraries takes longer than a small member."""
        alike: dict[object, list[ProfileRequest]] = {}
        for want in wanted:
            member = self._find_member(want)
            fusion = can_be_fused(self.spec, member, DeviceKind.CPU), may_share_layers(self.spec, member)
            settings = member.model.format, fusion
            is_plain = want.partition is None and not want.known
            alike.setdefault((want.device_type, want.batch_sizes, settings) if is_plain else want, []).append(want)
        return [share for requests in alike.values() for share in self._divide_by_size(requests)]

    def _group_modules(self, wanted: Sequence[ProfileRequest]) -> list[_Group]:
        """Group the requests for a program's modules on one type of GPU, so that the program is loaded once."""
        groups: dict[object, list[ProfileRequest]] = {}
        gpu_types = {device.type for device in self.devices if device.kind is DeviceKind.GPU}
        for want in wanted:
            is_module = want.device_type in gpu_types and self._find_member(want).name in list_module_members(self.spec)
            groups.setdefault((want.device_type, want.batch_sizes) if is_module else want, []).append(want)
        return list(groups.values())

    def _divide_by_size(self, requests: _Group) -> list[_Group]:
        """Give each device a share of the requests with about the same bytes of models, so that all end together."""
        sizes = {want: _estimate_model_bytes(self._find_member(want)) for want in requests}
        shares: list[list[ProfileRequest]] = [[] for _ in self.devices]
        for want in sorted(requests, key=sizes.__getitem__, reverse=True):
            smallest = min(shares, key=lambda share: sum(sizes[other] for other in share))
            smallest.append(want)
        return [share for share in shares if share]

    def _measure_group(self, group: _Group, *, quick: bool) -> Iterator[tuple[ProfileRequest, Iterable[Profile]]]:
        """Yield each request with its profiles. After a failure, each remaining one gets its own process."""
        remaining = deque(group)
        if len(group) > 1:
            profiles: list[Profile] = []
            with suppress(RuntimeCommandError):
                for record in self._run_profiling(group, quick=quick):
                    if "seconds" in record:
                        profiles.append(_parse_profile(remaining[0], record))
                    elif not record["batchSize"]:  # the member is complete
                        yield remaining.popleft(), profiles
                        profiles = []
        for want in remaining:
            yield want, self._measure_if_possible(want, quick=quick)

    def _run_in_parallel(self, run: Callable[[_Group, Profiler], None], wanted: Sequence[_Group]) -> None:
        """Process the groups on all devices at once, and raise the first error."""
        pending, results = deque(wanted), SimpleQueue[Exception | None]()

        def work(device: Device) -> None:
            with suppress(IndexError):  # no request is left
                while want := pending.popleft():
                    try:
                        run(want, replace(self, devices=(device,)))
                        results.put(None)
                    except Exception as error:  # the caller's thread raises it
                        results.put(error)

        for device in self.devices[: len(wanted)]:
            threading.Thread(target=work, args=(device,), daemon=True).start()  # Ctrl-C must not wait for it
        try:
            for _ in wanted:
                if error := results.get():
                    raise error
        finally:
            pending.clear()

    def _measure_if_possible(self, want: ProfileRequest, *, quick: bool) -> Iterator[Profile]:
        try:
            yield from self.measure(want, quick=quick)
        except RuntimeCommandError as error:
            # A model that cannot be partitioned is also profiled whole, which reveals whether it is broken.
            tolerated = {OutOfMemoryError.exit_code, *([ModelInvalidError.exit_code] if want.partition else [])}
            if error.exit_code not in tolerated and want.batch_sizes:
                raise
            note(f"{error}; planning without this profile")

    def measure(self, want: ProfileRequest, *, quick: bool) -> Iterator[Profile]:
        """Yield single-point profiles as they are measured; a later point replaces one of the same batch size.

        Raises:
            RuntimeCommandError: The model failed to load or run.
        """
        if all(device.type != want.device_type for device in self.devices):
            yield from self._measure_partitioned(self._find_member(want), want)
            return
        for record in self._run_profiling([want], quick=quick):
            if "seconds" in record:
                yield _parse_profile(want, record)

    def _run_profiling(self, group: _Group, *, quick: bool) -> Iterator[MemberRecord | ProfilingProgress]:
        """Yield the runtime's records for requests that differ only in their member."""
        want = group[0]
        spec, member = self.spec, self._find_member(want)
        device = next(device for device in self.devices if device.type == want.device_type)
        peers = [other for other in self.devices if other.cores and other.node == device.node and not quick]
        needs_layers = self._needs_layers(want, quick=quick)
        lacks_only_costs = bool(want.known) and not want.needs_layers
        request = {
            "members": [to_runtime_member(self._find_member(each), each.digest) for each in group],
            **dump_tensors(spec),
            "devices": [to_runtime_device(device)],
            "batchSizes": [*want.batch_sizes, *(point.batch_size for point in want.known)],
            "folds": lacks_only_costs or can_be_fused(spec, member, device.kind),
            "layers": needs_layers,
            "skipLayers": not needs_layers,
            "known": [dump_known_point(point) for point in want.known],
            "peers": [to_runtime_device(other) for other in peers],
            "quick": quick,
            "verification": spec.verification,
            "turns": math.ceil(len(spec.members) / len(self.devices)),
            **describe_program(spec, member, device.kind),
        }
        with tempfile.TemporaryFile() as file:  # it has no name, so the user's rows cannot be left behind
            if self.sample is not None:
                file.write(self.sample.content)
                file.flush()
                request["data"] = f"/proc/{os.getpid()}/fd/{file.fileno()}"
            yield from run_runtime_command(PROFILE, parse_request(PROFILE.request, request))

    def _needs_layers(self, want: ProfileRequest, *, quick: bool) -> bool:
        """Return whether to measure layers. A new full profile has them for the folds that may be added later."""
        if want.known:
            return want.needs_layers
        return not quick or may_share_layers(self.spec, self._find_member(want))

    def _measure_partitioned(self, member: MemberSpec, want: ProfileRequest) -> Iterator[Profile]:
        """Yield single-point profiles of a member that is partitioned across two devices."""
        first, second = map(to_runtime_device, find_pair(self.devices, want.device_type))
        request = PartitionRequest(
            member=to_runtime_member(member, want.digest),
            inputs=self.spec.inputs,
            devices=(first, second),
            batch_sizes=want.batch_sizes,
            chart=False,
        )
        for record in run_runtime_command(PARTITION, request):
            yield Profile(want.digest, want.device_type, want.precision, (parse_point(record),), want.partition)

    def _find_member(self, want: ProfileRequest) -> MemberSpec:
        """Return a member that needs this profile; members that share a file may differ in their partitioning."""
        return next(
            member
            for member in self.spec.members
            if (self.digests[member.name], member.precision) == (want.digest, want.precision)
            and want.partition in (None, member.partition)
        )


def load_transform_profile(
    spec: EnsembleSpec,
    stated: ProfileTable,
    store: ProfileStore,
    sample: ProfilingRows | None,
    *,
    refresh: bool,
    is_optional: bool = False,
    quiet: bool = False,
) -> ProfileTable:
    """Return a table with the profile of an ensemble's transforms: a stated or cached one, or a new measurement.

    Args:
        stated: The profiles in the manifest and in the user's files.
        sample: The items to profile on, for which `store` was opened.
        refresh: Ignore a cached profile.
        is_optional: Return an empty table instead of measuring.
        quiet: Show no progress, because another thread does.

    Raises:
        RuntimeCommandError: A transform cannot be loaded, or rejects an item of the sample.
    """
    key = get_transform_key(spec)
    profile = find_transform_profile(spec, stated)
    if profile is None and not refresh:
        profile = find_transform_profile(spec, store.load([key]))
    if profile is None and is_optional:
        return ProfileTable()
    if profile is None:
        profile = _measure_transforms(spec, sample, quiet=quiet)
        store.discard(key)
        store.save(profile)
    return build_table([profile])


def _measure_transforms(spec: EnsembleSpec, sample: ProfilingRows | None, *, quiet: bool) -> Profile:
    request = build_profile_request(spec)
    if is_profiled_on_samples(spec):
        request |= spec.model_dump(mode="json", by_alias=True, include={"verification"})
    with (
        progress(quiet=quiet) as bar,
        tempfile.TemporaryFile() as file,
    ):  # it has no name, so no items can be left behind
        bar.add_task("profiling", total=None, detail=f"transform {format_transform_name(spec)}")
        if sample is not None:
            file.write(sample.content)
            file.flush()
            request["data"] = f"/proc/{os.getpid()}/fd/{file.fileno()}"
        records = list(run_runtime_command(PROFILE_TRANSFORMS, parse_request(TransformProfileRequest, request)))
    digest, device_type, precision, _ = get_transform_key(spec)
    points = tuple(map(parse_point, records))
    return Profile(digest, device_type, precision, points, transform=parse_transform_facts(records[0]["transform"]))


def may_share_layers(spec: EnsembleSpec, member: MemberSpec) -> bool:
    """Return whether a member may share layers with another one.

    The layers of a torch member take a conversion to ONNX, which would delay the first response of ordinary folds.
    Its archive must therefore have a weight in common with another member's.
    """
    others = list_sharing_candidates(spec, member)
    if member.model.format == ModelFormat.ONNX or not others:
        return bool(others)
    checksums = _read_weight_checksums(member)
    return any(not checksums.isdisjoint(_read_weight_checksums(other)) for other in others)


def _read_weight_checksums(member: MemberSpec) -> set[tuple[int, int]]:
    """Return the size and the CRC of each large tensor in a local torch archive, from its table of contents."""
    uri = urlsplit(member.model.uri)
    if uri.scheme != "file":
        return set()
    try:
        with zipfile.ZipFile(unquote(uri.path)) as archive:
            entries = archive.infolist()
    except (OSError, zipfile.BadZipFile):  # profiling reports it
        return set()
    # Tensors are numbered. The other entries hold the code, which folds have in common too.
    tensors = [entry for entry in entries if entry.filename[-1:].isdigit()]
    return {(entry.file_size, entry.CRC) for entry in tensors if entry.file_size >= _MIN_WEIGHT_BYTES}
