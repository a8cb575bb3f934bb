"""Measures the profile of an ensemble's transforms on this machine."""

from __future__ import annotations

import os
import tempfile
from typing import TYPE_CHECKING

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_operator.manifests.transforms import (
    build_profile_request,
    find_transform_profile,
    format_transform_name,
    get_transform_key,
    is_profiled_on_samples,
)
from ensemble_operator.profiles.profile import Profile
from ensemble_operator.profiles.table import ProfileTable, build_table, parse_point, parse_transform_facts
from ensemble_runtime.commands.base import parse_request
from ensemble_runtime.commands.table import PROFILE_TRANSFORMS
from ensemble_runtime.config.transforms.profiling import TransformProfileRequest
from ensemblectl.clients.host.client import run_runtime_command
from ensemblectl.running.local.profile_store import ProfileStore
from ensemblectl.util.messages import progress

if TYPE_CHECKING:
    from ensemblectl.data.sample import Sample


def load_transform_profile(
    spec: EnsembleSpec,
    stated: ProfileTable,
    store: ProfileStore,
    sample: Sample | None,
    *,
    refresh: bool,
    is_optional: bool = False,
) -> ProfileTable:
    """Return a table with the profile of an ensemble's transforms: a stated or cached one, or a new measurement.

    Args:
        stated: The profiles in the manifest and in the user's files.
        sample: The items to profile on, for which `store` was opened.
        refresh: Ignore a cached profile.
        is_optional: Return an empty table instead of measuring.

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
        profile = _measure_transforms(spec, sample)
        store.discard(key)
        store.save(profile)
    return build_table([profile])


def _measure_transforms(spec: EnsembleSpec, sample: Sample | None) -> Profile:
    request = build_profile_request(spec)
    if is_profiled_on_samples(spec):
        request |= spec.model_dump(mode="json", by_alias=True, include={"verification"})
    with progress() as bar, tempfile.TemporaryFile() as file:  # it has no name, so no items can be left behind
        bar.add_task("profiling", total=None, detail=f"transform {format_transform_name(spec)}")
        if sample is not None:
            file.write(sample.content)
            file.flush()
            request["data"] = f"/proc/{os.getpid()}/fd/{file.fileno()}"
        records = list(run_runtime_command(PROFILE_TRANSFORMS, parse_request(TransformProfileRequest, request)))
    digest, device_type, precision, _ = get_transform_key(spec)
    points = tuple(map(parse_point, records))
    return Profile(digest, device_type, precision, points, transform=parse_transform_facts(records[0]["transform"]))
