"""Reading and validating the labels of `ensemblectl evaluate --labels`."""

from __future__ import annotations

import json
import unicodedata
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from PIL import Image

from ensemble_operator.api.ensemble import InferenceEnsemble
from ensemble_operator.api.manifest import load_manifest
from ensemble_runtime.config import Datatype, TensorSpec
from ensemble_runtime.errors import DataError
from ensemblectl.data.annotations import read_box_labels
from ensemblectl.data.files import TextFormat
from ensemblectl.data.images import ImageFolder, list_images
from ensemblectl.data.inputs import DataOptions
from ensemblectl.data.labels import (
    HeldOutSet,
    _reshape_labels,
    check_zero_based,
    match_member_spelling,
    read_held_out,
    split_labels,
    to_class_indices,
    to_numeric_targets,
    to_targets,
)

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
        ([0, np.nan], PLAIN, "row 1 has no"),
        (["a", "b"], PLAIN, "'y' has no class names"),
        (["Setosa", "Rosa"], NAMED, "'Rosa' in row 1: the classes of output 'y' are Setosa, Versicolor, Virginica"),
        (["Setosa", ""], NAMED, "row 1 has no"),
    ],
)
def test_invalid_label_error_names_its_row(labels: list[Any], output: TensorSpec, cause: str) -> None:
    with pytest.raises(DataError, match=cause.replace("(", r"\(")):
        to_class_indices(np.array(labels), output)


def test_one_based_labels_are_detected_from_predictions() -> None:
    predictions = np.eye(4)[[0, 1, 2, 0, 1]]
    with pytest.raises(DataError, match="100% if 1 is the first class"):
        check_zero_based(np.array([1, 2, 3, 1, 2]), predictions)
    check_zero_based(np.array([1, 1, 2, 2, 1]), predictions)  # ordinary prediction errors
    check_zero_based(np.array([0, 1, 2, 0, 1]), predictions)


def test_text_labels_are_respelled_to_match_members(capsys: pytest.CaptureFixture[str]) -> None:
    members = np.array([["Uhu", "Möwe"], ["Uhu", "uhu"]])
    targets = np.array(["UHU ", "uhu", unicodedata.normalize("NFD", "möwe")])
    assert match_member_spelling(targets, members).tolist() == ["uhu", "uhu", "Möwe"] and not capsys.readouterr().err
    assert match_member_spelling(np.array(["Elster"]), members).tolist() == ["Elster"]
    assert "predicts: Elster" in capsys.readouterr().err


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
    with pytest.raises(DataError, match="2 labels for 3 rows; its first line, 'cat'"):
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
    assert held.targets(ensemble(output).spec, np.zeros((3, 3))).tolist() == [0, 2, 1]
    assert held.arrays["x"].ravel().tolist() == [0, 2, 4]
    assert "2 of 5 rows have no label" in capsys.readouterr().err


def test_invalid_label_error_uses_file_row_numbers(tmp_path: Path) -> None:
    with pytest.raises(DataError, match="'Rosa' in row 2"):
        held_out(tmp_path, ["Setosa", "", "Rosa"], NAMED)
    with pytest.raises(DataError, match="no row has"):
        held_out(tmp_path, ["", "NA"], NAMED)


def test_class_named_none_is_not_a_missing_label(tmp_path: Path) -> None:
    output = NAMED.model_copy(update={"classes": ("None", "Mild", "Severe")})
    held = held_out(tmp_path, ["None", "Mild", "NA"], output)
    assert held.targets(ensemble(output).spec, np.zeros((2, 3))).tolist() == [0, 1]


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
    with pytest.raises(DataError, match=r"no label for 'b.png'"):
        split_labels(images, str(tmp_path / "y.csv"), TextFormat())


def test_single_column_labels_are_reshaped() -> None:
    assert _reshape_labels(to_class_indices(np.array([[0], [2]]), PLAIN), (2,)).tolist() == [0, 2]
    with pytest.raises(DataError, match=r"got shape \[2, 2\], expected \[2\]"):
        _reshape_labels(to_class_indices(np.array([[0, 2], [1, 1]]), PLAIN), (2,))


def test_numeric_labels_are_reshaped_and_validated() -> None:
    output = TensorSpec(name="price", datatype=Datatype.FP32, shape=(1,))
    assert to_numeric_targets(np.array([1, 2]), (2, 1), output).tolist() == [[1.0], [2.0]]
    for labels, cause in ((["x", "y"], "got text"), ([1.0, np.nan], "row 1 has no"), ([1, 2, 3], "got shape")):
        with pytest.raises(DataError, match=cause):
            to_numeric_targets(np.array(labels), (2, 1), output)


