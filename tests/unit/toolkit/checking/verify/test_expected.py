"""`--expected` reads what `predict --save` writes, and a cause is named only if it reproduces those predictions."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest

from ensemble_runtime.checks.differences import ValuePair
from ensemble_runtime.checks.tolerances import Tolerance
from ensemble_runtime.config import TensorSpec
from ensemblectl.checking.verify.expected.comparison import explain_mismatch, pair_with_expected
from ensemblectl.checking.verify.expected.files import read_expected
from ensemblectl.checking.verify.item_results import compare_pair
from ensemblectl.checking.verify.rows import Arrays, SelectedRows
from ensemblectl.clients.gateway.server import ServedModel
from ensemblectl.data.files import TextFormat
from ensemblectl.running.predict.run import FilePredictions
from support.vision import BOXES

SCORES = {"name": "y", "datatype": "FP32", "shape": [2], "kind": "MultiClass", "classes": ["+", "-"]}
LABEL = {"name": "label", "datatype": "BYTES", "shape": [], "kind": "Label", "of": "y"}
PROBABILITIES = np.array([[0.2, 0.8], [0.6, 0.4], [0.9, 0.1]], np.float32)
CAT = [0, 0, 10, 10, 0.5, 1]
RESULTS = {
    "classes": ([SCORES, LABEL], {"y": PROBABILITIES, "label": np.array(["-", "+", "+"])}),
    "boxes": ([BOXES], {"boxes": np.array([[CAT, CAT], [[0] * 6] * 2, [CAT, [0] * 6]], np.float32)}),
}


@pytest.mark.parametrize("names", [(), ("=a.jpg", "007", "c.jpg")], ids=["rows", "files"])
@pytest.mark.parametrize("suffix", [".npz", ".csv", ".tsv", ".parquet", ".json", ".jsonl"])
@pytest.mark.parametrize("kind", RESULTS)
def test_saved_predictions_are_read_back(tmp_path: Path, kind: str, suffix: str, names: tuple[str, ...]) -> None:
    declarations, outputs = RESULTS[kind]
    specs = {fields["name"]: TensorSpec.model_validate(fields) for fields in declarations}
    server = ServedModel("", "e", (), 8, None, outputs=specs)
    file = tmp_path / f"saved{suffix}"
    FilePredictions(server, outputs, names, {}).save(file)
    rows = SelectedRows({}, np.array([1, 2]), 3, names=dict(enumerate(names)))
    expected = read_expected(file, server, rows, TextFormat())

    def find_mismatches(served: Arrays) -> dict[str, bool]:
        pairs = pair_with_expected(expected, served, specs, pytest.fail)
        return {x: compare_pair(x, specs[x], pairs[x], rows.indices, Tolerance(1e-6)).is_mismatch for x in pairs}

    assert find_mismatches({name: values[[1, 2]] for name, values in outputs.items()}) == dict.fromkeys(outputs, False)
    assert find_mismatches({name: values[[0, 2]] for name, values in outputs.items()}) == dict.fromkeys(outputs, True)


MEMBERS = np.random.default_rng(0).uniform(1, 2, (3, 20, 1))
MEAN = MEMBERS.mean(axis=0)


@pytest.mark.parametrize(
    ("expected", "cause"),
    [
        (MEAN[::-1], "order of rows"),
        (np.median(MEMBERS, axis=0), "Median"),
        (np.average(MEMBERS, axis=0, weights=[0.2, 0.8, 0]), "a 0.200, b 0.800, c 0.000"),
        (MEAN * np.linspace(1, 9, 20)[:, None], None),
        (MEAN * 2, None),
    ],
    ids=["rows", "median", "weights", "exposure", "scale"],
)
def test_cause_needs_evidence(expected: np.ndarray, cause: str | None) -> None:
    served = {"y": MEAN} | {f"y@{name}": values for name, values in zip("abc", MEMBERS, strict=True)}

    named = explain_mismatch("y", None, ValuePair(expected, MEAN), served, 1e-4)

    assert named is None if cause is None else cause in named
