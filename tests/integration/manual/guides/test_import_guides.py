"""The guides that import the models of other libraries."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest
import sklearn.datasets

from support.language_models import write_repository
from support.manual.pages import Page
from support.manual.reader import Reader, find_output
from support.nnunet.folders import ONE_THREAD, provide_nnunet, provide_two_folds
from support.third_party import provide_older_sklearn
from support.yolo.models import build_offline_variables, provide_folds, provide_python

pytestmark = pytest.mark.timeout(1800)

TEXT_GUIDE = Page("docs/lifecycle/import/text.md")
TRAIN_FOREST = """
import joblib
from sklearn.datasets import load_iris
from sklearn.ensemble import RandomForestClassifier
flowers, species = load_iris(return_X_y=True, as_frame=True)
joblib.dump(RandomForestClassifier(10, random_state=0).fit(flowers, species), "forest.joblib")
flowers.to_csv("flowers.csv", index=False)
"""


@pytest.mark.slow
def test_export(reader: Reader) -> None:
    reader.run_cell("import timm, torch; torch.save(timm.create_model('resnet18').state_dict(), 'fold0.pth')")

    outputs = reader.follow(Page("docs/lifecycle/import/export.md"))

    assert "model.onnx" in find_output(outputs, "ensemblectl export")
    assert (reader.folder / "models/fold0/config.json").exists()


@pytest.mark.hub
def test_photos(reader: Reader) -> None:
    (reader.folder / "photos").mkdir()
    for photo in Path(sklearn.datasets.__file__).parent.glob("images/*.jpg"):
        shutil.copy(photo, reader.folder / "photos")

    outputs = reader.follow(Page("docs/lifecycle/import/photos.md"))
    reader.serve("ensemblectl up ensemble.yaml")
    response = reader.type(Page("docs/lifecycle/serve/send-requests.md").find("china.jpg"))

    assert "type: Photo" in find_output(outputs, "grep")
    assert "palace" in response
    assert len(json.loads(response)) == 3


@pytest.mark.hub
def test_text(reader: Reader) -> None:
    outputs = reader.follow(Page("docs/lifecycle/import/text.md"))
    response = reader.type(Page("docs/lifecycle/serve/send-requests.md").find("a great film"))

    assert "POSITIVE" in find_output(outputs, "predict")
    assert json.loads(response)["predictions"][0] == pytest.approx([0, 1], abs=0.01)


@pytest.mark.slow
def test_text_commands_run_on_local_models(reader: Reader) -> None:
    """This needs no network, and captures nothing."""
    write_repository(reader.folder / "reviews/bert", {"good": (0, 4), "bad": (4, 0)}, ["NEGATIVE", "POSITIVE"])
    write_repository(reader.folder / "reviews/roberta", {"bad": (0, 4), "good": (4, 0)}, ["positive", "negative"])

    reader.run(TEXT_GUIDE.find("ensemblectl init").text)
    reader.serve(TEXT_GUIDE.find("ensemblectl up").text)
    reader.run(TEXT_GUIDE.find("printf").text)
    assert "POSITIVE" in reader.run(TEXT_GUIDE.find("ensemblectl predict").text)


@pytest.mark.slow
def test_yolo(reader: Reader, tmp_path: Path) -> None:
    shutil.copytree(provide_folds(), reader.folder, dirs_exist_ok=True)
    reader.activate(provide_python().parent)
    reader.environment |= build_offline_variables(tmp_path)

    outputs = reader.follow(Page("docs/lifecycle/import/yolo.md"))
    boxes = reader.type(Page("docs/lifecycle/combine/detection.md").find("curl"))

    assert "3 of 3" in find_output(outputs, "verify")
    assert len(json.loads(boxes.splitlines()[0])) == 6


@pytest.mark.hub
def test_training_versions(reader: Reader) -> None:
    (reader.folder / "train.py").write_text(TRAIN_FOREST)
    reader.run(f"{provide_older_sklearn()} train.py")
    page = Page("docs/lifecycle/import/training-versions.md")

    reader.type(page.find("ensemblectl init"), keep=r"(?s)using the training environment.*")

    assert "scikit-learn==1.5.2" in (reader.folder / "ensemble.yaml").read_text()
    assert "1 of 1" in reader.type(page.find("ensemblectl verify"))


@pytest.mark.slow
def test_patch_cascade(reader: Reader) -> None:
    trained = provide_two_folds()
    shutil.copytree(trained.images, reader.folder / "held-out")
    reader.activate(provide_nnunet())
    reader.environment |= ONE_THREAD
    reader.run(f"ensemblectl init {trained.folder} --name balls --allow-pickle > ensemble.yaml")

    outputs = reader.follow(Page("docs/lifecycle/import/nnunet.md"))

    assert "Dice" in find_output(outputs, "evaluate")
