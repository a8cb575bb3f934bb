"""Gathers the input of planning: manifest, digests, devices and profiles."""

from __future__ import annotations

import codecs
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from ensemble_operator.api.ensemble import EnsembleSpec, InferenceEnsemble, MemberSpec
from ensemble_operator.api.manifest import Manifest, load_manifest, load_profiles
from ensemble_operator.api.profile import ModelProfile
from ensemble_operator.cli.fetching import fetch_digests, fetch_missing
from ensemble_operator.cli.input_lengths import apply_length_limits
from ensemble_operator.cli.member_checks import check_members
from ensemble_operator.cli.output import note
from ensemble_operator.cli.profile_measurement import measure_interference, measure_profiles
from ensemble_operator.inventory.device import Device
from ensemble_operator.inventory.local import build_simulated_devices, discover_local_devices
from ensemble_operator.manifests.fusion import add_missing_fusion_costs
from ensemble_operator.manifests.planning_problem import (
    build_problem,
    list_required_pair_profiles,
    list_required_profiles,
    select_usable_devices,
)
from ensemble_operator.manifests.runtime_config import to_runtime_member
from ensemble_operator.planner.problem import Problem
from ensemble_operator.planner.solve import make_plan
from ensemble_operator.profiles.store import ProfileStore, get_default_root, read_cpu_model
from ensemble_operator.profiles.table import ProfileTable, parse_model_profiles
from ensemble_runtime.config import DeviceKind
from ensemble_runtime.errors import ManifestError

_PHYSICAL_KINDS = (DeviceKind.GPU, DeviceKind.CPU)


@dataclass(frozen=True)
class PlanningInput:
    """A manifest on these devices, with all costs known."""

    ensemble: InferenceEnsemble
    digests: dict[str, str]
    """Of each member; see `Member.digest`."""
    devices: tuple[Device, ...]
    """Those that the ensemble may use."""
    profiles: ProfileTable
    row_bytes: int
    """Most bytes of a row by the manifest; the members may take less."""

    @property
    def problem(self) -> Problem:
        """The planner's problem."""
        return build_problem(self.ensemble.spec, self.digests, self.devices, self.profiles, pairs=True, folds=True)


def prepare_planning(
    file: Path, profile_files: Sequence[Path], *, refresh: bool = False, to_evaluate: bool = False
) -> PlanningInput:
    """Read a manifest, find digests and devices, and measure what is not known yet.

    What is written in the manifest or in profile files counts before what was measured earlier.

    Args:
        file: The manifest.
        profile_files: Files of ModelProfiles besides.
        refresh: Measure again what was measured before.
        to_evaluate: See `load_manifest`.

    Raises:
        EnsembleError: The manifest is wrong, a model or a device is missing, or measuring failed.
    """
    manifest = read_manifest(file, to_evaluate=to_evaluate)
    spec = manifest.ensemble.spec
    row_bytes = spec.row_bytes
    documents = (*manifest.profiles, *(p for path in profile_files for p in _read_profiles(path)))
    stated = parse_model_profiles(document for document in documents if document.spec.row_bytes in (None, row_bytes))
    devices = select_usable_devices(spec, _list_devices(manifest))
    spec, digests = _resolve_digests(spec)
    real = [device for device in devices if device.kind in _PHYSICAL_KINDS]
    spec = apply_length_limits(spec, digests, real)
    store = _profile_store(spec)
    needed = (*list_required_profiles(spec, digests, real), *list_required_pair_profiles(spec, digests, real))
    # Of a split, what is written may hold for any objective: then what was measured for this one does not count.
    open_ = (want for want in needed if want.partition is None or stated.missing([want]))
    kept = ProfileTable() if refresh else store.load(want.key for want in open_)
    missing = kept.merge(stated).missing(needed)
    unknown = {want.digest for want in missing}
    fetch_missing(to_runtime_member(m, digests[m.name]) for m in spec.members if digests[m.name] in unknown)
    unwritten = ProfileTable({key: profile for key, profile in kept.profiles.items() if not stated.get(*key)})
    measured = measure_profiles(
        spec, digests, devices, add_missing_fusion_costs(spec, digests, real, missing, unwritten), store
    )
    check_members(spec, digests, real, unknown & {digest for digest, *_ in measured.profiles})
    ensemble = manifest.ensemble.model_copy(update={"spec": spec})
    return PlanningInput(ensemble, digests, devices, kept.merge(measured).merge(stated), row_bytes)


def with_interference(prepared: PlanningInput) -> PlanningInput:
    """The same with the interference measured of members that the plan co-locates."""
    spec, digests, profiles = prepared.ensemble.spec, prepared.digests, prepared.profiles
    store = _profile_store(spec)
    measured = measure_interference(spec, digests, profiles, make_plan(prepared.problem), store)
    return replace(prepared, profiles=measured.merge(profiles))


def _profile_store(spec: EnsembleSpec) -> ProfileStore:
    """What was measured of members with rows of this size."""
    return ProfileStore(get_default_root(), read_cpu_model(), spec.row_bytes)


def read_manifest(file: Path, *, to_evaluate: bool = False) -> Manifest:
    """Read and check a manifest.

    Raises:
        ManifestError: The file cannot be read, or something is wrong in it.
    """
    return load_manifest(_read_text(file), folder=str(file.resolve().parent), source=str(file), to_evaluate=to_evaluate)


def _read_profiles(file: Path) -> tuple[ModelProfile, ...]:
    return load_profiles(_read_text(file), source=str(file))


def _read_text(file: Path) -> str:
    try:
        raw = file.read_bytes()
        marked = raw.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))  # as PowerShell's `>` writes it
        return raw.decode("utf-16" if marked else "utf-8")
    except OSError as error:
        raise ManifestError(f"{file}: {error.strerror}") from error
    except UnicodeDecodeError as error:
        raise ManifestError(f"{file}: not a text file in UTF-8 (byte {error.start})") from error


def _list_devices(manifest: Manifest) -> tuple[Device, ...]:
    choice = manifest.ensemble.spec.devices
    kinds = set(_PHYSICAL_KINDS) & set(choice.effective_kinds)
    tell = note if DeviceKind.GPU in kinds else None
    local = discover_local_devices(choice.cpu_cores_per_device, tell=tell) if kinds else ()
    return (*local, *build_simulated_devices(choice.simulated))


def _resolve_digests(spec: EnsembleSpec) -> tuple[EnsembleSpec, dict[str, str]]:
    """What each member's profiles are kept under; models without a digest are fetched to find theirs.

    Where more than the file counts its own digest is pinned: it could not be told from what the profiles are under.
    """
    unpinned = [member for member in spec.members if member.digest is None]
    found = fetch_digests(unpinned) if unpinned else {}
    members = tuple(_pin_digest(m, found[m.name]) if m.name in found and m.rows_interact else m for m in spec.members)
    return spec.model_copy(update={"members": members}), {m.name: m.digest or found[m.name] for m in members}


def _pin_digest(member: MemberSpec, sha256: str) -> MemberSpec:
    return member.model_copy(update={"model": member.model.model_copy(update={"sha256": sha256})})
