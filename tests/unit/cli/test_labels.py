"""Reading and validating the labels of `ensemblectl evaluate --labels`."""

from __future__ import annotations

import json
import unicodedata
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from ensemble_operator.api.ensemble import InferenceEnsemble
from ensemble_operator.api.manifest import load_manifest
from ensemble_operator.cli.command_errors import DataError
from ensemble_operator.cli.data.files import TextFormat
from ensemble_operator.cli.data.images import ImageFolder
from ensemble_operator.cli.data.inputs import DataOptions
from ensemble_operator.cli.data.labels import (
    HeldOutSet,
    _reshape_labels,
    check_zero_based,
    match_member_spelling,
    read_held_out,
    split_labels,
    to_class_indices,
    to_numeric_targets,
)
from ensemble_runtime.config import Datatype, TensorSpec

PLAIN = TensorSpec(name="y", datatype=Datatype.FP32, shape=(3,))
NAMED = PLAIN.model_copy(update={"classes": ("Setosa", "Versicolor", "Virginica")})


@pytest.mark.parametrize(
    ("labels", "output"),
    [
        ([0, 2, 1], PLAIN),
        ([0.0, 2.0, 1.0], PLAIN),
        ([1, 3, 2], PLAIN),
        ([1.0, 3.0, 2.0], NAMED),
        ([[1, 0, 0], [0, 0, 1], [0, 1, 0]], PLAIN),
        (["Setosa", "Virginica", "Versicolor"], NAMED),
        (["setosa ", "VIRGINICA", "versicolor"], NAMED),
        ([10, 30, 20], PLAIN.model_copy(update={"classes": ("10", "20", "30")})),
        ([10.0, 30.0, 20.0], PLAIN.model_copy(update={"classes": ("10", "20", "30")})),
    ],
)
def test_label_encodings_convert_to_class_indices(labels: list[Any], output: TensorSpec) -> None:
    assert to_class_indices(np.array(labels), output).tolist() == [0, 2, 1]


@pytest.mark.parametrize(
    ("labels", "output", "cause"),
    [
        ([0, 3], PLAIN, "3 in row 1; output 'y' has the classes 0 to 2"),
        ([0, 1.5], PLAIN, "1.5 in row 1"),
        ([0, np.nan], PLAIN, "row 1 has none"),
        (["a", "b"], PLAIN, "does not name the classes of output 'y'; write them into its `classes`"),
        (["Setosa", "Rosa"], NAMED, "'Rosa' in row 1: the classes of output 'y' are Setosa, Versicolor, Virginica"),
        (["Setosa", ""], NAMED, "row 1 has none"),
    ],
)
def test_invalid_label_error_names_its_row(labels: list[Any], output: TensorSpec, cause: str) -> None:
    with pytest.raises(DataError, match=cause.replace("(", r"\(")):
        to_class_indices(np.array(labels), output)


def test_one_based_labels_are_detected_from_predictions() -> None:
    predictions = np.eye(4)[[0, 1, 2, 0, 1]]
    with pytest.raises(DataError, match="0% of the answers are right, and 100% if 1 is the first class; subtract 1"):
        check_zero_based(np.array([1, 2, 3, 1, 2]), predictions)
    check_zero_based(np.array([1, 1, 2, 2, 1]), predictions)  # ordinary prediction errors
    check_zero_based(np.array([0, 1, 2, 0, 1]), predictions)


def test_text_labels_are_respelled_to_match_members(capsys: pytest.CaptureFixture[str]) -> None:
    members = np.array([["Uhu", "Möwe"], ["Uhu", "uhu"]])
    targets = np.array(["UHU ", "uhu", unicodedata.normalize("NFD", "möwe")])
    assert match_member_spelling(targets, members).tolist() == ["uhu", "uhu", "Möwe"] and not capsys.readouterr().err
    assert match_member_spelling(np.array(["Elster"]), members).tolist() == ["Elster"]
    assert "labels that no member ever gives: Elster" in capsys.readouterr().err


def test_class_names_match_across_unicode_forms() -> None:
    output = NAMED.model_copy(update={"classes": ("Möwe", "Uhu", "Bussard")})
    decomposed = unicodedata.normalize("NFD", "MÖWE")  # decomposed, as on macOS
    assert to_class_indices(np.array([decomposed, "\uff35hu", "Bussard\u00a0"]), output).tolist() == [0, 1, 2]
    with pytest.raises(DataError, match="'Uhu second line' in row 1"):
        to_class_indices(np.array(["Uhu", "Uhu\nsecond line"]), output)


