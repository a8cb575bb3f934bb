"""In-place updates: the versions of its configuration that a runtime can switch between while it serves.

The operator or `ensemblectl up --watch` writes an `Update` to the file that `ensemble-runtime serve --updates` watches,
and reads the `UpdateState` from the key ``update`` of the statistics. A version holds only the fields that can change
in place, so it cannot alter a member's format, its Secret, or its opt-ins for pickle and code.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Annotated, Any, Protocol, Self

from pydantic import Field, StringConstraints, ValidationError

from ensemble_runtime.config.base import MAX_MEMBERS, DeviceKind, Name, Schema, format_path, optional
from ensemble_runtime.config.capacity.sharding import shard_summed_members
from ensemble_runtime.config.capacity.sizes import batches_in_flight
from ensemble_runtime.config.combining.combination import Cascade
from ensemble_runtime.config.combining.rules import rule_traits
from ensemble_runtime.config.explanation import BACKGROUND_KEY, Explanation
from ensemble_runtime.config.fusion import expand_fused_groups
from ensemble_runtime.config.member import Member, ModelSource
from ensemble_runtime.config.rollouts.analysis import Analysis, AnalysisSums
from ensemble_runtime.config.rollouts.fitted import Document, FittedFields, remove_fitted_fields
from ensemble_runtime.config.runtime_config import Cell, RuntimeConfig
from ensemble_runtime.config.serving import Quorum
from ensemble_runtime.config.transforms.spec import (
    Transformable,
    TransformSpec,
    find_app_options,
    has_side_effects,
    list_transform_files,
)
from ensemble_runtime.config.verification import SAMPLES_KEY, Verification
from ensemble_runtime.errors import ManifestError

MAX_UPDATE_BYTES = 2**20
"""The maximum size of the file that holds an `Update`."""

UPDATE_FILE_VARIABLE = "ENSEMBLE_UPDATE_FILE"
"""The environment variable that is the default of `serve --updates`."""
SNAPSHOTS_VARIABLE = "ENSEMBLES_SNAPSHOTS"
"""The environment variable that names a folder for copies of local files, if the next version will overwrite them."""
SIDECARS_VARIABLE = "ENSEMBLE_DOWNLOAD_SIDECARS"
"""The environment variable that maps the files which need a Secret to the addresses of their sidecars, in JSON."""

VersionId = Annotated[str, StringConstraints(pattern=r"^[A-Za-z0-9][A-Za-z0-9._-]*$", max_length=63)]

_SERVING_FIELDS = ("quorum", "timeout_ms", "member_timeout_ms")
_ESTIMATES = {"predicted_rows_per_second", "under_load_requests"}
"""Fields that the plan derives. A runtime keeps those that it started with."""
_SIGNATURE_FIELDS = {"inputs", "outputs"}
_ENVIRONMENT_FIELDS = {"trainedWith", "image", "imageVariant", "env"}

FieldPath = tuple[str | int, ...]


class Versioned(Transformable, Protocol):
    """The fields of a manifest's spec, or of a `RuntimeConfig`, that name the files of a version."""

    @property
    def verification(self) -> Verification | None:
        """The samples file."""

    @property
    def explanation(self) -> Explanation | None:
        """The settings of explanations."""


class RestartRequiredError(ManifestError):
    """A version is valid, but cannot be applied in place."""


class MemberVersion(Schema):
    """The fields of a member that can change in place. `Version.apply` validates them."""

    weight: float
    shadow: bool = False
    uri: str
    sha256: str | None = None
    calibration: str | None = None


