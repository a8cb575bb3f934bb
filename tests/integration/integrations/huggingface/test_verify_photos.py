"""`verify` compares image models with timm's transform and transformers' image processor, starting from the files."""

from __future__ import annotations

import hashlib
import json
import sys
import threading
from collections.abc import Iterator
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import numpy as np
import onnx
import pytest
import timm
import torch
import transformers
import yaml
from PIL import ExifTags, Image
from scipy.special import softmax
from typer.testing import CliRunner

from ensemble_runtime.errors import ModelInvalidError, UnverifiedError, VerificationError
from ensemblectl.checking.verify import members
from ensemblectl.checking.verify.references.check import check_members
from ensemblectl.cli.main import app
from support.fixed_profiles import pin_plan
from support.main_job import serve

SIDE = 32
CLASSES = ["ant", "bee", "cat", "dog"]
WEIGHTS = np.random.default_rng(0).normal(0, 0.04, (3 * SIDE * SIDE, len(CLASSES))).astype(np.float32)
TIMM = {"input_size": [3, SIDE, SIDE], "crop_pct": 0.8, "interpolation": "bicubic", "mean": [0.5] * 3, "std": [0.4] * 3}
MANIFEST = Path("ensemble.yaml")


@pytest.fixture(autouse=True)
def run_references_in_process(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """This process has imported the libraries already."""
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setattr(members, "run_runtime_command", lambda _, request: check_members(request, tmp_path / "cache"))


@pytest.fixture
def store(tmp_path: Path) -> Iterator[str]:
    with ThreadingHTTPServer(("127.0.0.1", 0), partial(SimpleHTTPRequestHandler, directory=tmp_path)) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


def save_network(name: str, outputs: str, body: str, **config: Any) -> Path:
    """Save a graph that computes its outputs from `scores`, which depend on every pixel."""
    model = onnx.parser.parse_model(f"""
        <ir_version: 8, opset_import: ["": 18]> net (float[n, 3, {SIDE}, {SIDE}] pixel_values) => ({outputs}) {{
            flat = Flatten(pixel_values)
            scores = MatMul(flat, weights)
            {body}
        }}""")
    model.graph.initializer.append(onnx.numpy_helper.from_array(WEIGHTS, "weights"))
    model.doc_string = name
    folder = Path("models", name)
    folder.mkdir(parents=True, exist_ok=True)
    onnx.save(model, folder / "model.onnx")
    (folder / "config.json").write_text(json.dumps(config))
    return folder


def save_classifier(name: str, **config: Any) -> Path:
    return save_network(name, "float[n, 4] logits", "logits = Identity(scores)", **config)


def save_timm(name: str, classes: list[str] = CLASSES, **changes: Any) -> None:
    save_classifier(name, pretrained_cfg=TIMM | changes, label_names=classes)


def save_vit(name: str, **changes: Any) -> None:
    folder = save_classifier(name, architectures=["ViTForImageClassification"], id2label=dict(enumerate(CLASSES)))
    transformers.ViTImageProcessor(size=SIDE, **changes).save_pretrained(folder)


def save_photo(name: str, size: tuple[int, int], orientation: int = 1) -> Path:
    colors = np.random.default_rng(list(name.encode())).integers(30, 226, (18, 24, 3), np.uint8)
    exif = Image.Exif()
    exif[ExifTags.Base.Orientation] = orientation
    path = Path("photos", name)
    path.parent.mkdir(exist_ok=True)
    Image.fromarray(colors).resize(size, Image.Resampling.BICUBIC).save(path, exif=exif)
    return path


def save_expected(*photos: Path, **changes: Any) -> None:
    transform = timm.data.create_transform(**(TIMM | changes))
    pixels = np.stack([transform(Image.open(photo)).numpy().ravel() for photo in photos])
    np.savez("expected.npz", logits=softmax(pixels @ WEIGHTS, axis=1))


def init(*arguments: str) -> dict[str, Any]:
    result = CliRunner().invoke(app, ["init", *arguments], catch_exceptions=False)
    return yaml.safe_load(result.stdout)


def write_manifest(ensemble: dict[str, Any]) -> Path:
    MANIFEST.write_text(yaml.safe_dump(ensemble))
    return pin_plan(MANIFEST)


def verify(target: dict[str, Any] | str, *options: str, error: type | None = None) -> dict[str, Any]:
    address = target if isinstance(target, str) else str(write_manifest(target))
    result = CliRunner().invoke(app, ["verify", address, "--data", "photos", "-o", "json", *options])
    assert type(result.exception) is (error or type(None)), (result.exception, result.stdout)
    report = json.loads(result.stdout)
    return report | {"members": {check["member"]: check for check in report["members"]}}


def list_results(report: dict[str, Any]) -> dict[str, str]:
    return {name: check["result"] for name, check in report["members"].items()}


def reverse_channels(member: dict[str, Any]) -> None:
    model = onnx.load(member["prepare"]["uri"].removeprefix("file://"))
    model.graph.node[-1].output[0] = "rgb"
    model.graph.initializer.append(onnx.numpy_helper.from_array(np.array([2, 1, 0]), "reversed"))
    model.graph.node.append(onnx.helper.make_node("Gather", ["rgb", "reversed"], ["pixels"], axis=1))
    onnx.save(model, "bgr.onnx")
    member["prepare"] |= {"uri": "file://./bgr.onnx", "sha256": hashlib.sha256(model.SerializeToString()).hexdigest()}


def test_local_and_remote_models_are_verified(store: str) -> None:
    save_timm("timm")
    save_vit("vit")
    save_timm("remote-timm")
    save_vit("remote-vit")
    save_photo("a.jpg", (120, 90))
    save_photo("b.webp", (61, 97))
    save_photo("c.jpg", (120, 90), orientation=6)
    ensemble = init("models", "--image", "any")
    for member in ensemble["spec"]["members"]:
        if member["name"].startswith("remote"):
            member["model"]["uri"] = f"{store}/models/{member['name']}/model.onnx"

    report = verify(ensemble, "--strict")

    checks = report["members"]
    assert report["summary"]["match"] == 4
    assert checks["remote-timm"]["library"] == f"timm {timm.__version__}"
    assert checks["remote-vit"]["library"] == f"transformers {transformers.__version__}"
    (rotation,) = checks["timm"]["deliberateDifferences"]
    assert "EXIF" in rotation["cause"]
    assert [report["rowNames"][str(row)] for row in rotation["comparison"]["mismatchedRows"]] == ["c.jpg"]


@pytest.mark.parametrize(("image", "size"), [pytest.param("any", (120, 90), marks=pytest.mark.slow), ("90", (90, 90))])
def test_only_the_damaged_members_differ(image: str, size: tuple[int, int]) -> None:
    """`init` reads damaged settings, and `verify` the right ones."""
    damage = {
        "interpolation": {"interpolation": "bilinear"},
        "crop": {"crop_pct": 0.9},
        "mean": {"mean": [0.49] * 3},
        "deviation": {"std": [0.41] * 3},
        "classes": {"classes": CLASSES[::-1]},
        "channels": {},
    }
    for name, changes in damage.items():
        save_timm(name, **changes)
    save_vit("resample", resample=Image.Resampling.BICUBIC)
    save_timm("timm")
    save_vit("vit")
    ensemble = init("models", "--image", image)
    reverse_channels(next(member for member in ensemble["spec"]["members"] if member["name"] == "channels"))
    for name in damage:
        save_timm(name)
    save_vit("resample")
    for name in ("a.png", "b.png", "c.jpg"):
        save_photo(name, size)

    report = verify(ensemble, error=VerificationError)

    assert list_results(report) == dict.fromkeys([*damage, "resample"], "mismatch") | {"timm": "match", "vit": "match"}
    assert "another order" in report["members"]["classes"]["cause"]
    assert "crop" in report["members"]["crop"]["cause"]
    is_rounded = any("rounds" in entry["cause"] for entry in report["members"]["timm"]["deliberateDifferences"])
    assert is_rounded == (image != "any")


def test_missing_library_fails_and_unknown_preprocessing_is_unverified(monkeypatch: pytest.MonkeyPatch) -> None:
    save_timm("timm")
    save_timm("unknown")
    save_photo("a.png", (40, 40))
    ensemble = init("models", "--image", "40")
    Path("models/unknown/config.json").unlink()
    monkeypatch.setitem(sys.modules, "timm", None)

    checks = verify(ensemble, error=UnverifiedError)["members"]

    assert (checks["timm"]["reason"], checks["unknown"]["reason"]) == ("ReferenceFailed", "NoReference")


def test_guessed_preprocessing_is_no_reference_and_declared_is_no_mismatch() -> None:
    save_classifier("guessed", architecture="timm:resnet18", pretrained_cfg=TIMM, label_names=CLASSES)
    save_timm("published")
    save_photo("a.png", (120, 90))
    with pytest.raises(ModelInvalidError, match="does not record its preprocessing"):
        init("models/guessed", "--image", "any", "--strict")
    ensemble = init("models", "--image", "any", "--normalize", "0-1", "--strict")

    checks = verify(ensemble, "--strict", error=UnverifiedError)["members"]

    assert (checks["guessed"]["result"], checks["guessed"]["library"]) == ("unverified", None)
    assert checks["published"]["result"] == "unverified"
    assert "declares another preprocessing" in checks["published"]["deliberateDifferences"][0]["cause"]


@pytest.mark.slow
def test_own_predictions_outrank_the_defaults_of_the_library() -> None:
    save_timm("timm", crop_pct=1.0, mean=[0.3] * 3)
    ensemble = init("models", "--image", str(SIDE))
    save_timm("timm")
    save_expected(save_photo("a.png", (SIDE, SIDE)), crop_pct=1.0, mean=[0.3] * 3)

    (check,) = verify(ensemble, "--expected", "expected.npz", "--strict")["members"].values()

    assert check["result"] == "unverified"
    assert check["deliberateDifferences"]


@pytest.fixture
def reducing_ensemble() -> dict[str, Any]:
    save_timm("timm")
    save_expected(*(save_photo(f"{name}.jpg", (800, 600)) for name in "abc"))
    ensemble = init("models", "--image", "any")
    ensemble["spec"]["transforms"][0]["options"]["reducedDecoding"] = True
    return ensemble


def assert_decoding_is_named(report: dict[str, Any]) -> None:
    (difference,) = report["expectedDifferences"]
    assert report["result"] == "match"
    assert "reducedDecoding" in difference["cause"]
    assert 0.001 < difference["comparison"]["largestDifference"] < 0.05


@pytest.mark.extended
def test_reduced_decoding_is_named_and_does_not_fail(reducing_ensemble: dict[str, Any]) -> None:
    report = verify(reducing_ensemble, "--expected", "expected.npz", "--strict")
    assert_decoding_is_named(report)
    assert list(list_results(report).values()) == ["match"]


@pytest.mark.slow
def test_reduced_decoding_of_a_running_ensemble_excuses_nothing_else(reducing_ensemble: dict[str, Any]) -> None:
    with serve(Path(sys.executable).with_name("ensemblectl"), write_manifest(reducing_ensemble).absolute()) as url:
        assert_decoding_is_named(verify(url, "--expected", "expected.npz"))
        save_expected(*sorted(Path("photos").iterdir()), std=[0.41] * 3)
        verify(url, "--expected", "expected.npz", error=VerificationError)


@pytest.mark.slow
def test_checkpoint_with_a_pretrained_tag_is_verified_but_its_flips_are_not(export) -> None:
    torch.save(timm.create_model("test_resnet", num_classes=3).state_dict(), "fold.pth")
    export("fold.pth", "--arch", "timm:test_resnet.r160_in1k", "--shape", "pixel_values=3,64,64")
    save_photo("a.jpg", (120, 90))
    ensemble = init("exported", "--image", "any")
    ensemble["spec"]["transforms"].append({"type": "Flips"})

    report = verify(ensemble, "--strict", error=UnverifiedError)

    (check,) = report["members"].values()
    assert check["result"] == "match"
    assert [line["result"] for line in report["transforms"]] == ["unverified"]


@pytest.mark.slow
def test_boxes_are_compared_with_the_processors() -> None:
    body = """
        axis = Constant<value = int64[1] {1}>()
        query = Unsqueeze(scores, axis)
        pred_boxes = Sigmoid(query)
        offsets = Constant<value = float[4] {-9, 4, -9, -9}>()
        logits = Add(query, offsets)
    """
    outputs = "float[n, 1, 4] logits, float[n, 1, 4] pred_boxes"
    folder = save_network("detr", outputs, body, architectures=["RTDetrForObjectDetection"])
    transformers.RTDetrImageProcessor(size={"height": SIDE, "width": SIDE}).save_pretrained(folder)
    save_photo("a.webp", (120, 90))
    ensemble = init("models", "--image", "any")
    assert verify(ensemble, "--strict")["result"] == "match"

    ensemble["spec"]["outputs"][0]["detection"]["scoreThreshold"] = 1
    verify(ensemble, error=VerificationError)


@pytest.mark.slow
def test_segmenter_is_verified_but_the_resizing_of_its_mask_is_not() -> None:
    outputs = f"float[n, 3, {SIDE}, {SIDE}] logits"
    folder = save_network(
        "net", outputs, "logits = Neg(pixel_values)", architectures=["SegformerForSemanticSegmentation"]
    )
    transformers.SegformerImageProcessor(size={"height": SIDE, "width": SIDE}).save_pretrained(folder)
    save_photo("a.png", (120, 90))

    report = verify(init("models", "--image", "any"))

    assert list(list_results(report).values()) == ["match"]
    assert report["result"] == "unverified"