def declare(kind: str, shape: list[int], **fields: Any) -> TensorSpec:
    return TensorSpec.model_validate({"name": "y", "datatype": "FP32", "shape": shape, "kind": kind} | fields)


@pytest.mark.parametrize("shape", [[], [1], [2]])
@pytest.mark.parametrize("labels", [[0, 1, 1], [False, True, True], [-1, 1, 1], ["No", "yes", "YES"], [[0], [1], [1]]])
def test_binary_labels_in_common_spellings(labels: list[Any], shape: list[int]) -> None:
    assert to_targets(np.array(labels), declare("Binary", shape), (3, *shape), scored=True).tolist() == [0, 1, 1]


def test_multi_hot_labels_are_rejected_for_a_multi_class_output() -> None:
    with pytest.raises(DataError, match=r"row 1 has 2 classes.*MultiLabel"):
        to_class_indices(np.array([[1, 0, 0], [1, 0, 1]]), PLAIN)


@pytest.mark.parametrize(
    ("data", "file", "labels"),
    [
        ("x,sea,sky,sand\n0,0,1,1\n1,0,0,0\n2,1,0,0\n", "", "sand,sea,sky"),
        ("x\n0\n1\n2\n", "id,Sand,Sea,Sky\n7,1,0,1\n8,0,0,0\n9,0,1,0\n", "y.csv"),
        ("x,tags\n0,sky|sand\n1,\n2,sea\n", "", "tags"),
        ("x,tags\n0,sand sky\n1,[]\n2,['sea']\n", "", "tags"),
        ("x\n0\n1\n2\n", "a,b,c\n1,0,1\n0,0,0\n0,1,0\n", "y.csv"),
    ],
)
def test_multi_label_formats(data: str, file: str, labels: str, tmp_path: Path) -> None:
    (tmp_path / "x.csv").write_text(data)
    (tmp_path / "y.csv").write_text(file)
    manifest = ensemble(declare("MultiLabel", [3], classes=["sky", "sea", "sand"]))
    held = read_held_out(manifest, tmp_path / "x.csv", str(tmp_path / labels) if file else labels, DataOptions())
    assert held.targets(manifest.spec, np.zeros((3, 3))).tolist() == [[1, 0, 1], [0, 0, 0], [0, 1, 0]]


def test_mask_formats() -> None:
    masks, output, shape = np.arange(16).reshape(2, 2, 4) % 3, declare("Segmentation", [3, 2, 4]), (2, 3, 2, 4)
    for labels in (masks, masks[:, None].astype(np.float32), np.moveaxis(np.eye(3)[masks], -1, 1)):
        assert (to_targets(labels, output, shape, scored=True) == masks).all()
    assert (to_targets(np.where(masks == 2, 255, masks), output, shape, scored=True)[masks == 2] == -1).all()
    binary = to_targets(255 * (masks > 0), declare("Segmentation", [1, 2, 4]), (2, 1, 2, 4), scored=True)
    assert (binary == (masks > 0)).all()
    for labels, cause in ((masks + 1, "got 3 in row 0"), (masks.transpose(0, 2, 1), "got shape"), (masks / 2, "class")):
        with pytest.raises(DataError, match=cause):
            to_targets(labels, output, shape, scored=True)


@pytest.fixture
def images(tmp_path: Path) -> ImageFolder:
    """Two images, 40 pixels wide and 20 high."""
    (tmp_path / "images").mkdir()
    for name in "ab":
        Image.new("RGB", (40, 20)).save(tmp_path / "images" / f"{name}.jpg")
    return list_images(tmp_path / "images")


def test_mask_images_are_matched_by_name_and_keep_palette_indices(images: ImageFolder, tmp_path: Path) -> None:
    (folder := tmp_path / "masks").mkdir()
    palette = Image.new("P", (40, 20), 2)
    palette.putpalette([0, 0, 0, 128, 0, 0, 0, 128, 0])
    palette.save(folder / "a.png")
    with pytest.raises(DataError, match="no mask for b"):
        split_labels(images, str(folder), TextFormat())
    Image.new("L", (40, 20), 1).save(folder / "b_mask.png")
    assert split_labels(images, str(folder), TextFormat())[1][:, 0, 0].tolist() == [2, 1]
    palette.convert("RGB").save(folder / "a.png")
    with pytest.raises(DataError, match="in colour"):
        split_labels(images, str(folder), TextFormat())


