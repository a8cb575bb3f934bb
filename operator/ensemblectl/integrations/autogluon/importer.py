"""Imports an AutoGluon `TabularPredictor`: its feature generator becomes a transform, and each fold a member."""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from ensemble_runtime.config import DeviceKind, Hosting, ModelFormat, Rule
from ensemble_runtime.config.pins import Pins
from ensemble_runtime.integrations.autogluon.versions import read_versions
from ensemblectl.clients.host.client import run_runtime_command
from ensemblectl.importing.init.decisions import Decisions
from ensemblectl.importing.init.importers.base import ImportedEnsemble, Importer, ImportRequest
from ensemblectl.integrations.autogluon.commands import IMPORT_PREDICTOR, ImportedPredictor, PredictorImportRequest
from ensemblectl.util.messages import format_names

_BATCH_SIZES = [1, 32, 256]
"""Fewer than the default, because each is profiled for each fold. Trees gain from large batches."""


def is_predictor(folder: Path) -> bool:
    """Return whether a folder holds a `TabularPredictor`."""
    names = ("predictor.pkl", "learner.pkl", "models")
    return all(os.path.exists(folder / name) for name in names)  # noqa: PTH110 - false in a folder without access


def import_predictor(request: ImportRequest) -> ImportedEnsemble:
    """Let the runtime write and verify the files, and return the spec that lists them."""
    hints = request.hints
    document = PredictorImportRequest(
        predictor=request.path, folder=request.export_folder, model=hints.model, table=tuple(hints.table.values())
    )
    (result,) = run_runtime_command(IMPORT_PREDICTOR, document)
    _report(result, request.decisions)
    versions = read_versions(request.path)
    transform = {
        "type": "AutoGluon",
        "files": {"generator": request.pin_file(request.export_folder / result["generator"])},
        "allowPickle": True,
        "options": result["options"],
    }
    spec = {
        "transforms": [transform],
        "inputs": result["inputs"],
        "outputs": result["outputs"],
        "members": [_build_member(fold, request, versions) for fold in result["members"]],
        "combination": {"rule": Rule.WEIGHTED_MEAN.value},
        "serving": {
            # A process for each fold would cost much more memory than the fold itself.
            "hosting": Hosting.PER_DEVICE.value,
            # Most of the generator's time is per call, so further workers would only make the batches smaller.
            "transformWorkers": 1,
        },
    }
    return ImportedEnsemble(spec)


def _build_member(fold: Mapping[str, Any], request: ImportRequest, versions: Pins) -> dict[str, object]:
    source = request.pin_file(request.export_folder / fold["file"])
    level = {"level": fold["level"]} if fold["level"] > 1 else {}
    model = {**source, "format": ModelFormat.AUTOGLUON.value, "allowPickle": True, "trainedWith": list(versions)}
    planning = {"deviceKinds": [DeviceKind.CPU.value], "batchSizes": _BATCH_SIZES}
    return {"name": fold["name"], **level, "weight": fold["weight"], **planning, "model": model}


def _report(result: ImportedPredictor, decisions: Decisions) -> None:
    members = result["members"]
    levels = max(member["level"] for member in members)
    decisions.add(
        f"AutoGluon {result['problemType']} predictor, model {result['options']['model']}: {len(members)} members in "
        f"{levels} stack level{'s' * (levels > 1)}, whose conversion was checked on {result['verifiedRows']} rows; "
        "override: --model NAME"
    )
    if result["unusedModels"]:
        decisions.add(f"left out, because that model does not use them: {format_names(result['unusedModels'])}")
    for name, reason in result["fallbacks"].items():
        decisions.add(f"{name} runs through AutoGluon's own code, which is slower: {reason}")
    for output in result["outputs"]:
        for field in ("temperature", "offsets", "threshold"):
            if field in output:
                decisions.add_detail(f"output '{output['name']}': {field} {output[field]}; evidence: the predictor")


IMPORTER = Importer(
    "an AutoGluon predictor",
    is_predictor,
    import_predictor,
    needs_pickle=True,
    module="autogluon",
    extra="autogluon",
    options=("--model",),
    read_versions=read_versions,
)
