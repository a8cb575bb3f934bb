"""Which folds of a result folder are imported, and which folders are rejected. nnU-Net itself is replaced here."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from ensemble_operator.api.manifest import load_manifest
from ensemble_operator.manifests.pod import PRE_STOP_SECONDS, add_serving_settings
from ensemble_runtime.errors import EnsembleError, ModelInvalidError
from ensemble_runtime.integrations.nnunet.schema import MODEL_FILE, NnUNetModel, read_model
from ensemblectl.importing.init.evidence import Hints
from ensemblectl.importing.init.generate import generate_manifest
from ensemblectl.importing.init.importers import registry
from ensemblectl.integrations.nnunet import importer as nnunet
from ensemblectl.util.manifests.editor import set_transform

RESAMPLER = "resample_data_or_seg_to_shape"
FULLRES = {
    "preprocessor_name": "DefaultPreprocessor",
    "normalization_schemes": ["CTNormalization", "CTNormalization"],
    **{f"resampling_fn_{kind}": RESAMPLER for kind in ("data", "seg", "probabilities")},
}
MODEL = NnUNetModel(
    plans={
        "image_reader_writer": "SimpleITKIO",
        "original_median_shape_after_transp": [40, 50, 40],
        "configurations": {
            "3d_fullres": FULLRES,
            "3d_cascade_fullres": {"inherits_from": "3d_fullres", "previous_stage": "3d_lowres"},
            "renamed": {"inherits_from": "3d_cascade_fullres"},
            "custom": FULLRES | {"preprocessor_name": "load_pickle"},
            "circular": {"inherits_from": "circular"},
        },
    },
    dataset={"channel_names": {"1": "ADC", "0": "T2"}, "file_ending": ".nii.gz", "labels": {"background": 0, "a": 1}},
    configuration="3d_fullres",
)


@pytest.fixture
def exports(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> list[dict[str, Any]]:
    """The requests that `init` sends to the exporter, for the folder `result`."""
    requests = []

    def export(command: Any, request: Any) -> Iterator[object]:
        document = request.model_dump(mode="json", by_alias=True)
        requests.append(document)
        destination = Path(document["destination"])
        (destination / MODEL_FILE).write_text(MODEL.model_dump_json())
        for fold in document["folds"]:
            (destination / f"fold-{fold}.onnx").write_text(fold)
        yield command.result(patch_size=(16, 16, 16), heads=2, mirror_axes=(0, 1, 2))

    monkeypatch.setattr(nnunet, "run_runtime_command", export)
    monkeypatch.setattr(registry, "find_spec", lambda name: name)
    monkeypatch.chdir(tmp_path)
    return requests


def create_files(*names: str) -> None:
    for name in names:
        Path("result", name).parent.mkdir(parents=True, exist_ok=True)
        Path("result", name).touch()


def create_result(*folds: str) -> None:
    create_files("plans.json", *(f"fold_{fold}/checkpoint_final.pth" for fold in folds))


def init(*folders: str, allow_pickle: bool = True, model: str | None = None) -> str:
    hints = Hints(allow_pickle=allow_pickle, model=model)
    return generate_manifest(folders or ["result"], name=None, hints=hints, shapes={}, strict=True)


@pytest.mark.parametrize(("found", "used"), [("10 2 all", "2 10"), ("all", "all")])
def test_folds_become_members(exports: list[dict[str, Any]], found: str, used: str) -> None:
    create_result(*found.split())
    spec = load_manifest(init(), folder=str(Path.cwd())).ensemble.spec
    assert [member.name for member in spec.members] == [f"fold-{fold}" for fold in used.split()]
    assert [tensor.name for tensor in spec.request_signature.inputs] == ["image_0000", "image_0001"]
    assert spec.request_signature.default_outputs == {"mask"}
    assert spec.serving.timeout_ms == 24 * 3600 * 1000
    assert spec.serving.drain_ms == 3600 * 1000
    assert spec.rollout.progress_timeout_seconds * 1000 >= spec.serving.drain_ms + spec.serving.startup_timeout_ms


def test_deleted_pod_outlasts_its_drain_and_is_not_stuck_meanwhile(exports: list[dict[str, Any]]) -> None:
    create_result("0")
    spec = load_manifest(init(), folder=str(Path.cwd())).ensemble.spec
    pod: dict[str, Any] = {"containers": [{}]}

    add_serving_settings(pod, spec.serving)

    drain_seconds = PRE_STOP_SECONDS + spec.serving.drain_ms / 1000
    assert drain_seconds < pod["terminationGracePeriodSeconds"] < spec.rollout.progress_timeout_seconds


@pytest.mark.parametrize(
    ("files", "option", "used"),
    [("best final", None, "final"), ("best latest", None, "best"), ("best final", "checkpoint_best.pth", "best")],
)
def test_checkpoint_is_chosen(exports: list[dict[str, Any]], files: str, option: str | None, used: str) -> None:
    create_files("plans.json", *(f"fold_0/checkpoint_{name}.pth" for name in files.split()))
    init(model=option)
    assert exports[0]["checkpoint"] == f"checkpoint_{used}.pth"


def test_missing_checkpoint_is_rejected_with_the_existing_ones(exports: list[dict[str, Any]]) -> None:
    create_result("0")
    with pytest.raises(EnsembleError, match=r"--model: .*checkpoint_final\.pth"):
        init(model="checkpoint_best.pth")


@pytest.mark.parametrize("folders", ["Dataset004/2d Dataset004/3d", "Dataset004", "Dataset004/ensemble___2d___3d___0"])
def test_combination_of_2d_and_3d_is_rejected_before_any_export(exports: list[dict[str, Any]], folders: str) -> None:
    for name in ("2d", "3d"):
        create_files(f"Dataset004/{name}/plans.json", f"Dataset004/{name}/fold_0/checkpoint_final.pth")
    create_files("Dataset004/ensemble___2d___3d___0/plans.json")
    with pytest.raises(EnsembleError, match="such as 2d and 3d_fullres, is not supported"):
        init(*(f"result/{folder}" for folder in folders.split()))
    assert not exports


def test_postprocessing_of_the_same_folds_is_applied(exports: list[dict[str, Any]]) -> None:
    create_result("0", "1")
    create_files("crossval_results_folds_0/postprocessing.pkl", "crossval_results_folds_0_1/postprocessing.pkl")
    init()
    assert exports[0]["postprocessing"].endswith("folds_0_1/postprocessing.pkl")


@pytest.mark.parametrize(
    ("files", "message"),
    [
        ("plans.pkl fold_0/model_final_checkpoint.model", "nnU-Net v1"),
        ("plans.json fold_0/checkpoint_latest.pth", "no fold has"),
        ("plans.json fold_0/checkpoint_final.pth fold_1/checkpoint_latest.pth", "fold_1 has no"),
        ("plans.json fold_0/checkpoint_final.pth crossval_results_folds_0_1/postprocessing.pkl", "for other folds"),
    ],
)
def test_nothing_is_left_out_silently(exports: list[dict[str, Any]], files: str, message: str) -> None:
    create_files(*files.split())
    with pytest.raises(EnsembleError, match=message):
        init()


def test_checkpoints_are_not_loaded_without_the_opt_in(exports: list[dict[str, Any]]) -> None:
    create_result("0")
    with pytest.raises(EnsembleError, match="--allow-pickle"):
        init(allow_pickle=False)
    assert not exports


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"configuration": "3d_cascade_fullres"}, "3d_cascade_fullres is not supported"),
        ({"configuration": "renamed"}, "needs the masks of 3d_lowres"),
        ({"configuration": "custom"}, "preprocessor_name: load_pickle is not supported"),
        ({"configuration": "circular"}, "circular"),
        ({"dataset": MODEL.dataset | {"file_ending": ".mhd"}}, "file_ending: .mhd is not supported"),
        ({"dataset": MODEL.dataset | {"file_ending": ".png"}}, "file_ending: .png is not supported with SimpleITKIO"),
        ({"plans": MODEL.plans | {"image_reader_writer": "Tiff3DIO"}}, "Tiff3DIO is not supported"),
        ({"plans": []}, "plans"),
    ],
)
def test_unsupported_plans_are_rejected_by_name(tmp_path: Path, changes: dict[str, object], message: str) -> None:
    file = tmp_path / MODEL_FILE
    file.write_text(json.dumps(MODEL.model_dump() | changes))
    with pytest.raises(ModelInvalidError, match=message):
        read_model(file)


@pytest.mark.parametrize("style", ["as generated", "block", "JSON"])
def test_cascade_is_inserted_after_the_windows_and_then_updated(exports: list[dict[str, Any]], style: str) -> None:
    create_result("0", "1")
    text = init()
    if style != "as generated":
        text = (yaml.safe_dump if style == "block" else json.dumps)(yaml.safe_load(text))
    expected = yaml.safe_load(text)

    for threshold in (0.6, 0.9):
        cascade = {"type": "PatchCascade", "options": {"threshold": threshold}}
        comment = f"from 3 held-out cases, for a Dice of {threshold}"
        text = set_transform(text, cascade, after="SlidingWindows", comment=comment)
    expected["spec"]["transforms"].insert(2, cascade)
    assert yaml.safe_load(text) == expected
    assert "Dice of 0.6" not in text
