"""Collects the planner's input on this machine (manifest, digests, devices, profiles), and runs the planner."""

from __future__ import annotations

import math
import signal
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass, replace
from functools import partial
from itertools import combinations, product
from pathlib import Path
from typing import TYPE_CHECKING, Any

from ensemble_operator import planner
from ensemble_operator.api.ensemble import EnsembleSpec, InferenceEnsemble, MemberSpec
from ensemble_operator.api.manifest import Manifest
from ensemble_operator.api.objective import Goal
from ensemble_operator.inventory.device import Device
from ensemble_operator.inventory.simulated import build_simulated_devices
from ensemble_operator.manifests.fusion import can_be_fused
from ensemble_operator.manifests.planning_problem import (
    build_problem,
    list_required_pair_profiles,
    list_required_profiles,
    select_usable_devices,
)
from ensemble_operator.manifests.profile_completion import add_missing_parts
from ensemble_operator.manifests.runtime_config import to_runtime_member
from ensemble_operator.manifests.shared_layers import has_sharing_candidates
from ensemble_operator.manifests.transforms import find_transform_profile, format_transform_name, get_transform_key
from ensemble_operator.planner import Plan, Problem, Progress
from ensemble_operator.profiles.table import InterferenceKey, ProfileRequest, ProfileTable, parse_model_profiles
from ensemble_runtime.commands.messages.profiling import PairsRequest
from ensemble_runtime.commands.table import INTERFERENCE, SERVE
from ensemble_runtime.config import DeviceKind, Member
from ensemble_runtime.config.formats import format_info
from ensemble_runtime.config.transforms.spec import find_functions_options, is_batched, list_module_members
from ensemble_runtime.errors import EnsembleError
from ensemble_runtime.util.formatting import format_number
from ensemblectl.clients.host.client import run_runtime_command
from ensemblectl.clients.host.pool import HOSTS
from ensemblectl.clients.host.preloading import find_libraries
from ensemblectl.running.local.devices import count_local_cores, discover_local_devices, merge_cpu_devices
from ensemblectl.running.local.models import (
    apply_length_limits,
    build_request,
    check_members,
    fetch_digests,
    fetch_missing,
    restrict_to_working_gpus,
    warn_about_spec,
)
from ensemblectl.running.local.profile_store import ProfileStore, get_default_root, read_cpu_model
from ensemblectl.running.local.profiling import Profiler, load_transform_profile, may_share_layers
from ensemblectl.running.local.training.selection import warn_about_versions
from ensemblectl.running.local.unprofiled_plans import build_nominal_profiles, may_run_in_process
from ensemblectl.util.manifests.files import read_manifest, read_profiles
from ensemblectl.util.messages import note, progress

if TYPE_CHECKING:
    from ensemblectl.data.sample import ProfilingRows, SampleFile

_PHYSICAL_KINDS = (DeviceKind.GPU, DeviceKind.CPU)
_QUICK_FOLDER = "quick"
"""Not `provisional`: the estimates that 0.6.0 has cached there may end at batch size 1."""
_MAX_LATENCY_RATIO = 0.9
"""Larger CPU sets cost throughput, so they must lower the p99 to this fraction."""


def measure_interference(
    spec: EnsembleSpec, digests: Mapping[str, str], profiles: ProfileTable, plan: Plan, store: ProfileStore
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
        and not (device.kind is DeviceKind.GPU and set(pair) & set(list_module_members(spec)))
    ]
    with progress() as bar:
        task = bar.add_task("profiling pairs", total=len(wanted), detail="", visible=bool(wanted))
        for device, pair, sizes in wanted:
            bar.update(task, detail=f"{' and '.join(pair)} on {device.type}")
            fields = dict(build_request(spec, [members[name] for name in pair], digests, device))
            for record in run_runtime_command(INTERFERENCE, PairsRequest(**fields, batch_sizes=sizes, pairs=(pair,))):
                one, other = record["digest"], record["other"]
                factors[device.type, one, other] = factor = min(20.0, max(0.05, record["factor"]))
                if profile := profiles.get(one, device.type, members[pair[0]].precision.value):
                    store.save(profile, {other: factor})
            bar.update(task, advance=1)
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


