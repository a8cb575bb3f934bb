"""The operator's part of the integration `LinearBag`: an importer for `init`, and a reference for `verify`."""

import json
from pathlib import Path

import numpy as np

from ensemblectl.plugins import (
    ImportedEnsemble,
    Importer,
    ImportRequest,
    Integration,
    MemberCheck,
    ServedItems,
    compare_results,
    fetch_transform_file,
)

INTEGRATION = Integration(
    importer="ensembles_example_integration:IMPORTER",
    reference="ensembles_example_integration:check_bag",
)


def is_bag(path: Path) -> bool:
    return path.suffix == ".bag" and path.is_file()


def import_bag(request: ImportRequest) -> ImportedEnsemble:
    """Write each model of a bag as a member in the format `Npz`."""
    models = json.loads(request.path.read_text())["models"]
    members = []
    for index, model in enumerate(models):
        file = request.export_folder / f"model-{index}.npz"
        np.savez(file, weights=model["weights"], bias=model["bias"])
        members.append({"name": file.stem, "model": {**request.pin_file(file), "format": "Npz"}})

    features, targets = np.shape(models[0]["weights"])
    spec = {
        "transforms": [{"type": "LinearBag", "files": {"bag": request.pin_file(request.path)}}],
        "inputs": [{"name": "x", "datatype": "FP32", "shape": [features]}],
        "outputs": [{"name": "y", "datatype": "FP32", "shape": [targets], "kind": "Regression"}],
        "members": members,
        "combination": {"rule": "Mean"},
    }
    return ImportedEnsemble(spec)


IMPORTER = Importer("a bag of linear models", recognize=is_bag, convert=import_bag)


def check_bag(served: ServedItems) -> MemberCheck:
    """Predict from the original file, without the manifest's members and rule, so that an error in them shows."""
    file = fetch_transform_file(served.spec.transforms[0], "bag")
    expected = predict_with_library(file, served.rows.inputs["x"])
    return compare_results(served, {"y": expected}, library="LinearBag")


def predict_with_library(file: Path, rows: np.ndarray) -> np.ndarray:
    """A real integration calls its library here."""
    bag = json.loads(file.read_text())
    standardized = (rows - bag["mean"]) / bag["scale"]
    return np.mean([standardized @ model["weights"] + model["bias"] for model in bag["models"]], axis=0)
