"""Collects the planner's input on this machine (manifest, digests, devices, profiles), and runs the planner."""

from __future__ import annotations

import math
import signal
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, replace
from itertools import combinations
from pathlib import Path
from typing import Any

from ensemble_operator.api.ensemble import EnsembleSpec, InferenceEnsemble, MemberSpec
from ensemble_operator.api.manifest import Manifest
from ensemble_operator.cli.local.models import (
    apply_length_limits,
    check_members,
    dump_config,
    fetch_digests,
    fetch_missing,
    restrict_to_working_gpus,
    warn_about_spec,
)
from ensemble_operator.cli.manifest_file import read_manifest, read_profiles
from ensemble_operator.cli.output import format_number, note, note_if_no_tty, progress
from ensemble_operator.inventory.device import Device
from ensemble_operator.inventory.local import build_simulated_devices, discover_local_devices
from ensemble_operator.inventory.runtime_command import RuntimeCommandError, run_runtime_command
from ensemble_operator.manifests.fusion import add_missing_fusion_costs, can_be_fused
from ensemble_operator.manifests.planning_problem import (
    build_problem,
    list_required_pair_profiles,
    list_required_profiles,
    select_usable_devices,
)
from ensemble_operator.manifests.runtime_config import to_runtime_device, to_runtime_member
from ensemble_operator.planner.campaign import Progress
from ensemble_operator.planner.pairs import pair_of
from ensemble_operator.planner.plan import Plan
from ensemble_operator.planner.problem import Problem
from ensemble_operator.planner.solve import candidates, make_plan
from ensemble_operator.profiles.profile import Profile
from ensemble_operator.profiles.store import ProfileStore, get_default_root, read_cpu_model
from ensemble_operator.profiles.table import (
    InterferenceKey,
    ProfileRequest,
    ProfileTable,
    build_table,
    dump_known_point,
    parse_model_profiles,
    parse_point,
)
from ensemble_runtime.config import DeviceKind
from ensemble_runtime.errors import ModelInvalidError, OutOfMemoryError

_PHYSICAL_KINDS = (DeviceKind.GPU, DeviceKind.CPU)


def measure_profiles(
    spec: EnsembleSpec,
    digests: Mapping[str, str],
    devices: Sequence[Device],
    missing: Sequence[ProfileRequest],
    store: ProfileStore,
) -> ProfileTable:
    """Measure the missing profiles on the first device of each type, and cache each point immediately.

    Raises:
        RuntimeCommandError: A model failed to load or run. It is not an error if a model is too large for a device,
            cannot be partitioned, or lacks only its fused costs; the planner then omits that option.
    """
    measured: dict[tuple[ProfileRequest, int], Profile] = {}
    names = dict.fromkeys(_member_for(want, spec, digests).name for want in missing)
    with progress() as bar:
        total = sum(len(want.batch_sizes) + sum(not p.further_seconds for p in want.known) for want in missing)
        task = bar.add_task("profiling", total=total, detail="", visible=bool(total))
        for want in missing:
            member = _member_for(want, spec, digests)
            bar.update(task, detail=f"{member.name} on {want.device_type}")
            try:
                for profile in _profile_member(spec, member, devices, want):
                    store.save(profile)
                    if not measured:  # only once a model is known to match the manifest
                        note_if_no_tty(f"profiling {', '.join(names)}")
                    measured[want, profile.points[0].batch_size] = profile
                    bar.update(task, completed=len(measured))
            except RuntimeCommandError as error:
                # A model that cannot be partitioned is also profiled whole, which reveals whether it is broken.
                tolerated = {OutOfMemoryError.exit_code, *([ModelInvalidError.exit_code] if want.partition else [])}
                if error.exit_code not in tolerated and want.batch_sizes:
                    raise
                note(f"{error}; planning without this profile")
    return build_table(measured.values())


def _member_for(want: ProfileRequest, spec: EnsembleSpec, digests: Mapping[str, str]) -> MemberSpec:
    """Return a member that needs this profile; members that share a file may differ in their partitioning."""
    return next(
        member
        for member in spec.members
        if (digests[member.name], member.precision) == (want.digest, want.precision)
        and want.partition in (None, member.partition)
    )


def measure_interference(
    spec: EnsembleSpec,
    digests: Mapping[str, str],
    profiles: ProfileTable,
    plan: Plan,
    store: ProfileStore,
) -> ProfileTable:
    """Measure the unknown interference between members that a plan co-locates on physical devices.

    Raises:
        RuntimeCommandError: A model failed to load or run.
    """
    factors: dict[InterferenceKey, float] = {}
    members = {member.name: member for member in spec.members}
    wanted = [
        (device, pair, sizes)
        for device, pair, sizes in _colocated_pairs(plan)
        if (device.type, *(digests[name] for name in pair)) not in profiles.interference
    ]
    with progress() as bar:
        task = bar.add_task("profiling pairs", total=len(wanted), detail="", visible=bool(wanted))
        for device, pair, sizes in wanted:
            bar.update(task, detail=f"{' and '.join(pair)} on {device.type}")
            request = {
                "members": [dump_config(to_runtime_member(members[name], digests[name])) for name in pair],
                "inputs": [dump_config(tensor) for tensor in spec.inputs],
                "outputs": [dump_config(tensor) for tensor in spec.outputs],
                "device": dump_config(to_runtime_device(device)),
                "batchSizes": sizes,
                "pairs": [pair],
            }
            for record in run_runtime_command("interference", document=request):
                one, other = record["digest"], record["other"]
                factors[device.type, one, other] = factor = min(20.0, max(0.05, record["factor"]))
                if profile := profiles.get(one, device.type, members[pair[0]].precision.value):
                    store.save(profile, {other: factor})
            bar.advance(task)
    return ProfileTable({}, factors)