def test_labels_are_read_from_column_or_file(tmp_path: Path) -> None:
    data = {"a": np.arange(2), "Species": np.array([1, 0])}
    rows, labels = split_labels(data, "species", TextFormat())
    assert isinstance(rows, dict) and list(rows) == ["a"] and labels.tolist() == [1, 0]
    (tmp_path / "y.csv").write_text("class\n1\n0\n")
    assert split_labels(data, str(tmp_path / "y.csv"), TextFormat())[1].tolist() == [1, 0]
    with pytest.raises(DataError, match="'kind' is neither a column nor a file; the data has a, Species"):
        split_labels(data, "kind", TextFormat())


def test_label_file_without_header_gets_a_hint(tmp_path: Path) -> None:
    (tmp_path / "y.txt").write_text("cat\ndog\ncat\n")
    with pytest.raises(DataError, match="2 labels for 3 rows; its first line, 'cat', counts as the column's name"):
        split_labels({"a": np.arange(3)}, str(tmp_path / "y.txt"), TextFormat())


@pytest.mark.parametrize(
    ("column", "output"),
    [
        (["Setosa", "", "Virginica", "NA", "Versicolor"], NAMED),
        (["Setosa", None, "Virginica", None, "Versicolor"], NAMED),
        ([0, np.nan, 2, np.nan, 1], PLAIN),
    ],
)
def test_unlabelled_rows_are_dropped(
    column: list[Any], output: TensorSpec, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    held = held_out(tmp_path, column, output)
    assert held.targets(ensemble(output).spec, (3, 3)).tolist() == [0, 2, 1]
    assert held.arrays["x"].ravel().tolist() == [0, 2, 4]
    assert "2 of 5 rows have no label, and are left out" in capsys.readouterr().err


def test_invalid_label_error_uses_file_row_numbers(tmp_path: Path) -> None:
    with pytest.raises(DataError, match="'Rosa' in row 2"):
        held_out(tmp_path, ["Setosa", "", "Rosa"], NAMED)
    with pytest.raises(DataError, match="no row has one"):
        held_out(tmp_path, ["", "NA"], NAMED)


def test_class_named_none_is_not_a_missing_label(tmp_path: Path) -> None:
    output = NAMED.model_copy(update={"classes": ("None", "Mild", "Severe")})
    held = held_out(tmp_path, ["None", "Mild", "NA"], output)
    assert held.targets(ensemble(output).spec, (2, 3)).tolist() == [0, 1]


def ensemble(output: TensorSpec) -> InferenceEnsemble:
    manifest = {
        "apiVersion": "ensembles.dev/v1alpha1",
        "kind": "InferenceEnsemble",
        "metadata": {"name": "birds"},
        "spec": {
            "inputs": [{"name": "x", "datatype": "FP32", "shape": [1]}],
            "outputs": [output.model_dump(mode="json", by_alias=True, exclude_defaults=True)],
            "members": [{"name": "a", "model": {"uri": "https://nowhere/a", "format": "ONNX"}}],
        },
    }
    return load_manifest(json.dumps(manifest), folder=".").ensemble


def held_out(folder: Path, column: list[Any], output: TensorSpec) -> HeldOutSet:
    """Read rows 0, 1, 2 ... with these labels as a held-out set."""
    rows = [{"x": i, "label": None if label != label else label} for i, label in enumerate(column)]
    (folder / "rows.json").write_text(json.dumps(rows))
    return read_held_out(ensemble(output), folder / "rows.json", "Label", DataOptions())


def test_image_labels_are_matched_by_file_name(tmp_path: Path) -> None:
    images = ImageFolder(tmp_path, (tmp_path / "b.png", tmp_path / "a.png"))
    (tmp_path / "y.csv").write_text("file,label\na.png,cat\nb.png,dog\n")
    assert split_labels(images, str(tmp_path / "y.csv"), TextFormat())[1].tolist() == ["dog", "cat"]
    (tmp_path / "y.csv").write_text("file,label\na.png,cat\n")
    with pytest.raises(DataError, match=r"does not say what 'b.png' is"):
        split_labels(images, str(tmp_path / "y.csv"), TextFormat())


def test_single_column_labels_are_reshaped() -> None:
    assert _reshape_labels(to_class_indices(np.array([[0], [2]]), PLAIN), (2,)).tolist() == [0, 2]
    with pytest.raises(DataError, match=r"got shape \[2, 2\], the answers have \[2\]"):
        _reshape_labels(to_class_indices(np.array([[0, 2], [1, 1]]), PLAIN), (2,))


def test_numeric_labels_are_reshaped_and_validated() -> None:
    output = TensorSpec(name="price", datatype=Datatype.FP32, shape=(1,))
    assert to_numeric_targets(np.array([1, 2]), (2, 1), output).tolist() == [[1.0], [2.0]]
    for labels, cause in ((["x", "y"], "got text"), ([1.0, np.nan], "row 1 has none"), ([1, 2, 3], "got shape")):
        with pytest.raises(DataError, match=cause):
            to_numeric_targets(np.array(labels), (2, 1), output)
