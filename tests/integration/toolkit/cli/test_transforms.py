"""Every command on ensembles with transforms: photos with boxes, masks and classes, and files that return files."""

from __future__ import annotations

import gzip
import hashlib
import json
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import numpy as np
import onnx
import pandas as pd
import pytest
import yaml
from PIL import Image
from typer.testing import CliRunner

from ensemble_runtime.checks.samples import read_samples, write_samples
from ensemble_runtime.errors import EnsembleError
from ensemblectl import Ensemble
from ensemblectl.cli.main import app
from ensemblectl.running.local.serving import find_free_port
from support.fixed_profiles import pin_plan
from support.vision import declare_image, declare_mask

BAD_ROWS = 3
BAD_DATA = 65
MISMATCH = 79
SIDE = 32
PHOTOS = {"a.png": (64, 64), "b.jpg": (640, 320), "c.tiff": (96, 256), "trip/d.png": (320, 128)}
"""Width and height. Each photo is blue, with a red rectangle."""
RECTANGLE = np.array([0.25, 0.5, 0.75, 0.875])
BOXES = {"name": "boxes", "datatype": "FP32", "shape": [4, 6], "kind": "Detection", "classes": ["red"]}
SCORES = {"name": "scores", "datatype": "FP32", "shape": [3], "kind": "MultiClass"}

DETECTOR = """
net (uint8[N, 32, 32, 3] image) => (float[N, 1, 6] boxes)
<float half = {127.0}, int64 red = {0}, float[4] offsets = {SHIFT, 0.0, END, 1.0}, float[2] tail = {0.9, 0.0},
 int64[1] axis = {1}, float zero = {0.0}>
{
    pixels = Cast<to = 1>(image)
    channel = Gather<axis = 3>(pixels, red)
    bright = Greater(channel, half)
    flags = Cast<to = 1>(bright)
    columns = ReduceMax<axes = [1], keepdims = 0>(flags)
    rows = ReduceMax<axes = [2], keepdims = 0>(flags)
    left = ArgMax<axis = 1>(columns)
    top = ArgMax<axis = 1>(rows)
    right = ArgMax<axis = 1, select_last_index = 1>(columns)
    bottom = ArgMax<axis = 1, select_last_index = 1>(rows)
    indices = Concat<axis = 1>(left, top, right, bottom)
    floats = Cast<to = 1>(indices)
    corners = Add(floats, offsets)
    any = ReduceMax<axes = [1]>(rows)
    rest = Mul(any, tail)
    box = Concat<axis = 1>(corners, rest)
    boxes = Unsqueeze(box, axis)
}"""
SEGMENTER = """
net (uint8[N, 32, 32, 3] image) => (float[N, 3, 32, 32] probabilities) <float gain = {GAIN}>
{
    pixels = Cast<to = 1>(image)
    planes = Transpose<perm = [0, 3, 1, 2]>(pixels)
    logits = Mul(planes, gain)
    probabilities = Softmax<axis = 1>(logits)
}"""
CLASSIFIER = """
net (uint8[N, 32, 32, 3] image) => (float[N, 3] scores) <float gain = {GAIN}>
{
    pixels = Cast<to = 1>(image)
    peaks = ReduceMax<axes = [1, 2], keepdims = 0>(pixels)
    logits = Mul(peaks, gain)
    scores = Softmax<axis = 1>(logits)
}"""
ARCHIVES = """
import gzip
import numpy as np
from ensemble_runtime.plugins import InvalidItemError, OnePart, Transform


class Reply(OnePart):
    def finish(self):
        best = str(self.outputs["scores"].argmax()).encode()
        return {"reply": gzip.compress(best, mtime=0), "scores": self.outputs["scores"]}


class Archives(Transform):
    def split(self, item, wanted):
        try:
            colour = np.frombuffer(gzip.decompress(item["archive"].tobytes()), np.uint8)
        except OSError:
            raise InvalidItemError("not an archive") from None
        return Reply({"image": np.broadcast_to(colour, (32, 32, 3))})
"""
BRIGHTNESS = """
import numpy as np
from ensemble_runtime.plugins import BatchTransform


class Brightness(BatchTransform):
    def preprocess(self, inputs):
        colours = inputs["colour"]
        if colours.max() > 1:
            raise ValueError("colour: expected at most 1")
        return {"image": np.broadcast_to((255 * colours).astype(np.uint8)[:, None, None], (len(colours), 32, 32, 3))}
"""