@dataclass(frozen=True)
class PlanningInput:
    """An ensemble with its devices and profiles."""

    ensemble: InferenceEnsemble
    digests: dict[str, str]
    """Digests by member name; see `Member.digest`."""
    devices: tuple[Device, ...]
    """The devices that the ensemble may use."""
    profiles: ProfileTable
    row_bytes: int
    """Maximum row size according to the manifest, before the members' length limits are applied."""
    is_provisional: bool = False
    """Whether quick profiles stand in for full ones."""
    local_cores: int | None = None
    """With transforms: the cores of this machine."""
    has_synthetic_profiles: bool = False
    """Whether members have just been profiled on synthetic rows."""
    is_nominal: bool = False
    """Whether the profiles only stand in for measurements that the plan does not need; see `unprofiled_plans`."""

    @property
    def problem(self) -> Problem:
        """The allocation problem for the planner."""
        return build_problem(
            self.ensemble.spec,
            self.digests,
            self.devices,
            self.profiles,
            pairs=True,
            folds=True,
            local_cores=self.local_cores,
        )


def prepare_planning(
    file: Path | Manifest,
    profile_files: Sequence[Path],
    *,
    refresh: bool = False,
    to_evaluate: bool = False,
    quick: bool = False,
    data: SampleFile | None = None,
    has_few_rows: bool = False,
    shows_plan: bool = True,
) -> PlanningInput:
    """Read a manifest, resolve digests and devices, and measure the missing profiles.

    Profiles in the manifest or in `profile_files` take precedence over cached ones. For the Latency objective, the
    devices include the best size of CPU sets, unless the manifest sets that size or limits the devices.

    Args:
        file: The manifest, or its file.
        profile_files: Additional ModelProfile files.
        refresh: Ignore cached profiles and measure again.
        to_evaluate: See `load_manifest`.
        quick: Use quick profiles for members that have none. They are cached separately.
        data: The rows to profile on. Cached profiles of other rows are replaced.
        has_few_rows: Do not measure batched transforms. Their profile only sizes the workers, and one suffices.
        shows_plan: Whether the plan's rates are needed. Without them, some ensembles need no profile.

    Raises:
        EnsembleError: The manifest is invalid, a model or a device is missing, or profiling failed.
    """
    manifest = file if isinstance(file, Manifest) else read_manifest(file, to_evaluate=to_evaluate)
    spec = manifest.ensemble.spec
    warn_about_spec(spec)
    row_bytes = spec.row_bytes
    stated = _read_stated_profiles(manifest, profile_files)
    needs_profiles = shows_plan or data is not None or bool(stated.profiles)
    may_skip_profiles = quick and not needs_profiles and may_run_in_process(spec)
    ensemble, digests, devices = _resolve_ensemble(manifest, preloads=may_skip_profiles)
    spec = ensemble.spec
    if may_skip_profiles and _can_use_nominal_profiles(spec, digests, devices):
        return _prepare_unprofiled(ensemble, digests, devices, row_bytes)
    sample, items = (None, None) if data is None else _read_samples(ensemble, data)
    profile_on = partial(_profile_devices, ensemble, digests, stated, row_bytes, sample, refresh=refresh, quick=quick)
    if spec.transforms:
        load = partial(load_transform_profile, spec, stated, _profile_store(spec, items), items, refresh=refresh)
        if _keeps_its_gpu(spec, devices):  # its profile times nothing, so the two imports of the program may overlap
            with ThreadPoolExecutor(1) as pool:
                loading = pool.submit(load, quiet=True)
                return _merge_transforms(profile_on(devices), loading.result())
        with _import_member_libraries(spec, devices):
            transforms = load(is_optional=has_few_rows and is_batched(spec.transforms))
        profile_on = partial(_add_transforms, profile_on, transforms)
    is_open = spec.devices.max is None and "cpu_cores_per_device" not in spec.devices.model_fields_set
    if spec.objective.goal is Goal.LATENCY and is_open:
        return _choose_core_sets(devices, profile_on)
    return profile_on(devices)


def _read_stated_profiles(manifest: Manifest, files: Sequence[Path]) -> ProfileTable:
    documents = list(manifest.profiles)
    for path in files:
        documents += read_profiles(path)
    row_bytes = manifest.ensemble.spec.row_bytes
    return parse_model_profiles(document for document in documents if document.spec.row_bytes in (None, row_bytes))