def _colocated_pairs(plan: Plan) -> Iterator[tuple[Device, tuple[str, str], dict[str, int]]]:
    """Yield each co-located pair of members once per device type, with their median batch sizes."""
    seen: set[tuple[str, str, str]] = set()
    folds = {name: fold for fold in plan.problem.folded for name in fold}
    for device, row in zip(plan.problem.devices, plan.matrix, strict=True):
        placed = [member for member, batch in zip(plan.problem.members, row, strict=True) if batch]
        sizes = {member.name: member.profiles[device.type].middle.batch_size for member in placed}
        for pair in combinations(sorted(sizes), 2):
            is_fused = pair[1] in folds.get(pair[0], ())
            if device.kind is not DeviceKind.SIMULATED and (device.type, *pair) not in seen and not is_fused:
                seen.add((device.type, *pair))
                yield device, pair, {name: sizes[name] for name in pair}


def _profile_member(
    spec: EnsembleSpec, member: MemberSpec, devices: Sequence[Device], want: ProfileRequest
) -> Iterator[Profile]:
    """Yield single-point profiles as they are measured; a later point replaces one of the same batch size."""
    device = next((d for d in devices if d.type == want.device_type), None)
    if device is None:
        yield from _profile_partitioned(spec, member, pair_of(devices, want.device_type), want)
        return
    request = {
        "members": [dump_config(to_runtime_member(member, want.digest))],
        "inputs": [dump_config(tensor) for tensor in spec.inputs],
        "outputs": [dump_config(tensor) for tensor in spec.outputs],
        "devices": [dump_config(to_runtime_device(device))],
        "batchSizes": [*want.batch_sizes, *(point.batch_size for point in want.known)],
        "folds": bool(want.known) or can_be_fused(spec, member, device.kind),
        "known": [dump_known_point(point) for point in want.known],
        "peers": [
            dump_config(to_runtime_device(other)) for other in devices if other.cores and other.node == device.node
        ],
    }
    for record in run_runtime_command("profile", document=request):
        if "seconds" in record:
            points, architecture = (parse_point(record),), record.get("architecture")
            yield Profile(want.digest, want.device_type, want.precision, points, architecture=architecture)


def _profile_partitioned(
    spec: EnsembleSpec, member: MemberSpec, pair: tuple[Device, Device], want: ProfileRequest
) -> Iterator[Profile]:
    """Yield single-point profiles of a member that is partitioned across two devices."""
    request = {
        "member": dump_config(to_runtime_member(member, want.digest)),
        "inputs": [dump_config(tensor) for tensor in spec.inputs],
        "devices": [dump_config(to_runtime_device(device)) for device in pair],
        "batchSizes": want.batch_sizes,
        "chart": False,
    }
    for record in run_runtime_command("partition", document=request):
        yield Profile(want.digest, want.device_type, want.precision, (parse_point(record),), want.partition)


@dataclass(frozen=True)
class PlanningInput:
    """An ensemble with its devices and complete profiles."""

    ensemble: InferenceEnsemble
    digests: dict[str, str]
    """Digests by member name; see `Member.digest`."""
    devices: tuple[Device, ...]
    """The devices that the ensemble may use."""
    profiles: ProfileTable
    row_bytes: int
    """Maximum row size according to the manifest, before the members' length limits are applied."""

    @property
    def problem(self) -> Problem:
        """The allocation problem for the planner."""
        return build_problem(self.ensemble.spec, self.digests, self.devices, self.profiles, pairs=True, folds=True)


