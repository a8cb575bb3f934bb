"""Selects the environment in which this process runs models, and warns if it is not that of their training."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from urllib.parse import unquote

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_runtime.config import Member, ModelFormat, ModelSource
from ensemble_runtime.config.pins import make_pins, split_pin
from ensemble_runtime.data.versions.files import read_model_versions
from ensemble_runtime.data.versions.installed import REMEDY, describe_mismatch, read_installed_versions
from ensemblectl.clients.host.client import set_default_python
from ensemblectl.running.local.models import fetch_models
from ensemblectl.running.local.training.environment import Environment, provide_training_environment
from ensemblectl.running.local.training.requirements import TrainedModel, merge_versions
from ensemblectl.running.local.training.wheels import find_wheels
from ensemblectl.util.messages import format_names, note, warn

STACKING_MODEL = "combination.model"

_environment: Environment | None = None
_reported_mismatches: set[str] = set()


def use_training_environment(models: Sequence[TrainedModel]) -> None:
    """Run the runtime with the models' versions of training, for the rest of this process.

    Raises:
        EnsembleError: The versions conflict, are not supported, or cannot be installed.
    """
    global _environment
    versions = merge_versions(models)
    if versions.untrusted:
        note(f"--training-env: ignoring {format_names(sorted(versions.untrusted))}, which need the opt-in for pickles")
    wanted = versions.preferred | versions.required
    if wanted.items() <= read_installed_versions().items() and not versions.wheels:
        note("--training-env: the models record no other versions than the installed ones")
        return

    _environment = provide_training_environment(versions)
    set_default_python(_environment.python)
    provided = {name: _environment.versions.get(name) for name in wanted}
    required_first = sorted(make_pins(provided), key=lambda pin: split_pin(pin)[0] not in versions.required)
    note(f"using the training environment {_environment.python.parents[1]}, with {format_names(required_first)}")
    for name, version in wanted.items():
        if provided[name] != version:
            note(f"it has {name} {provided[name]}, because {version} cannot be installed with the other packages")


def is_in_training_environment() -> bool:
    """Return whether the runtime has other packages than this process."""
    return _environment is not None


def list_trained_models(spec: EnsembleSpec, *, fetch: bool = True) -> list[TrainedModel]:
    """Return the models and the transforms' files whose versions of training are known.

    Args:
        fetch: Whether to download remote files that may record versions.
    """
    sources = {member.name: member.model for member in spec.members}
    if spec.combination.model is not None:
        sources[STACKING_MODEL] = spec.combination.model
    for index, transform in enumerate(spec.transforms or ()):
        sources |= {f"transforms[{index}].files.{role}": source for role, source in transform.sources.items()}
    models = [read_trained_model(name, source, fetch=fetch) for name, source in sources.items()]
    wheels = find_wheels(spec)
    return [replace(model, wheels=wheels) for model in models if model.pins]


def read_trained_model(name: str, source: ModelSource, *, fetch: bool) -> TrainedModel:
    """Return the versions in a source's `trainedWith` and in its file. See `list_trained_models` for `fetch`."""
    pins = read_model_versions(source.trained_with, locate_file(source, fetch=fetch))
    return TrainedModel(name, pins, may_run_code=source.allow_pickle or bool(source.allow_code))


def locate_file(source: ModelSource, *, fetch: bool) -> Path | None:
    """Return a source's file if it is local. With `fetch`, a remote one that may record versions is downloaded."""
    if source.uri.startswith("file://"):
        return Path(unquote(source.uri.removeprefix("file://")))
    if fetch and source.format == ModelFormat.SKLEARN:
        return fetch_models([Member(name="model", model=source)])["model"].path
    return None


def find_mismatches(models: Sequence[TrainedModel]) -> dict[str, str]:
    """Describe the unsupported difference from the runtime's versions, for each model that has one."""
    installed = None if _environment is None else _environment.versions
    mismatches = {model.name: describe_mismatch(model.pins, installed) for model in models}
    return {name: mismatch for name, mismatch in mismatches.items() if mismatch is not None}


def warn_about_versions(spec: EnsembleSpec) -> None:
    """Warn about the models of an ensemble, without downloading any."""
    warn_about_models(list_trained_models(spec, fetch=False))


def warn_about_models(models: Sequence[TrainedModel]) -> None:
    """Warn about each unsupported difference from the versions of training, once in this process."""
    mismatches = find_mismatches(models)
    for mismatch in sorted(set(mismatches.values()) - _reported_mismatches):
        _reported_mismatches.add(mismatch)
        names = format_names(name for name in mismatches if mismatches[name] == mismatch)
        warn(f"{names}: {mismatch}, so the predictions may be wrong; {REMEDY}")
