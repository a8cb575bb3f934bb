"""Checks that the pods of saved functions have the unstored paths which these read, and keep what they write. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import PurePosixPath

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_operator.api.placement import Placement
from ensemble_operator.manifests.objects import Object
from ensemble_runtime.config.transforms.functions import PROJECT_ROLE, FunctionsOptions
from ensemble_runtime.config.transforms.spec import find_functions_options
from ensemble_runtime.errors import ManifestError

_FIELD = "spec.placement.volumeMounts"


def place_writes(document: Object, spec: EnsembleSpec, *, discards_writes: bool, has_own_image: bool) -> None:
    """Add the options that say where a pod's writes go to an InferenceEnsemble.

    Args:
        discards_writes: The user's statement that the written files may be lost. An emptyDir is one too.
        has_own_image: Whether the user has built the image, which may then hold the paths that are only read.

    Raises:
        ManifestError: A path has no volume.
    """
    options = find_functions_options(spec)
    if options is None or spec.transforms is None:
        return
    settings = document["spec"]["transforms"][0]["options"]
    if not has_own_image:
        _check_external_paths(options, spec.placement)
    if discards_writes:
        settings["discardWrites"] = True

    claims, scratch = _list_writable_mounts(spec.placement)
    folder = options.writes_folder
    is_project = PROJECT_ROLE in spec.transforms[0].sources
    has_relative_paths = not all(path.startswith("/") for path in options.written_paths)
    # A project's server also keeps the files that no record of the sample has written, such as a retrained model.
    if folder is None and claims and (is_project or has_relative_paths):
        folder = str(PurePosixPath(claims[0], document["metadata"]["name"]))
        settings["writesFolder"] = folder

    may_lose = discards_writes or options.discard_writes
    for path in (*options.written_paths, *options.writable_paths):
        _check_written_path(path, folder, [*claims, *scratch], is_project=is_project, may_lose=may_lose)


def _check_external_paths(options: FunctionsOptions, placement: Placement) -> None:
    mounts = [mount.mount_path for mount in placement.volume_mounts or ()]
    for path in options.external_paths:
        if not _is_mounted(path, mounts):
            raise ManifestError(
                f"{_FIELD}: got none for {path}, which the functions read; mount a volume there, or save a project "
                f"again with --include {path} to store a frozen copy"
            )


def _check_written_path(
    path: str, folder: str | None, mounts: Sequence[str], *, is_project: bool, may_lose: bool
) -> None:
    """A pod's root is read-only, so a live function that names an absolute path cannot do without a volume."""
    is_absolute = path.startswith("/")
    has_temporary_place = is_project or not is_absolute
    is_kept = _is_mounted(path if is_absolute else folder, mounts)
    if is_kept or (may_lose and has_temporary_place):
        return
    place = "there" if is_absolute else f"at {folder or '/data'}"
    statement = "pass --discard-writes" if has_temporary_place else "an emptyDir"
    raise ManifestError(
        f"{_FIELD}: got none for {path}, which the functions may write; mount a persistentVolumeClaim with "
        f"`readOnly: false` {place}, or {statement} if the files may be lost with their pod"
    )


def _is_mounted(path: str | None, mounts: Sequence[str]) -> bool:
    return path is not None and any(map(PurePosixPath(path).is_relative_to, mounts))


def _list_writable_mounts(placement: Placement) -> tuple[list[str], list[str]]:
    """Return the paths of the writable claims and CSI volumes, and those of the emptyDirs."""
    volumes = {volume.name: volume for volume in placement.volumes or ()}
    claims, scratch = [], []
    for mount in placement.volume_mounts or ():
        if mount.read_only:
            continue
        claim = volumes[mount.name].persistent_volume_claim or volumes[mount.name].csi
        if claim is not None and claim.is_writable:
            claims.append(mount.mount_path)
        elif volumes[mount.name].empty_dir is not None:
            scratch.append(mount.mount_path)
    return claims, scratch