COCO = {
    "images": [{"id": i, "file_name": f"{name}.jpg", "width": 40, "height": 20} for i, name in enumerate("bca")],
    "categories": [{"id": 17, "name": "cat"}, {"id": 18, "name": "dog"}],
    "annotations": [{"image_id": i, "category_id": 18, "bbox": [10, 5, 20, 10]} for i in (0, 1)],
}


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("coco.json", json.dumps(COCO)),
        ("targets.json", json.dumps([{"boxes": [], "labels": []}, {"boxes": [[10, 5, 30, 15]], "labels": [1]}])),
        ("lists.json", json.dumps([[[0, 0, 0, 0, 0]], [[10, 5, 30, 15, 1]]])),
        ("boxes.csv", "filename,class,xmin,xmax,ymin,ymax\nb.jpg,dog,10,30,5,15\n"),
        ("yolo/b.txt", "1 0.5 0.5 0.5 0.5\r\n\r\n"),
    ],
)
def test_box_formats_are_scaled_to_the_predictions(name: str, content: str, images: ImageFolder) -> None:
    (file := images.folder.parent / name).parent.mkdir(exist_ok=True)
    file.write_text(content)
    _, labels = read_box_labels(images, str(file.parent if "/" in name else file), TextFormat(), ("cat", "dog"))
    output, resized = declare("Detection", [1, 6]), np.zeros((2, 3, 100, 200))
    for reach, corners in ((90.0, [50, 25, 150, 75]), (0.9, [0.25, 0.25, 0.75, 0.75])):
        targets = labels.to_targets(output, resized, np.full((2, 1, 6), reach))
        assert targets[0, 0, 5] == -1 and targets[1, 0].tolist() == pytest.approx([*corners, 0, 1])


def test_box_with_a_missing_corner_is_rejected(tmp_path: Path) -> None:
    (file := tmp_path / "boxes.csv").write_text("row,class,x1,y1,x2,y2\n0,0,1,2,3,4\n1,0,,2,3,4\n")
    with pytest.raises(DataError, match="row 1"):
        read_box_labels({"x": np.zeros((2, 4))}, str(file), TextFormat(), ())


def test_pixel_boxes_are_rejected_for_relative_predictions_of_unknown_size() -> None:
    _, labels = read_box_labels({"x": np.zeros((1, 4)), "y": np.array([[[1, 2, 30, 40, 0]]])}, "y", TextFormat(), ())
    with pytest.raises(DataError, match="relative"):
        labels.to_targets(declare("Detection", [1, 6]), np.zeros((1, 4)), np.full((1, 1, 6), 0.5))


_KEYS = st.sampled_from(["images", "annotations", "boxes", "labels", "id", "image_id", "bbox", "category_id"])
_JSON = st.recursive(
    st.none() | st.integers(-1, 9) | st.floats() | st.just("cat"),
    lambda inner: st.lists(inner, max_size=5) | st.dictionaries(_KEYS, inner),
)


@pytest.mark.lengthy
@settings(max_examples=100, deadline=None)
@given(document=_JSON)
def test_any_json_yields_boxes_or_a_data_error(document: Any, tmp_path_factory: pytest.TempPathFactory) -> None:
    (file := tmp_path_factory.getbasetemp() / "boxes.json").write_text(json.dumps(document))
    try:
        _, labels = read_box_labels({"x": np.zeros((1, 4))}, str(file), TextFormat(), ())
    except DataError as error:
        assert str(error).startswith("--labels")
    else:
        assert all(box[0] <= box[2] and box[5] >= 0 for box in labels.boxes[0])


def test_input_columns_are_matched_by_name_and_target_selects_the_output(tmp_path: Path) -> None:
    (file := tmp_path / "x.csv").write_text("id,age,price,rooms\n7,30,9.5,2\n")
    manifest, price = ensemble(PLAIN), declare("Regression", [1], name="price")
    variance = declare("Variance", [1], name="variance", of="price")
    inputs = (TensorSpec(name="x", datatype=Datatype.FP32, shape=(2,), columns=("rooms", "age")),)
    spec = manifest.spec.model_copy(update={"inputs": inputs, "outputs": (PLAIN, price, variance)})
    manifest = manifest.model_copy(update={"spec": spec})
    held = read_held_out(manifest, file, "price", DataOptions(), "variance")
    assert held.arrays["x"].tolist() == [[2, 30]] and held.output == price and held.labels.tolist() == [[9.5]]
    with pytest.raises(DataError, match="--target"):
        read_held_out(manifest, file, "price", DataOptions(), "cost")