def _resolve_ensemble(
    manifest: Manifest, *, preloads: bool
) -> tuple[InferenceEnsemble, dict[str, str], tuple[Device, ...]]:
    """Return the ensemble, its digests and its devices. With `preloads`, the server's imports begin meanwhile."""
    spec = manifest.ensemble.spec
    with HOSTS.import_meanwhile(find_libraries(SERVE, spec)) if preloads else nullcontext():
        spec, devices = restrict_to_working_gpus(spec, _list_devices(manifest))
    devices = select_usable_devices(spec, devices)
    spec, digests = resolve_digests(spec)
    physical = [device for device in devices if device.kind in _PHYSICAL_KINDS]
    spec = apply_length_limits(spec, digests, physical)
    return manifest.ensemble.model_copy(update={"spec": spec}), digests, devices


def _can_use_nominal_profiles(spec: EnsembleSpec, digests: Mapping[str, str], devices: Sequence[Device]) -> bool:
    """Return whether the devices are CPUs, and the cache has no profiles that could give another plan."""
    if any(device.kind is not DeviceKind.CPU for device in devices):
        return False
    store = _profile_store(spec)
    if find_transform_profile(spec, store.load([get_transform_key(spec)])) is None:
        return True
    # The verification of `save` leaves the transforms' profile too, but only quick ones of the members.
    full = store.load(request.key for request in list_required_profiles(spec, digests, devices))
    return not full.profiles and not _may_share_layers(spec)


def _may_share_layers(spec: EnsembleSpec) -> bool:
    return any(has_sharing_candidates(spec, member) for member in spec.members)


def _prepare_unprofiled(
    ensemble: InferenceEnsemble, digests: dict[str, str], devices: tuple[Device, ...], row_bytes: int
) -> PlanningInput:
    return PlanningInput(
        ensemble,
        digests,
        devices,
        build_nominal_profiles(ensemble.spec, digests, devices),
        row_bytes,
        is_provisional=_may_share_layers(ensemble.spec),
        local_cores=count_local_cores(),
        is_nominal=True,
    )


def _keeps_its_gpu(spec: EnsembleSpec, devices: Sequence[Device]) -> bool:
    """Return whether a program that was saved on a GPU has one here."""
    options = find_functions_options(spec)
    has_gpu = any(device.kind is DeviceKind.GPU for device in devices)
    return has_gpu and options is not None and options.was_saved_on_gpu


def _import_member_libraries(spec: EnsembleSpec, devices: Sequence[Device]) -> AbstractContextManager[None]:
    """Overlap these imports with the transforms' profile, which counts only its own CPU time."""
    has_only_cpus = all(device.kind is DeviceKind.CPU for device in devices)
    return HOSTS.import_meanwhile(find_libraries(SERVE, spec)) if has_only_cpus else nullcontext()


def _read_samples(ensemble: InferenceEnsemble, data: SampleFile) -> tuple[ProfilingRows | None, ProfilingRows | None]:
    """Return the rows to profile the members on, and the items for the transforms."""
    # The readers are imported on demand, because `up` keeps its imports for as long as it serves.
    from ensemblectl.data.sample import read_item_sample, read_sample

    rows = read_sample(ensemble, data)
    return rows, read_item_sample(ensemble, data) if ensemble.spec.transforms else None


def _add_transforms(
    profile_on: Callable[[tuple[Device, ...]], PlanningInput], transforms: ProfileTable, devices: tuple[Device, ...]
) -> PlanningInput:
    """Profile the members on the devices, and add the transforms' profile and the cores that they may use."""
    return _merge_transforms(profile_on(devices), transforms)


def _merge_transforms(prepared: PlanningInput, transforms: ProfileTable) -> PlanningInput:
    return replace(prepared, profiles=prepared.profiles.merge(transforms), local_cores=count_local_cores())