def run(*arguments: object) -> tuple[int, str, str]:
    """Run a command, and return its exit code, stdout and stderr."""
    result = CliRunner().invoke(app, list(map(str, arguments)))
    if isinstance(result.exception, EnsembleError):
        return result.exception.exit_code, result.stdout, result.stderr + str(result.exception)
    if result.exception is not None and not isinstance(result.exception, SystemExit):
        raise result.exception
    return result.exit_code, result.stdout, result.stderr


def run_json(*arguments: object, code: int = 0) -> Any:
    actual, stdout, stderr = run(*arguments, "-o", "json")
    assert actual == code, stdout + stderr
    return json.loads(stdout)


def write_ensemble(name: str, graphs: list[str], outputs: list[Any], transform: dict[str, Any] | None = None) -> Path:
    members = []
    for index, graph in enumerate(graphs):
        file = f"{name}-{index}.onnx"
        onnx.save(onnx.parser.parse_model(f'<ir_version: 9, opset_import: ["" : 17]>{graph}'), file)
        digest = hashlib.sha256(Path(file).read_bytes()).hexdigest()
        model = {"uri": f"file://./{file}", "format": "ONNX", "sha256": digest}
        members.append({"name": f"m{index}", "model": model, "batchSizes": [4]})
    spec = {
        "transforms": [transform or {"type": "Photo"}],
        "members": members,
        "inputs": [declare_image(SIDE, SIDE, 3)],
        "outputs": outputs,
        "devices": {"kinds": ["CPU"], "max": 1},
    }
    head = {"apiVersion": "ensembles.dev/v1alpha1", "kind": "InferenceEnsemble", "metadata": {"name": name}}
    path = Path(f"{name}.yaml")
    path.write_text(yaml.safe_dump(json.loads(json.dumps(head | {"spec": spec}))))
    return path


def with_gains(graph: str, *gains: float) -> list[str]:
    return [graph.replace("GAIN", str(gain)) for gain in gains]


def locate_rectangle(name: str) -> np.ndarray:
    return RECTANGLE * np.tile(PHOTOS[name], 2)


def draw_mask(name: str) -> np.ndarray:
    """Return the class of each pixel: 0 for red, and 2 for blue."""
    left, top, right, bottom = locate_rectangle(name).astype(int)
    mask = np.full(PHOTOS[name][::-1], 2, np.uint8)
    mask[top:bottom, left:right] = 0
    return mask


def save_image(path: Path, pixels: np.ndarray) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    Image.fromarray(pixels).save(path, **({"quality": 95} if path.suffix == ".jpg" else {}))