class Version(Schema):
    """The fields of a `RuntimeConfig` that can change in place."""

    id: VersionId = Field(description="Chosen by the writer, and returned in responses as the parameter `revision`.")
    members: dict[Name, MemberVersion] = Field(max_length=MAX_MEMBERS)
    cascade: Cascade | None = None
    quorum: Quorum | None = None
    timeout_ms: float
    member_timeout_ms: float | None = None
    verification: Verification | None = optional("The samples that the models of this version must reproduce.")
    fitted: FittedFields | None = optional("Default: those of the configuration.")

    @classmethod
    def of(cls, config: RuntimeConfig, id: str) -> Self:
        """Return the version that a configuration describes."""
        members = {
            m.name: MemberVersion(
                weight=m.weight, shadow=m.shadow, uri=m.model.uri, sha256=m.model.sha256, calibration=m.calibration
            )
            for m in config.members
        }
        serving = {name: getattr(config.serving, name) for name in _SERVING_FIELDS}
        cascade = config.combination.cascade
        fitted = FittedFields.of(config)
        return cls(id=id, members=members, cascade=cascade, verification=config.verification, fitted=fitted, **serving)

    def without_fitted_fields(self) -> Self:
        """Return the version for a runtime whose configuration has the same fitted fields."""
        return self.model_copy(update={"fitted": None})

    def apply(self, config: RuntimeConfig) -> RuntimeConfig:
        """Return a configuration with the fields of this version.

        Raises:
            ManifestError: The version has other members, or the result is invalid.
        """
        names = [member.name for member in config.members]
        if set(self.members) != set(names):
            raise ManifestError(f"members: got {', '.join(self.members)}, expected {', '.join(names)}")
        document = config.model_dump()
        for member in document["members"]:
            own = self.members[member["name"]]
            member |= {"weight": own.weight, "shadow": own.shadow, "calibration": own.calibration}
            member["model"] |= {"uri": own.uri, "sha256": own.sha256}
        document["combination"]["cascade"] = self.cascade
        document["verification"] = self.verification
        document["serving"] |= {name: getattr(self, name) for name in _SERVING_FIELDS}
        if self.fitted is not None:
            self.fitted.write_to(document)
        try:
            return RuntimeConfig.model_validate(document)
        except ValidationError as error:
            raise ManifestError(_summarize(error)) from None


class Update(Schema):
    """The desired state of a runtime. To promote the candidate, write it unchanged as `current`."""

    current: Version = Field(description="Serves clients once its models are loaded. A runtime starts with it.")
    candidate: Version | None = Field(None, description="Is loaded beside `current`, and serves no client.")
    analysis: Analysis | None = Field(None, description="Compare the candidate with `current` on live requests.")

    @classmethod
    def parse(cls, text: bytes) -> Self:
        """Parse the content of an update file.

        Raises:
            ManifestError: It is too large or invalid.
        """
        if len(text) > MAX_UPDATE_BYTES:
            raise ManifestError(f"the update is larger than {MAX_UPDATE_BYTES} bytes")
        try:
            return cls.model_validate_json(text)
        except ValidationError as error:
            raise ManifestError(_summarize(error)) from None


class UpdatePhase(StrEnum):
    """The progress of a version that does not serve clients."""

    LOADING = "Loading"
    READY = "Ready"
    """Every cell has loaded and warmed up its models. An analysis runs in this phase."""
    FAILED = "Failed"
    """The version is not tried again until it has left the `Update`, or the runtime restarts."""


class UpdateState(Schema):
    """The observed state of a runtime."""

    current: VersionId | None = Field(None, description="The version that serves; None until there is an `Update`.")
    candidate: VersionId | None = Field(
        None, description="`Update.current` until it serves, and then `Update.candidate`. None for an invalid file."
    )
    phase: UpdatePhase | None = Field(None, description="The phase of `candidate`.")
    reason: str = Field("", description="The cause of the phase Failed.")
    needs_restart: bool = Field(False, description="The version failed only because it was to be loaded in place.")
    analysis: AnalysisSums | None = Field(None, description="The sums of the candidate's analysis in this runtime.")
    tuning: tuple[Name, ...] | None = optional("The members that serve on their reference models until they are tuned.")


@dataclass(frozen=True, slots=True)
class InPlaceChange:
    """The result of `check_in_place`."""

    reason: str = ""
    """Why the change needs a restart; empty if it can be made in place."""
    loads: tuple[str, ...] = ()
    """The members that are in memory twice during the change: those with a new model, and their fused groups."""
    loads_transforms: bool = False
    """Whether a second set of transform workers runs during the change."""

    @property
    def loaded_names(self) -> tuple[str, ...]:
        """All that is loaded, for messages."""
        return (*self.loads, "the transforms") if self.loads_transforms else self.loads


def explain_unavailable_analysis(current: Transformable, candidate: Transformable) -> str | None:
    """Return why two versions cannot be compared on live requests, or None if they can."""
    if has_side_effects(current) or has_side_effects(candidate):
        return "the saved functions have side effects, and an analysis would run each record again"
    apps = filter(None, map(find_app_options, (current, candidate)))
    if not all(app.posts_json for app in apps):
        return "the web app was saved with bodies other than JSON, and an analysis compares only those"
    return None


