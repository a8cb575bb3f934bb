"""Compares the versions that trained a runtime's models with the installed ones, before the models are loaded."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from dataclasses import replace

from ensemble_runtime.config import ModelSource, RuntimeConfig
from ensemble_runtime.data.storage.cache import FetchedModel
from ensemble_runtime.data.versions.files import read_file_versions
from ensemble_runtime.data.versions.installed import REMEDY, describe_mismatch
from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.models.combine.rules.registry import COMBINATION_MODEL

_MAX_NAMES = 3
"""Conditions and Events are truncated, and the versions follow the names."""


def list_model_sources(config: RuntimeConfig) -> dict[str, ModelSource]:
    """Return the sources of the members and of the stacking model, by their keys among the fetched models."""
    sources = {member.name: member.model for member in config.members}
    if config.combination.model is not None:
        sources[COMBINATION_MODEL] = config.combination.model
    return sources


def add_file_versions(model: FetchedModel) -> FetchedModel:
    """Return a model with the versions that its file records. This may read the whole file."""
    return replace(model, trained_with=read_file_versions(model.path))


def list_mismatches(sources: Mapping[str, ModelSource], models: Mapping[str, FetchedModel]) -> list[str]:
    """Describe each unsupported difference from the installed versions, for the sources that were fetched."""
    names_by_mismatch = defaultdict(list)
    for name, source in sources.items():
        if name not in models:
            continue
        pins = sorted({*(source.trained_with or ()), *models[name].trained_with})
        if mismatch := describe_mismatch(tuple(pins)):
            names_by_mismatch[mismatch].append(name)

    descriptions = []
    for mismatch, names in names_by_mismatch.items():
        rest = f" and {len(names) - _MAX_NAMES} more" if len(names) > _MAX_NAMES else ""
        descriptions.append(f"{', '.join(names[:_MAX_NAMES])}{rest}: {mismatch}")
    return descriptions


def check_required_versions(config: RuntimeConfig, models: Mapping[str, FetchedModel]) -> None:
    """Check the models that have `requireVersions`.

    Raises:
        ModelInvalidError: One was trained with other versions.
    """
    strict = {name: source for name, source in list_model_sources(config).items() if source.require_versions}
    mismatches = list_mismatches(strict, models)
    if mismatches:
        raise ModelInvalidError(f"{'; '.join(mismatches)}, and `requireVersions` is set; {REMEDY}")