def prepare_planning(
    file: Path, profile_files: Sequence[Path], *, refresh: bool = False, to_evaluate: bool = False
) -> PlanningInput:
    """Read a manifest, resolve digests and devices, and measure the missing profiles.

    Profiles in the manifest or in `profile_files` take precedence over cached ones.

    Args:
        file: The manifest.
        profile_files: Additional ModelProfile files.
        refresh: Ignore cached profiles and measure again.
        to_evaluate: See `load_manifest`.

    Raises:
        EnsembleError: The manifest is invalid, a model or a device is missing, or profiling failed.
    """
    manifest = read_manifest(file, to_evaluate=to_evaluate)
    spec = manifest.ensemble.spec
    warn_about_spec(spec)
    row_bytes = spec.row_bytes
    documents = (*manifest.profiles, *(p for path in profile_files for p in read_profiles(path)))
    stated = parse_model_profiles(document for document in documents if document.spec.row_bytes in (None, row_bytes))
    spec, devices = restrict_to_working_gpus(spec, _list_devices(manifest))
    devices = select_usable_devices(spec, devices)
    spec, digests = resolve_digests(spec)
    physical = [device for device in devices if device.kind in _PHYSICAL_KINDS]
    spec = apply_length_limits(spec, digests, physical)
    store = _profile_store(spec)
    needed = (*list_required_profiles(spec, digests, physical), *list_required_pair_profiles(spec, digests, physical))
    # A declared partition profile may apply to any objective; it then overrides the cached one.
    undeclared = (want for want in needed if want.partition is None or stated.missing([want]))
    cached = ProfileTable() if refresh else store.load(want.key for want in undeclared)
    missing = cached.merge(stated).missing(needed)
    unknown = {want.digest for want in missing}
    fetch_missing(to_runtime_member(m, digests[m.name]) for m in spec.members if digests[m.name] in unknown)
    cached_only = ProfileTable({key: profile for key, profile in cached.profiles.items() if not stated.get(*key)})
    measured = measure_profiles(
        spec, digests, devices, add_missing_fusion_costs(spec, digests, physical, missing, cached_only), store
    )
    check_members(spec, digests, physical, unknown & {digest for digest, *_ in measured.profiles})
    ensemble = manifest.ensemble.model_copy(update={"spec": spec})
    return PlanningInput(ensemble, digests, devices, cached.merge(measured).merge(stated), row_bytes)


def with_interference(prepared: PlanningInput) -> PlanningInput:
    """Add the measured interference between the members that the plan co-locates."""
    spec, digests, profiles = prepared.ensemble.spec, prepared.digests, prepared.profiles
    store = _profile_store(spec)
    measured = measure_interference(spec, digests, profiles, make_plan(prepared.problem), store)
    return replace(prepared, profiles=measured.merge(profiles))


def _profile_store(spec: EnsembleSpec) -> ProfileStore:
    """Return the profile cache for this CPU model and row size."""
    return ProfileStore(get_default_root(), read_cpu_model(), spec.row_bytes)


def _list_devices(manifest: Manifest) -> tuple[Device, ...]:
    choice = manifest.ensemble.spec.devices
    kinds = set(_PHYSICAL_KINDS) & set(choice.effective_kinds)
    tell = note if DeviceKind.GPU in kinds else None
    local = discover_local_devices(choice.cpu_cores_per_device, tell=tell) if kinds else ()
    return (*local, *build_simulated_devices(choice.simulated))


def resolve_digests(spec: EnsembleSpec) -> tuple[EnsembleSpec, dict[str, str]]:
    """Return the spec and each member's profile digest, fetching unpinned models to hash them.

    If the profile digest covers more than the file, the file's own digest is pinned in the spec, because it cannot be
    recovered from the profile digest.
    """
    unpinned = [member for member in spec.members if member.digest is None]
    fetched = fetch_digests(unpinned) if unpinned else {}
    members = tuple(
        _pin_digest(m, fetched[m.name]) if m.name in fetched and m.rows_interact else m for m in spec.members
    )
    return spec.model_copy(update={"members": members}), {m.name: m.digest or fetched[m.name] for m in members}


def _pin_digest(member: MemberSpec, sha256: str) -> MemberSpec:
    return member.model_copy(update={"model": member.model.model_copy(update={"sha256": sha256})})


def find_best_plans(
    problem: Problem, count: int = 1, *, anytime: bool = False, seconds: float = math.inf
) -> list[Plan]:
    """Return the best distinct plans, best first, showing a progress bar.

    Args:
        problem: The allocation problem.
        count: The maximum number of plans.
        anytime: Whether the first Ctrl-C ends the search with the best plans so far instead of aborting.
        seconds: Time limit, after which the best plans so far are returned.

    Raises:
        OutOfMemoryError: The members do not fit on the devices.
    """
    deadline = time.monotonic() + seconds
    with progress() as bar, defer_first_interrupt() if anytime else nullcontext(_never) as interrupted:
        task = bar.add_task("planning", detail="")

        def report(at: Progress) -> None:
            detail = f"{format_number(at.rate)} rows/s, upper bound {format_number(at.bound)}"
            bar.update(task, completed=at.evaluated, total=at.of, detail=detail)

        def stop() -> bool:
            return interrupted() or time.monotonic() >= deadline

        return candidates(problem, count, stop=stop, progress=report)


def _never() -> bool:
    return False


@contextmanager
def defer_first_interrupt() -> Iterator[Callable[[], bool]]:
    """Yield a function that reports whether Ctrl-C was pressed; only the second Ctrl-C raises."""
    interrupted = False

    def handle(*_: Any) -> None:
        nonlocal interrupted
        if interrupted:
            raise KeyboardInterrupt
        interrupted = True
        note("stopping the search and using the best plan so far")

    before = signal.signal(signal.SIGINT, handle)
    try:
        yield lambda: interrupted
    finally:
        signal.signal(signal.SIGINT, before)