def check_in_place(running: RuntimeConfig, desired: RuntimeConfig, *, is_starting: bool = False) -> InPlaceChange:
    """Return whether a runtime can switch to another configuration while it serves.

    The caller checks that the devices have memory for `loads`, and that the runtime can read the new files.
    With `is_starting`, `desired` may be the result of several changes.
    """
    try:
        reachable = Version.of(desired, "desired").without_fitted_fields().apply(running)
    except ManifestError as error:
        return InPlaceChange(str(error))
    got, wanted = (config.model_dump(by_alias=True, exclude=_ESTIMATES) for config in (reachable, desired))
    paths = list_fixed_differences(got, wanted)
    if paths:
        return InPlaceChange(describe_fixed_change(paths) or f"{format_path(paths[0])} cannot change in place")
    pairs = list(zip(running.members, desired.members, strict=True))
    replaced = [new for old, new in pairs if model_identity(old) != model_identity(new)]
    reasons = [
        *_check_settings(running, desired, has_new_shadows=any(old.shadow != new.shadow for old, new in pairs)),
        *_check_fitted_files(running, desired),
        *_check_replacements(desired, replaced, is_starting=is_starting),
        *_check_modules(running, desired, replaced),
    ]
    if reasons:
        return InPlaceChange(reasons[0])
    has_new_files = replaced or has_new_transform_files(running, desired)
    if desired.is_in_process and (has_new_files or desired.verification != running.verification):
        return _replace_workers(desired)
    loads = expand_fused_groups(desired, (member.name for member in replaced))
    return InPlaceChange(loads=loads, loads_transforms=has_new_transform_files(running, desired))


def _replace_workers(config: RuntimeConfig) -> InPlaceChange:
    """Return the change of an ensemble whose workers hold all its members."""
    if config.has_gpu_workers:
        return InPlaceChange("the plan has no GPU memory for a second set of transform workers")
    return InPlaceChange(loads=tuple(member.name for member in config.members), loads_transforms=True)


def list_fixed_differences(running: Document, desired: Document) -> list[FieldPath]:
    """Remove the fitted fields from two dumped documents, and return the paths at which they still differ."""
    remove_fitted_fields(running)
    remove_fitted_fields(desired)
    return list(_find_differences(running, desired))


def describe_fixed_change(paths: Sequence[FieldPath]) -> str:
    """Name the signature and the environment, each with its first changed field. It is empty if neither changed."""
    causes = []
    for subject, fields in (("signature", _SIGNATURE_FIELDS), ("environment", _ENVIRONMENT_FIELDS)):
        changed = [path for path in paths if fields.intersection(path)]
        if changed:
            causes.append(f"the {subject} ({format_path(changed[0])})")
    return f"{' and '.join(causes)} cannot change in place" if causes else ""


def list_fitted_files(ensemble: Versioned) -> dict[str, ModelSource]:
    """Return the files of `FittedFields`, by their keys among the fetched models."""
    sources = list_transform_files(ensemble.transforms)
    if ensemble.explanation is not None:
        sources[BACKGROUND_KEY] = ensemble.explanation.background.source
    return sources


def list_version_files(ensemble: Versioned) -> dict[str, ModelSource]:
    """Return all files that a version can replace, by their keys among the fetched models."""
    sources = {member.name: member.model for member in ensemble.members}
    if ensemble.verification is not None:
        sources[SAMPLES_KEY] = ensemble.verification.source
    return sources | list_fitted_files(ensemble)


def has_new_transform_files(running: Transformable, desired: Transformable) -> bool:
    """Return whether a file of the transforms has another content."""
    return _identify_files(running.transforms) != _identify_files(desired.transforms)


def _identify_files(transforms: Sequence[TransformSpec] | None) -> dict[str, str]:
    return {key: source.sha256 or source.uri for key, source in list_transform_files(transforms).items()}


def _check_fitted_files(running: RuntimeConfig, desired: RuntimeConfig) -> Iterator[str]:
    before = list_fitted_files(running)
    for key, source in list_fitted_files(desired).items():
        if source == before[key]:
            continue
        if source.sha256 is None:
            yield f"{key} has no `sha256`"
        if source.secret_name is not None:
            yield f"{key} is downloaded with a Secret, which the serving container does not have"


def list_postponable_members(config: RuntimeConfig) -> set[str]:
    """Return the members that can be tuned while they serve: those that run only on local CPUs, and whole.

    A model that is loaded in place on a GPU would run without CUDA graphs.
    """
    cpus = {device.name for device in config.devices if device.kind is DeviceKind.CPU}
    excluded = {cell.member for cell in config.cells if cell.device not in cpus or cell.second_device is not None}
    return {member.name for member in config.members} - excluded


