"""Reads the versions of training from the arguments of `init`, before any model is loaded."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from ensemble_runtime.config import Member, ModelFormat, ModelSource
from ensemble_runtime.config.model_description import ResolvedModel
from ensemble_runtime.config.pins import parse_requirements
from ensemble_runtime.data.versions.files import read_file_versions
from ensemblectl.clients.host.client import run_runtime_command
from ensemblectl.importing.describe.commands import RESOLVE
from ensemblectl.importing.init.discovery import find_model_files
from ensemblectl.importing.init.importers.registry import find_importer
from ensemblectl.importing.init.imports import expand_argument
from ensemblectl.running.local.models import fetch_models
from ensemblectl.running.local.training.requirements import TrainedModel


def find_trained_models(arguments: Sequence[str], *, allow_pickle: bool) -> list[TrainedModel]:
    """Return the saved ensembles and the model files that the arguments name, with their versions.

    Raises:
        EnsembleError: A path does not exist, or a source cannot be read.
    """
    models = []
    ordinary = []
    for text in (text for argument in arguments for text in expand_argument(argument)):
        importer = None if "://" in text else find_importer(Path(text))
        if importer is None:
            ordinary.append(text)
            continue
        # A plug-in may pass on whatever the model's files say.
        pins, _ = parse_requirements("\n".join(importer.read_versions(Path(text))))
        models.append(TrainedModel(text, pins, allow_pickle))

    for model in _resolve_files(ordinary):
        if model.file is not None:
            pins = read_file_versions(_fetch_file(model.file), model.trained_with)
            name = model.name if "://" in model.file else model.file  # a URI may hold a token
            models.append(TrainedModel(name, pins, allow_pickle))
    return models


def _resolve_files(arguments: Sequence[str]) -> list[ResolvedModel]:
    files, _ = find_model_files(arguments)
    models = [ResolvedModel(file=file.uri or str(file.path), name=str(file.path)) for file in files if not file.source]
    sources = [file.source for file in files if file.source]
    if sources:
        for resolved in run_runtime_command(RESOLVE, None, "--", *sources):
            models += resolved
    return models


def _fetch_file(location: str) -> Path:
    if "://" not in location:
        return Path(location)
    member = Member(name="model", model=ModelSource(uri=location, format=ModelFormat.ONNX))
    return fetch_models([member])[member.name].path
