"""Recognizes an AutoGluon predictor. Some of its models are readable, but they take its encoded features."""

from __future__ import annotations

import os
from pathlib import Path

from ensemble_operator.authoring.importers.base import ImportedEnsemble, Importer, ImportRequest
from ensemble_runtime.errors import ModelInvalidError


def is_predictor(folder: Path) -> bool:
    """Return whether a folder holds a `TabularPredictor`."""
    names = ("predictor.pkl", "learner.pkl", "models")
    return all(os.path.exists(folder / name) for name in names)  # noqa: PTH110 - false in a folder without access


def reject_predictor(request: ImportRequest) -> ImportedEnsemble:
    """Raise an error that says how to serve the predictor."""
    raise ModelInvalidError(
        f"{request.path}: an AutoGluon predictor, whose models are only parts of it; to serve it, write a Python "
        "member that calls `TabularPredictor.load`, and pass that file with --allow-code"
    )


IMPORTER = Importer("an AutoGluon predictor", is_predictor, reject_predictor)