def model_identity(member: Member) -> tuple[str, str | None]:
    """Return a key that differs between two versions of a member if they need different models."""
    return member.model.sha256 or member.model.uri, member.calibration


def _check_settings(running: RuntimeConfig, desired: RuntimeConfig, *, has_new_shadows: bool) -> Iterator[str]:
    old, new = (config.combination.cascade for config in (running, desired))
    if (old and old.stages) != (new and new.stages):
        yield "combination.cascade.stages cannot change in place"
    if has_new_shadows:
        yield from _check_new_shadows(running, desired)
    has_new_samples = desired.verification not in (None, running.verification)
    if has_new_samples and desired.verification is not None and desired.verification.secret_name is not None:
        yield "`verification` is downloaded with a Secret, which the serving container does not have"
    if shard_summed_members(running) != shard_summed_members(desired):
        yield "`shadow` cannot change in place for a member whose output a shard adds to those of others"


def _check_new_shadows(running: RuntimeConfig, desired: RuntimeConfig) -> Iterator[str]:
    rule = desired.combination.rule
    if rule_traits(rule).needs_model or running.combined_outputs != desired.combined_outputs:
        yield f"`shadow` cannot change in place, because rule {rule} depends on the number of members"
    if any(transform.parse_options().names_members for transform in desired.transforms or ()):
        yield "`shadow` cannot change in place, because a transform has been given the names of the combined members"


def _check_modules(running: RuntimeConfig, desired: RuntimeConfig, replaced: Sequence[Member]) -> Iterator[str]:
    if desired.list_module_cells() and (replaced or has_new_transform_files(running, desired)):
        yield "the process of a GPU has imported the program, and can hold only one version of it"


def _check_replacements(config: RuntimeConfig, replaced: Sequence[Member], *, is_starting: bool) -> Iterator[str]:
    for member in replaced:
        for reason in _check_replacement(config, member):
            yield f"member '{member.name}' {reason}"
        is_fused = any(member.name in group for group in config.folds)
        if member.shadow and is_fused and not is_starting:
            yield f"member '{member.name}' is a shadow in a fused group, where its new model could fail the others"


def _check_replacement(config: RuntimeConfig, member: Member) -> Iterator[str]:
    if member.model.sha256 is None:
        yield "has no `model.sha256`"
    if member.model.secret_name is not None:
        yield "is downloaded with a Secret, which the serving container does not have"
    if member.partition is not None:
        yield "is partitioned"
    devices = {device.name: device for device in config.devices}
    for cell in (config.cells[index] for index in config.cells_of(member.name)):
        if config.shard is not None or cell.device not in devices:
            yield "runs on a shard"
        elif any(member.is_engine_pinned(f"{framework}.stream.cuda-graph") for framework in ("onnx", "torch")):
            yield "pins CUDA graphs, which cannot be captured while the device serves"
        elif cell.limit_bytes is not None:
            yield "has a memory limit on a shared GPU"
        elif devices[cell.device].kind is DeviceKind.GPU and not _can_load_beside_batches(config, cell):
            yield "is on a GPU with variable shapes, or whose batches do not overlap, as with `hosting: Isolated`"


def _can_load_beside_batches(config: RuntimeConfig, cell: Cell) -> bool:
    """With variable shapes, a GPU captures CUDA graphs while it serves, which a load would disturb."""
    return config.has_fixed_shapes and batches_in_flight(config, cell) > 1


def _find_differences(old: Any, new: Any, path: FieldPath = ()) -> Iterator[FieldPath]:
    """Yield the path of each field in which two dumped documents differ."""
    if old == new:
        return
    if isinstance(old, dict) and isinstance(new, dict):
        for key in old | new:
            yield from _find_differences(old.get(key), new.get(key), (*path, key))
    elif isinstance(old, tuple | list) and isinstance(new, tuple | list) and len(old) == len(new):
        for index, (before, after) in enumerate(zip(old, new, strict=True)):
            yield from _find_differences(before, after, (*path, index))
    else:
        yield path


def _summarize(error: ValidationError) -> str:
    first = error.errors()[0]
    return f"{format_path(first['loc'])}: {first['msg'].removeprefix('Value error, ')}".removeprefix(": ")[:400]