def _choose_core_sets(
    devices: tuple[Device, ...], profile_on: Callable[[tuple[Device, ...]], PlanningInput]
) -> PlanningInput:
    """Double the size of the CPU sets for as long as that lowers the predicted latency."""
    cores = sum(device.kind is DeviceKind.CPU for device in devices)
    best, chosen = profile_on(devices), 1
    if cores < 2:
        return best
    lowest = _predict_cpu_p99(best)
    for size in sorted({min(2**power, cores) for power in range(1, cores.bit_length() + 1)}):
        if lowest == 0:
            return best
        trial = profile_on(merge_cpu_devices(devices, size))
        if (p99 := _predict_cpu_p99(trial)) < _MAX_LATENCY_RATIO * lowest:
            best, chosen, lowest = trial, size, p99
        elif lowest < math.inf:
            break
    if chosen > 1:
        note(f"CPU sets of {chosen} cores give the lowest latency; in a cluster, set `devices.cpuCoresPerDevice`")
    return best


def _predict_cpu_p99(prepared: PlanningInput) -> float:
    """Return the best plan's p99 in seconds: infinite if there is no plan, and 0 if it uses no CPU set."""
    try:
        plan = planner.make_plan(prepared.problem)
    except EnsembleError:  # larger sets may have the memory; otherwise planning reports the error again
        return math.inf
    return (plan.p99_seconds or 0.0) if any(device.kind is DeviceKind.CPU for device in plan.devices) else 0.0


def _profile_devices(
    ensemble: InferenceEnsemble,
    digests: dict[str, str],
    stated: ProfileTable,
    row_bytes: int,
    sample: ProfilingRows | None,
    devices: tuple[Device, ...],
    *,
    refresh: bool,
    quick: bool,
) -> PlanningInput:
    """Load or measure the profiles that are not stated; see `prepare_planning`."""
    spec, physical = ensemble.spec, [device for device in devices if device.kind in _PHYSICAL_KINDS]
    store, quick_store = _profile_store(spec, sample), _profile_store(spec, sample, _QUICK_FOLDER)
    needed = (*list_required_profiles(spec, digests, physical), *list_required_pair_profiles(spec, digests, physical))
    # A declared partition profile may apply to any objective; it then overrides the cached one.
    undeclared = (want for want in needed if want.partition is None or stated.missing([want]))
    keys = [want.key for want in undeclared]
    cached = ProfileTable() if refresh else store.load(keys)
    missing = cached.merge(stated).missing(needed)
    cached_only = ProfileTable({key: profile for key, profile in cached.profiles.items() if not stated.get(*key)})
    may_share = may_share_layers if quick else has_sharing_candidates
    wanted = add_missing_parts(spec, digests, physical, missing, cached_only, may_share=may_share)
    profiler = Profiler(spec, digests, devices, store, sample)
    provisional = tuple(want for want in wanted if quick and want.partition is None and not cached_only.get(*want.key))
    estimates = quick_store.load(want.key for want in provisional)
    estimates = _drop_unfused_tabular_estimates(spec, digests, physical, estimates)
    unestimated = _list_unestimated(provisional, needed, estimates)
    quick_requests = add_missing_parts(spec, digests, physical, unestimated, estimates, may_share=may_share)
    wanted = tuple(want for want in wanted if want not in provisional)
    unknown = {want.digest for want in (*wanted, *unestimated) if want.batch_sizes}
    fetch_missing(to_runtime_member(m, digests[m.name]) for m in spec.members if digests[m.name] in unknown)
    measured = replace(profiler, store=quick_store).measure_all(quick_requests, quick=True)
    measured = measured.merge(profiler.measure_all(wanted, discard=refresh))
    check_members(spec, digests, physical, unknown & {digest for digest, *_ in measured.profiles})
    profiles = estimates.merge(cached).merge(measured).merge(stated)
    prepared = PlanningInput(ensemble, digests, devices, profiles, row_bytes, is_provisional=bool(provisional))
    return replace(prepared, has_synthetic_profiles=bool(unknown) and sample is None)


def _list_unestimated(
    provisional: Sequence[ProfileRequest], needed: Sequence[ProfileRequest], estimates: ProfileTable
) -> list[ProfileRequest]:
    """Return the provisional requests without a quick profile. One ends early, so it needs only the smallest sizes."""
    smallest = estimates.missing(replace(want, batch_sizes=(min(want.batch_sizes),)) for want in needed)
    keys = {want.key for want in smallest}
    return [want for want in provisional if want.key in keys]


