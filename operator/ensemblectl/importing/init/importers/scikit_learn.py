"""Imports pickled lists and dicts of folds, and the members of scikit-learn's voting and stacking estimators."""

from __future__ import annotations

import re
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from ensemble_runtime.config import ModelFormat, Rule
from ensemble_runtime.config.formats import format_info, installed_formats
from ensemble_runtime.config.model_description import DescriptionRequest
from ensemble_runtime.config.pins import restore_versions
from ensemble_runtime.data.saved_objects import identify_saved_object
from ensemble_runtime.data.tables.columns import match_columns
from ensemble_runtime.data.versions.files import read_file_versions
from ensemblectl.clients.host.client import run_runtime_command
from ensemblectl.importing.describe.commands import DESCRIBE, UnpackedEnsemble
from ensemblectl.importing.init.evidence import require_runnable
from ensemblectl.importing.init.importers.base import ImportedMembers, Importer, ImportRequest
from ensemblectl.importing.init.importers.unpacking import unpack_file
from ensemblectl.importing.init.uris import file_uri

Spec = dict[str, Any]

_ENSEMBLE_CLASS = re.compile(r"(Voting|Stacking)(Classifier|Regressor)|CVBooster|list|dict|OrderedDict|defaultdict")


def is_saved_ensemble(path: Path) -> bool:
    """Return whether a pickle or a skops file holds several models. Nothing is unpickled."""
    plugins = set(installed_formats()).difference(ModelFormat)
    if any(path.suffix.lower() in format_info(name).suffixes for name in plugins):
        return False
    saved = identify_saved_object(path)
    return saved is not None and saved.may_hold_estimator and _ENSEMBLE_CLASS.fullmatch(saved.class_name) is not None


def import_members(request: ImportRequest) -> ImportedMembers:
    """Write the members to files, and combine them as the saved ensemble does."""
    ensemble = unpack_file(request)
    if not ensemble.files:
        request.decisions.add(f"{request.path}: served as one member, because {ensemble.obstacle}")
        return ImportedMembers([request.path])

    hints = replace(request.hints, has_saved_rule=ensemble.has_rule)
    if ensemble.classes and not hints.classes:
        hints = replace(hints, classes={"": ensemble.classes})
    if not ensemble.is_stacked:
        is_plain = ensemble.rule == Rule.MEAN and not ensemble.weights
        return ImportedMembers(ensemble.files, hints, None if is_plain else partial(_set_votes, ensemble))

    *lower_level, final = ensemble.files
    # The whole estimator is inspected too, because its final estimator may need columns that no member uses.
    files = [*lower_level, request.path] if ensemble.passthrough else lower_level
    return ImportedMembers(files, hints, partial(_add_level, ensemble, _describe_source(final, request)))


def _set_votes(ensemble: UnpackedEnsemble, spec: Spec) -> None:
    spec["combination"] = spec.get("combination", {}) | {"rule": ensemble.rule}
    for member, weight in zip(spec["members"], ensemble.weights, strict=False):
        member["weight"] = weight


def _describe_source(file: Path, request: ImportRequest) -> Spec:
    """Return the `model` of a member whose inputs are not the ensemble's, so that the rules of `init` cannot see it."""
    document = DescriptionRequest(files=(str(file),), allow_pickle=request.hints.allow_pickle)
    (described,) = run_runtime_command(DESCRIBE, document)
    model = require_runnable(described)
    source: Spec = {"uri": file_uri(file, request.manifest_folder), "format": model.signature.format}
    source["sha256"] = model.sha256
    if model.signature.is_pickled:
        source["allowPickle"] = True
    if model.signature.modules:
        source["modules"] = model.signature.modules
    if model.signature.trained_with:
        source["trainedWith"] = restore_versions(model.signature.trained_with, read_file_versions(request.path))
    return source


def _add_level(ensemble: UnpackedEnsemble, final_model: Spec, spec: Spec) -> None:
    """Add the final estimator of a stack as the only member of level 2, and the only one with a weight."""
    members = spec["members"][: len(ensemble.files) - 1]
    names = [member["name"] for member in members]
    # For two classes, scikit-learn passes on only the probability of the second.
    elements = [1] if len(ensemble.classes) == 2 else list(range(max(1, len(ensemble.classes))))
    columns = [f"{name}[{element}]" for name in names for element in elements]
    stack = {"groups": [[name] for name in names], "elements": elements}
    stacked_input = {"name": "level1", "datatype": "FP64", "shape": [len(columns)], "columns": columns, "stack": stack}
    # The manifest may have a member's spelling of a feature, such as LightGBM's without spaces.
    declared = [name for tensor in spec["inputs"] for name in tensor.get("columns", [tensor["name"]])]
    passthrough = match_columns(ensemble.passthrough, declared)
    spec["inputs"].append(stacked_input)

    final = {"name": ensemble.files[-1].stem, "model": final_model, "level": 2}
    final["columns"] = [*columns, *passthrough]
    final |= {field: members[0][field] for field in ("deviceKinds", "batchSizes")}
    spec["members"] = [*(member | {"weight": 0} for member in members), final]
    spec["combination"] = spec.get("combination", {}) | {"rule": Rule.WEIGHTED_MEAN.value}


IMPORTER = Importer("an ensemble of several models", is_saved_ensemble, import_members, options=None, is_optional=True)