@pytest.fixture(scope="module", autouse=True)
def folder(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """The working folder. `photos` has good photos, and `mixed` also a corrupt one."""
    folder = tmp_path_factory.mktemp("transforms")
    for name in PHOTOS:
        pixels = np.eye(3, dtype=np.uint8)[draw_mask(name)] * 255
        save_image(folder / "photos" / name, pixels)
        save_image(folder / "mixed" / name, pixels)
    (folder / "mixed/broken.jpg").write_bytes(b"\xff\xd8\xff\xe0 truncated")
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(folder)
        patch.setenv("XDG_CACHE_HOME", str(folder / "cache"))
        yield folder


@pytest.fixture(scope="module")
def detector() -> Path:
    """Member m0 finds the rectangle, and m1 places it two of the network's pixels too far to the right."""
    graphs = [DETECTOR.replace("SHIFT", str(shift)).replace("END", str(shift + 1)) for shift in (0.0, 2.0)]
    return write_ensemble("detector", graphs, [BOXES])


@pytest.fixture(scope="module")
def segmenter() -> Path:
    return write_ensemble("segmenter", with_gains(SEGMENTER, 0.02, 0.04), declare_mask(3, SIDE, SIDE))


@pytest.fixture(scope="module")
def classifier() -> Path:
    photo = {"type": "Photo", "options": {"resize": [{"interpolation": "Nearest"}], "reducedDecoding": True}}
    return write_ensemble("classifier", with_gains(CLASSIFIER, 0.02, 0.03), [SCORES], photo)


@pytest.fixture(scope="module")
def archives() -> Path:
    """Each item is a gzip file of one colour, and its result is a gzip file with the brightest channel."""
    Path("archives.py").write_text(ARCHIVES)
    Path("colours").mkdir()
    for name, colour in {"red": (200, 0, 0), "blue": (0, 0, 200)}.items():
        Path(f"colours/{name}.gz").write_bytes(gzip.compress(bytes(colour)))
    Path("colours/plain.gz").write_text("no gzip")
    file = {"datatype": "BYTES", "shape": [], "mediaTypes": ["application/gzip"]}
    options = {
        "className": "Archives",
        "inputs": [file | {"name": "archive"}],
        "outputs": [file | {"name": "reply"}, SCORES | {"onRequest": True}],
    }
    transform = {"type": "Python", "allowCode": True, "files": {"code": {"uri": "file://./archives.py"}}}
    return write_ensemble("archives", with_gains(CLASSIFIER, 0.02), [SCORES], transform | {"options": options})


@contextmanager
def serve(manifest: Path, *options: str, ready: str = "--data-binary @") -> Iterator[tuple[str, Callable[[str], None]]]:
    """Run `up`, and yield its URL and a function that waits for a text in its log."""
    port = str(find_free_port("127.0.0.1"))
    log = manifest.with_suffix(".log")

    def expect(text: str) -> None:
        deadline = time.monotonic() + 120
        while text not in log.read_text():
            assert process.poll() is None and time.monotonic() < deadline, log.read_text()
            time.sleep(0.05)

    command = [sys.executable, "-m", "ensemblectl", "up", str(manifest), "--port", port, *options]
    with log.open("w") as stream, subprocess.Popen(command, stdout=stream, stderr=stream) as process:
        try:
            expect(ready)
            yield f"http://127.0.0.1:{port}", expect
        finally:
            process.terminate()


def assert_boxes_are_in_the_photos(names: list[str], boxes: list[Any]) -> None:
    """The fused box is halfway between the members', which is one of the network's pixels to the right."""
    assert names == list(PHOTOS)
    for name, rows in zip(names, boxes, strict=True):
        shift = PHOTOS[name][0] / SIDE
        np.testing.assert_allclose(rows[0][:4], locate_rectangle(name) + np.array([shift, 0, shift, 0]), atol=0.01)


def test_up_predict_and_bench_carry_photos_and_boxes(detector: Path) -> None:
    with serve(pin_plan(detector, batch_size=4)) as (url, _):
        document = run_json("predict", url, "--data", "mixed", code=BAD_ROWS)
        assert_boxes_are_in_the_photos(document["files"], document["outputs"]["boxes"])
        assert [error["file"] for error in document["errors"]] == ["broken.jpg"]

        assert run("predict", url, "--data", "photos/b.jpg", "--save", "boxes.csv")[0] == 0
        assert pd.read_csv("boxes.csv")[["file", "y1", "name"]].to_numpy().tolist() == [["b.jpg", 160, "red"]]

        pd.DataFrame({"image": [f"photos/{name}" for name in PHOTOS]}).to_csv("paths.csv", index=False)
        assert run_json("predict", url, "--data", "paths.csv")["outputs"] == document["outputs"]

        for option in ("--members", "--resize", "--include=absent"):
            assert run("predict", url, "--data", "photos", option)[0] == BAD_DATA
        with Path("huge.png").open("wb") as huge:
            huge.truncate(2**32)
        code, _, messages = run("predict", url, "--data", "huge.png")
        assert code == BAD_DATA and "maxBodyMib" in messages

        assert run_json("bench", url, "-c", 1, "-s", 0.5)["requests"] > 0
        assert run_json("bench", url, "-c", 1, "-s", 0.5, "--rows", 2, "--data", "photos")["requests"] > 0


@pytest.mark.extended
def test_score_writes_a_mask_for_each_photo_and_resumes(segmenter: Path) -> None:
    command = ("score", segmenter, "--data", "mixed", "--out", "masks")

    summary = run_json(*command, code=BAD_ROWS)

    assert (summary["rowsRead"], summary["rows"], summary["badRows"]) == (5, 4, 1)
    assert json.loads(Path("masks/_errors.jsonl").read_text())["file"] == "broken.jpg"
    table = pd.read_parquet("masks/part-000000.parquet")
    assert table["mask"].tolist() == ["a.png", "b.png", "c.png", "trip/d.png"]
    for name, path in zip(table["file"], table["mask"], strict=True):
        assert (np.asarray(Image.open(f"masks/{path}")) == draw_mask(name)).mean() > 0.99
    assert run_json(*command, code=BAD_ROWS)["resumedRows"] == 4


@pytest.mark.extended
def test_evaluate_scores_boxes_in_the_pixels_of_each_photo(detector: Path) -> None:
    lines = [f"{name},{','.join(map(str, locate_rectangle(name)))},red" for name in PHOTOS]
    Path("truth.csv").write_text("\n".join(["file,x1,y1,x2,y2,class", *lines]))

    report = run_json("evaluate", detector, "--data", "photos", "--labels", "truth.csv")

    # The IoU is 1 for m0, 14/18 for m1, and 15/17 for their fusion. Ten thresholds run from 0.5 to 0.95.
    assert [member["score"] for member in report["members"]] == pytest.approx([1.0, 0.6])
    assert report["ensemble"]["score"] == pytest.approx(0.8)
    assert [member["without"]["score"] for member in report["members"]] == pytest.approx([0.6, 1.0])
    assert [(entry["name"], entry["support"]) for entry in report["classes"]] == [("red", 4)]
    assert report["worstFiles"] == []


@pytest.mark.extended
def test_verify_reports_reduced_decoding_and_stores_rows(classifier: Path) -> None:
    """Reduced decoding blurs the red stripes, whose peaks the members look for."""
    stripes = np.zeros((1023, 1023, 3), np.uint8)
    stripes[:, np.arange(1023) % 6 < 3, 0] = 255
    stripes[..., 2] = 230
    save_image(Path("stripes/large.jpg"), stripes)

    report = run_json("verify", classifier, "--data", "stripes", "--write", code=MISMATCH)

    assert [member["result"] for member in report["members"]] == ["match", "match"]
    transforms, decoding = report["transforms"]
    assert (transforms["result"], decoding["result"]) == ("unverified", "mismatch")
    assert "reducedDecoding: false" in decoding["cause"]
    assert not Path("classifier.samples.npz").exists()


@pytest.mark.slow
def test_replicas_check_the_rows_that_verify_wrote(segmenter: Path) -> None:
    manifest = Path("checked.yaml")
    manifest.write_text(segmenter.read_text())

    report = run_json("verify", manifest, "--data", "photos", "--write")

    assert [check["result"] for check in report["transforms"]] == ["unverified"]
    path = Path("checked.samples.npz")
    samples = read_samples(path)
    assert samples.batches[0].inputs["image"].shape == (4, SIDE, SIDE, 3)
    Ensemble.load(manifest).close()

    pinned = yaml.safe_load(manifest.read_text())["spec"]["verification"]["sha256"]
    samples.batches[0].inputs["image"] = 255 - samples.batches[0].inputs["image"]
    manifest.write_text(manifest.read_text().replace(pinned, write_samples(path, samples)))
    with pytest.raises(EnsembleError) as raised:
        Ensemble.load(manifest)
    assert raised.value.exit_code == MISMATCH


@pytest.mark.slow
def test_evaluate_scores_masks_of_different_sizes(segmenter: Path) -> None:
    predicted = {}
    with Ensemble.load(segmenter) as ensemble:
        for name in PHOTOS:
            pixels = np.asarray(Image.open(f"photos/{name}"))
            predicted[name] = ensemble.predict([Path(f"photos/{name}")] if name == "b.jpg" else [pixels])["mask"][0]
    truth = {name: np.roll(draw_mask(name), 5, axis=1) for name in PHOTOS}
    for name, mask in truth.items():
        save_image(Path("truth", name).with_suffix(".png"), mask)

    report = run_json("evaluate", segmenter, "--data", "photos", "--labels", "truth")

    overlaps = []
    for name in PHOTOS:
        served = predicted[name] == 2  # class 0 is the background, which is not scored
        true = truth[name] == 2
        overlaps.append((served & true).sum() / (served | true).sum())
    assert report["ensemble"]["metrics"]["iou"] == pytest.approx(np.mean(overlaps), abs=1e-6)
    assert report["worstFiles"][0]["file"] == list(PHOTOS)[np.argmin(overlaps)]


@pytest.mark.extended
def test_python_api_takes_paths_bytes_and_arrays(segmenter: Path) -> None:
    with Ensemble.load(segmenter) as ensemble:
        files = ensemble.predict(["photos/a.png", Path("photos/b.jpg").read_bytes()], include=["probabilities"])
        arrays = ensemble.predict([np.asarray(Image.open(f"photos/{name}")) for name in ("a.png", "c.tiff")])
        with pytest.raises(EnsembleError, match=r"broken\.jpg: 400"):
            ensemble.predict(["photos/a.png", "mixed/broken.jpg"])
        with pytest.raises(EnsembleError, match="expected a list"):
            ensemble.predict("photos/a.png")

    assert [values.shape for values in files["probabilities"]] == [(3, 64, 64), (3, 320, 640)]
    assert list(arrays) == ["mask"]
    np.testing.assert_array_equal(arrays["mask"][0], files["mask"][0])
    assert (arrays["mask"][1] == draw_mask("c.tiff")).mean() > 0.99


@pytest.mark.slow
def test_files_return_files_and_watch_notices_the_code(archives: Path) -> None:
    def read_reply(path: str) -> bytes:
        return gzip.decompress(Path(path).read_bytes())

    summary = run_json("score", archives, "--data", "colours", "--out", "scored", "--format", "jsonl", code=BAD_ROWS)
    assert (summary["rows"], summary["badRows"], summary["parts"]) == (2, 1, 3)
    assert [read_reply("scored/red.gz"), read_reply("scored/blue.gz")] == [b"0", b"2"]

    Path("scored/red.gz").write_bytes(b"damaged")
    summary = run_json("score", archives, "--data", "colours", "--out", "scored", "--format", "jsonl", code=BAD_ROWS)
    assert (summary["resumedRows"], read_reply("scored/red.gz")) == (1, b"0")

    with serve(archives, "--watch") as (url, expect):
        assert run("predict", url, "--data", "colours/blue.gz", "--save", "one.gz")[0] == 0
        assert read_reply("one.gz") == b"2"
        code, _, messages = run("predict", url, "--data", "colours", "--save", "replies", "--include", "scores")
        assert code == BAD_ROWS and "plain.gz: 400 not an archive" in messages
        rows = pd.read_json("replies/predictions.jsonl", lines=True)
        assert rows["reply"].tolist() == ["blue.gz", "red.gz"] and np.argmax(rows["scores"][0]) == 2
        assert "would overwrite" in run("predict", url, "--data", "colours", "--save", "colours")[2]
        assert run("predict", url, "--data", "colours")[0] == BAD_DATA
        assert run("bench", url)[0] == BAD_DATA
        assert run_json("verify", url, "--data", "colours/red.gz", "--expected", url)["result"] == "match"

        Path("archives.py").write_text(ARCHIVES.replace("compress(best,", "compress(b'class ' + best,"))
        expect("revision 2 is serving")
        assert run("predict", url, "--data", "colours/blue.gz", "--save", "two.gz")[0] == 0
        assert read_reply("two.gz") == b"class 2"

    code, _, messages = run("score", archives, "--data", "colours", "--out", "scored", "--format", "jsonl")
    assert code == BAD_DATA and "different transforms" in messages
    assert "which is a file" in run("evaluate", archives, "--data", "colours", "--target", "reply")[2]


@pytest.mark.extended
def test_a_row_that_a_batched_transform_rejects_is_named_by_its_place_in_the_data() -> None:
    Path("brightness.py").write_text(BRIGHTNESS)
    colour = {"name": "colour", "datatype": "FP32", "shape": [3], "columns": ["r", "g", "b"]}
    transform = {"type": "Python", "allowCode": True, "files": {"code": {"uri": "file://./brightness.py"}}}
    transform["options"] = {"className": "Brightness", "batched": True, "inputs": [colour]}
    manifest = write_ensemble("brightness", with_gains(CLASSIFIER, 0.02), [SCORES], transform)
    table = pd.DataFrame(np.eye(3)[np.arange(60) % 3], columns=["r", "g", "b"])
    table.loc[47, "r"] = 2
    table.to_csv("colours.csv", index=False)

    summary = run_json("score", manifest, "--data", "colours.csv", "--out", "bright", code=BAD_ROWS)

    assert (summary["rows"], summary["badRows"]) == (59, 1)
    assert json.loads(Path("bright/_errors.jsonl").read_text())["row"] == 47
    scored = pd.read_parquet("bright/part-000000.parquet")
    assert (np.stack(scored["scores"]).argmax(axis=1) == scored["row"] % 3).all()
    with serve(manifest, ready="curl") as (url, _):
        code, _, messages = run("predict", url, "--data", "colours.csv", "--rows", 20)
    assert code != 0 and "item 47: colour" in messages


@pytest.mark.slow
def test_classifier_is_evaluated_profiled_and_optimized(classifier: Path, detector: Path) -> None:
    classes = [index % 3 for index in range(90)]
    for index, label in enumerate(classes):
        save_image(Path(f"plain/{index}.png"), np.full((40 + index, 50, 3), np.eye(3)[label] * 200, np.uint8))
    pd.DataFrame({"file": [f"{index}.png" for index in range(90)], "y": classes}).to_csv("classes.csv", index=False)
    labelled = ("--data", "plain", "--labels", "classes.csv")

    assert run_json("evaluate", classifier, *labelled)["ensemble"]["score"] == 1
    assert run_json("profile", classifier, "--data", "plain")
    assert run_json("optimize", classifier, *labelled, "--agreement", 0.6)["members"]
    searched = run_json("optimize", classifier, *labelled, "--agreement", 0.6, "--search", "all", "--write")
    assert searched["rows"]["given"] == len(classes)
    code, output, messages = run("evaluate", classifier, *labelled, "-o", "json")
    assert code == 0 and json.loads(output)["ensemble"]["score"] == 1 and "`optimize` has stored" in messages
    assert "whole items" in run("optimize", detector, *labelled)[2]


def test_verify_compares_with_a_folder_of_masks(segmenter: Path) -> None:
    """The photos have the network's size, so their masks are exact. The object is smaller than 1% of each."""
    mask = np.zeros((SIDE, SIDE), np.uint8)
    mask[3:5, 7:10] = 1
    for name in ("index", "white", "trip/array"):
        save_image(Path(f"dots/{name}.png"), np.eye(3, dtype=np.uint8)[mask] * 255)
    save_image(Path("mine/index.png"), mask)
    save_image(Path("mine/white.png"), mask * 255)
    Path("mine/trip").mkdir()

    with serve(pin_plan(segmenter, batch_size=4)) as (url, _):
        command = ("verify", url, "--data", "dots", "--expected", "mine", "--strict")
        code, _, messages = run(*command)
        assert code == BAD_DATA and "trip/array.npy" in messages

        np.save("mine/trip/array.npy", mask[np.newaxis])
        assert run_json(*command)["expected"][0]["largestDifference"] == 0

        for wrong in (np.roll(mask, 1), np.zeros_like(mask), mask * 2, mask[1:]):
            save_image(Path("mine/index.png"), wrong)
            code, report, _ = run(*command)
            assert code == MISMATCH
            assert "index.png" in report and "white.png" not in report

        Path("mine/index.png").write_bytes(b"no image")
        code, _, messages = run(*command)
        assert code == BAD_DATA and "--expected: mine/index.png" in messages