def _drop_unfused_tabular_estimates(
    spec: EnsembleSpec, digests: Mapping[str, str], devices: Sequence[Device], estimates: ProfileTable
) -> ProfileTable:
    """Drop the quick profiles of tabular members that now need fusion costs, so that they are taken again.

    These costs depend on whether the model is a forest. Finding that out loads it, which is most of a quick profile.
    """
    kept = dict(estimates.profiles)
    for member, device in product(spec.members, devices):
        key = (digests[member.name], device.type, member.precision.value, None)
        lacks_costs = key in kept and kept[key].architecture is None
        if lacks_costs and format_info(member.model.format).is_tabular and can_be_fused(spec, member, device.kind):
            del kept[key]
    return replace(estimates, profiles=kept)


def advise_real_rows(prepared: PlanningInput) -> None:
    """Log a note if the cost of a row may depend on its values. An ONNX file may hold trees, or take token IDs."""
    spec = prepared.ensemble.spec
    profile = find_transform_profile(spec, prepared.profiles) if spec.transforms else None
    facts = profile.transform if profile else None
    if facts is not None and facts.rows is None:
        note(f"the plan leaves out transform {format_transform_name(spec)}, as {facts.item}; profile with --data")
    has_text = any(tensor.text for tensor in spec.inputs)
    has_tabular_member = any(format_info(member.model.format).is_tabular for member in spec.members)
    has_images = any(len(tensor.shape) >= 2 for tensor in spec.inputs)
    if prepared.has_synthetic_profiles and (has_text or has_tabular_member or not has_images):
        note("the speed was measured on synthetic rows; for trees and text, run `ensemblectl profile --data ROWS`")


def with_interference(prepared: PlanningInput) -> PlanningInput:
    """Add the measured interference between the members that the plan co-locates."""
    spec, digests, profiles = prepared.ensemble.spec, prepared.digests, prepared.profiles
    store = _profile_store(spec)
    measured = measure_interference(spec, digests, profiles, planner.make_plan(prepared.problem), store)
    return replace(prepared, profiles=measured.merge(profiles))


def _profile_store(spec: EnsembleSpec, sample: ProfilingRows | None = None, folder: str = "") -> ProfileStore:
    """Return the profile cache for this CPU model and row size."""
    return ProfileStore(
        get_default_root() / folder, read_cpu_model(), spec.row_bytes, sample.digest if sample else None
    )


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
    # Every command that loads models passes through here.
    warn_about_versions(spec)
    HOSTS.expect_libraries(find_libraries(SERVE, spec))
    unpinned = [member for member in spec.members if member.digest is None]
    fetched = fetch_digests(unpinned)
    pinned = {}
    for member in unpinned:
        with_digest = pin_digest(member, fetched[member.name])
        if with_digest.digest != with_digest.model.sha256:
            pinned[member.name] = with_digest
    members = tuple(pinned.get(member.name, member) for member in spec.members)
    spec = pin_transform_files(spec.model_copy(update={"members": members}))
    return spec, {m.name: m.digest or fetched[m.name] for m in members}


def pin_transform_files(spec: EnsembleSpec) -> EnsembleSpec:
    """Return the spec with the digest of each file of a transform, fetching those that have none."""
    if not spec.transforms:
        return spec
    transforms = []
    for transform in spec.transforms:
        files = dict(transform.files or {})
        unpinned = [Member(name=role, model=file.source) for role, file in files.items() if file.sha256 is None]
        for role, digest in fetch_digests(unpinned).items():
            files[role] = files[role].model_copy(update={"sha256": digest})
        transforms.append(transform.model_copy(update={"files": files or None}))
    return spec.model_copy(update={"transforms": tuple(transforms)})


def pin_digest(member: MemberSpec, sha256: str) -> MemberSpec:
    """Return a member with the digest of its model file."""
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
    with progress() as bar, defer_first_interrupt() if anytime else nullcontext(lambda: False) as interrupted:
        task = bar.add_task("planning", detail="")

        def report(at: Progress) -> None:
            detail = f"{format_number(at.rate)} rows/s, upper bound {format_number(at.bound)}"
            bar.update(task, completed=at.evaluated, total=at.of, detail=detail)

        def stop() -> bool:
            return interrupted() or time.monotonic() >= deadline

        return planner.candidates(problem, count, stop=stop, progress=report)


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
