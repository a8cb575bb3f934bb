"""`ensemblectl init --image`: preprocessing graphs for models with different resolutions."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Callable
from io import BytesIO
from pathlib import Path

import numpy as np
import onnx
import onnxruntime
import pytest
import yaml
from onnx import TensorProto, helper
from PIL import Image

from ensemble_operator.api.manifest import load_manifest
from ensemble_runtime.config import Datatype
from ensemble_runtime.config.model_description import ImagePreprocessing
from ensemble_runtime.programs.transforms.registry import load_chain
from ensemble_runtime.util.images.image_files import open_image
from ensemble_runtime.util.images.layouts import infer_layout
from ensemblectl.importing.init.preprocessing.image_graph import ImageGraph
from ensemblectl.util.choices import MEAN_AND_STD, Normalization
from support.vision import encode_photo, make_photo

Run = Callable[..., subprocess.CompletedProcess[str]]


def write_net(path: Path, *row: int | str) -> Path:
    """Write a model that returns the softmax of the per-channel means."""
    axes = [1, 2] if row[-1] == 3 else [2, 3]
    graph = helper.make_graph(
        [
            helper.make_node("ReduceMean", ["x"], ["means"], axes=axes, keepdims=0),
            helper.make_node("Softmax", ["means"], ["y"]),
        ],
        "net",
        [helper.make_tensor_value_info("x", TensorProto.FLOAT, ["rows", *row])],
        [helper.make_tensor_value_info("y", TensorProto.FLOAT, ["rows", 3])],
    )
    onnx.save(helper.make_model(graph, opset_imports=[helper.make_opsetid("", 17)], ir_version=8), path)
    return path


@pytest.mark.lengthy
def test_image_graphs_are_written_per_resolution_without_overwriting(
    ensemblectl: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)  # graphs are written to the working directory
    folder = tmp_path / "nets"
    folder.mkdir()
    write_net(folder / "a.onnx", 3, 8, 8)
    write_net(folder / "b.onnx", 12, 12, 3)
    write_net(folder / "c.onnx", 3, "height", "width")
    command = ("init", folder, "--image", "8", "--normalize", "ImageNet")
    done = ensemblectl(*command)
    assert done.returncode == 0, done.stderr
    spec = load_manifest(done.stdout, folder=str(tmp_path)).ensemble.spec
    (image,) = spec.inputs
    assert (image.datatype, image.shape) == (Datatype.UINT8, (8, 8, 3))
    graphs = [Path(member.prepare.uri.removeprefix("file://")) for member in spec.members if member.prepare]
    assert [path.name for path in graphs] == [
        "prepare-image-8x8-imagenet.onnx",
        "prepare-image-12x12-imagenet-channels-last.onnx",
        "prepare-image-8x8-imagenet.onnx",
    ]
    for path in set(graphs):
        (folder / path.name).write_bytes(path.read_bytes())  # graphs in the model folder are not members
    assert ensemblectl(*command).stdout == done.stdout

    graphs[0].write_bytes(b"mine")
    rejected = ensemblectl(*command)
    assert (rejected.returncode, rejected.stdout) == (66, "")
    assert "a different file with this name exists" in rejected.stderr
    assert graphs[0].read_bytes() == b"mine"


@pytest.mark.extended
def test_preprocessed_member_is_profiled_by_combined_digest_and_checked(
    ensemblectl: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    written = ensemblectl("init", write_net(tmp_path / "a.onnx", 3, 8, 8), "--image", "4", "--normalize", "0-1").stdout
    document = yaml.safe_load(written)
    document["spec"] |= {"devices": {"kinds": ["CPU"], "max": 1}}
    document["spec"]["members"][0] |= {"batchSizes": [1]}
    manifest = tmp_path / "nets.yaml"
    manifest.write_text(yaml.safe_dump(document))
    (member,) = load_manifest(manifest.read_text(), folder=str(tmp_path)).ensemble.spec.members
    done = ensemblectl("profile", manifest, "-o", "json")
    assert done.returncode == 0, done.stderr
    assert {profile["spec"]["model"]["sha256"] for profile in json.loads(done.stdout)} == {member.digest}

    document["spec"]["inputs"][0]["shape"] = [4, 4]
    manifest.write_text(yaml.safe_dump(document))
    rejected = ensemblectl("plan", manifest)
    assert rejected.returncode == 68
    assert (
        "member 'a': `prepare`: input 'image' has shape [-1, -1, 3], the manifest's 'image' has [4, 4]"
        in rejected.stderr
    )


@pytest.mark.lengthy
def test_image_option_requires_image_models(ensemblectl: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    done = ensemblectl("init", write_net(tmp_path / "a.onnx", 2, 8, 8), "--image", "8", "--normalize", "0-1")
    assert done.returncode == 68
    assert "--image requires a model" in done.stderr and done.stderr.count("\n") == 1
    assert list(tmp_path.glob("prepare*")) == []
    alone = ensemblectl("init", write_net(tmp_path / "b.onnx", 3, 8, 8), "--image", "8")
    assert alone.returncode == 68 and "--normalize" in alone.stderr
    assert ensemblectl("init", tmp_path / "b.onnx", "--image", "none").returncode == 2


def write_gray_net(path: Path, row: str) -> Path:
    network = f"""<ir_version: 8, opset_import: ["" : 17]> net (float[N,{row}] x) => (float[N,3] y) {{
        flat = Flatten(x)
        columns = Constant<value = int64[3] {{0, 9, 20}}>()
        picked = Gather<axis = 1>(flat, columns)
        y = Softmax(picked)
    }}"""
    onnx.save(onnx.parser.parse_model(network), path)
    return path


@pytest.mark.lengthy
@pytest.mark.parametrize(("size", "has_rgb_member"), [("any", False), ("any", True), ("8", False), ("8", True)])
def test_grayscale_models_get_the_pixels_of_torchvision(
    ensemblectl: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, size: str, has_rgb_member: bool
) -> None:
    from torchvision import transforms

    monkeypatch.chdir(tmp_path)
    models = [write_gray_net(tmp_path / "a.onnx", "1,8,8"), write_gray_net(tmp_path / "b.onnx", "8,8,1")]
    if has_rgb_member:
        models.append(write_net(tmp_path / "c.onnx", 3, 8, 8))
    settings = {"size": 8, "image_mean": [0.1307], "image_std": [0.3081]}
    (tmp_path / "preprocessor_config.json").write_text(json.dumps(settings))
    done = ensemblectl("init", *models, "--image", size)
    assert done.returncode == 0, done.stderr
    spec = load_manifest(done.stdout, folder=str(tmp_path)).ensemble.spec

    # An RGB input of a fixed size is resized before it is converted, so only a photo of that size is exact.
    shape = (8, 8, 3) if has_rgb_member and size == "8" else (25, 40, 3)
    photo = Image.fromarray(np.random.default_rng(0).integers(0, 256, shape, np.uint8))
    file = encode_photo(photo)
    if spec.transforms:
        (row,) = load_chain(spec).start({"image": file}).take_rows(1)
        inputs = row.inputs
    else:
        with open_image(BytesIO(file.tobytes()), "image") as image:
            inputs = {"image": infer_layout(spec.inputs[0].shape, None).convert(image, "0-255")}

    steps = [transforms.Grayscale(), transforms.Resize((8, 8)), transforms.ToTensor()]
    expected = transforms.Compose([*steps, transforms.Normalize(0.1307, 0.3081)])(photo).numpy()
    for member, layout in zip(spec.members[:2], [(1, 8, 8), (8, 8, 1)], strict=True):
        graph = onnxruntime.InferenceSession(member.prepare.uri.removeprefix("file://"))
        (pixels,) = graph.run(None, {"image": inputs[member.columns[0] if member.columns else "image"][None]})
        np.testing.assert_allclose(pixels[0], expected.reshape(layout), atol=1e-5)


@pytest.mark.lengthy
def test_grayscale_model_rejects_an_rgb_normalization(
    ensemblectl: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    done = ensemblectl("init", write_gray_net(tmp_path / "a.onnx", "1,8,8"), "--image", "8", "--normalize", "imagenet")
    assert done.returncode == 68
    assert "grayscale" in done.stderr


def test_graph_converts_to_gray_as_pillow_does() -> None:
    colors = np.random.default_rng(0).integers(0, 256, (300, 300, 3), np.uint8)
    graph = ImageGraph(300, 300, Normalization.BYTES, channels_last=False, channels=1)
    (pixels,) = onnxruntime.InferenceSession(graph.content()).run(None, {"image": colors[None]})
    np.testing.assert_allclose(pixels[0, 0], Image.fromarray(colors).convert("L"), atol=1e-3)


@pytest.mark.parametrize("normalize", Normalization)
@pytest.mark.parametrize("last", [False, True])
def test_graph_resizes_normalizes_and_transposes(normalize: Normalization, last: bool) -> None:
    session = onnxruntime.InferenceSession(ImageGraph(4, 6, normalize, last).content())
    images = np.random.default_rng(0).integers(0, 256, (2, 4, 6, 3)).astype(np.uint8)
    mean, deviation = MEAN_AND_STD[normalize]
    expected = (images / 255 - np.array(mean)) / np.array(deviation)

    def pixels(images: np.ndarray) -> np.ndarray:
        (found,) = session.run(None, {"image": images})
        return found if last else found.transpose(0, 2, 3, 1)

    np.testing.assert_allclose(pixels(images), expected, rtol=1e-4, atol=1e-4)
    doubled = images.repeat(2, axis=1).repeat(2, axis=2)  # downscaling approximately restores the pixels
    assert np.corrcoef(pixels(doubled).ravel(), expected.ravel())[0, 1] > 0.9


VIT = {"size": 12, "resample": 2, "image_mean": [0.5, 0.5, 0.5], "image_std": [0.5, 0.5, 0.5]}


@pytest.mark.lengthy
def test_published_preprocessing_and_class_names_are_used(
    ensemblectl: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    from timm.data import create_transform
    from transformers import ViTImageProcessorPil

    monkeypatch.chdir(tmp_path)
    for name, size in (("resnet", 8), ("vit", 12)):
        (tmp_path / name / "onnx").mkdir(parents=True)
        write_net(tmp_path / name / "onnx" / "model.onnx", 3, size, size)
    settings = {"input_size": [3, 8, 8], "interpolation": "bicubic", "crop_pct": 0.8, "mean": [0.485, 0.456, 0.406]}
    timm = {"pretrained_cfg": {**settings, "std": [0.229, 0.224, 0.225]}}
    (tmp_path / "resnet" / "config.json").write_text(json.dumps(timm))
    (tmp_path / "vit" / "config.json").write_text(json.dumps({"id2label": {"1": "crane", "0": "cat", "2": "crane"}}))
    (tmp_path / "vit" / "preprocessor_config.json").write_text(json.dumps(VIT))

    done = ensemblectl("init", "resnet", "vit", "--image", "any")
    assert done.returncode == 0, done.stderr
    spec = load_manifest(done.stdout, folder=str(tmp_path)).ensemble.spec
    (request_input,) = spec.request_signature.inputs
    assert (request_input.name, request_input.datatype, request_input.shape) == ("image", Datatype.UINT8, (-1, -1, 3))
    assert spec.outputs[0].classes == ("cat", "crane (1)", "crane (2)")
    assert [Path(member.prepare.uri).name for member in spec.members if member.prepare] == [
        "prepare-image-8x8-normalize-imagenet.onnx",
        "prepare-image-12x12-normalize-inception.onnx",
    ]
    file = encode_photo(make_photo(401, 250), "JPEG")
    decoded = Image.open(BytesIO(file.tobytes()))
    references = [
        create_transform(8, crop_pct=0.8, interpolation="bicubic")(decoded),
        ViTImageProcessorPil(**VIT)(decoded)["pixel_values"][0],
    ]
    (row,) = load_chain(spec).start({"image": file}).take_rows(1)
    for member, expected in zip(spec.members, references, strict=True):
        graph = onnxruntime.InferenceSession(member.prepare.uri.removeprefix("file://"))
        (pixels,) = graph.run(None, {"image": row.inputs[member.columns[0]][None]})
        np.testing.assert_allclose(pixels[0], expected, atol=1e-5)

    of_one_size = ensemblectl("init", "resnet", "vit", "--image", "16").stdout
    assert "transforms" not in of_one_size
    assert "prepare-image-8x8-of-10-even-cubic-imagenet.onnx" in of_one_size

    as_tensors = ensemblectl(
        "init", "resnet/onnx/model.onnx", "vit/onnx/model.onnx", "--image", "8", "--normalize", "clip"
    )
    assert as_tensors.stdout.count("prepare-image-8x8-clip") == 1


@pytest.mark.lengthy
@pytest.mark.parametrize(("task", "crops"), [("segmentation", False), ("segmentation", True), ("regression", False)])
def test_only_label_masks_of_whole_photos_get_their_size(
    ensemblectl: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, task: str, crops: bool
) -> None:
    monkeypatch.chdir(tmp_path)
    network = """<ir_version: 8, opset_import: ["" : 17]> net (float[N,3,12,12] x) => (float[N,3,12,12] y) {
        y = Softmax<axis = 1>(x)
    }"""
    onnx.save(onnx.parser.parse_model(network), tmp_path / "net.onnx")
    settings = {**VIT, "do_center_crop": crops, "crop_size": 12}
    (tmp_path / "preprocessor_config.json").write_text(json.dumps(settings))
    done = ensemblectl("init", "net.onnx", "--image", "any", "--task", task)
    assert done.returncode == 0, done.stderr
    signature = load_manifest(done.stdout, folder=str(tmp_path)).ensemble.spec.request_signature
    assert signature.inputs[0].shape == (-1, -1, 3)
    is_mapped = task == "segmentation" and not crops
    assert {output.shape[-2:] for output in signature.outputs} == {(-1, -1) if is_mapped else (12, 12)}
    assert signature.default_outputs == {"mask" if is_mapped else "y"}
    assert ("Photo does not apply" in done.stderr) is not is_mapped


@pytest.mark.parametrize("size", [(61, 40), (33, 90), (32, 32)])
@pytest.mark.parametrize(
    "images",
    [
        ImagePreprocessing(height=20, width=20, shortest=25, mean=(0, 0, 0), deviation=(1, 1, 1), cubic=True),
        ImagePreprocessing(height=24, width=24, shortest=24, mean=(0, 0, 0), deviation=(1, 1, 1)),
        ImagePreprocessing(height=20, width=30, mean=(0, 0, 0), deviation=(1, 1, 1)),
    ],
)
def test_graph_matches_pillow(images: ImagePreprocessing, size: tuple[int, int]) -> None:
    noise = np.random.default_rng(0).integers(0, 256, (6, 5, 3)).astype(np.uint8)
    image = Image.fromarray(noise).resize(size, Image.Resampling.BICUBIC)
    kind = Image.Resampling.BICUBIC if images.cubic else Image.Resampling.BILINEAR
    if images.shortest is None:
        expected = image.resize((images.width, images.height), kind)
    else:
        width, height = (side * images.shortest // min(size) for side in size)
        left, top = (width - images.width) // 2, (height - images.height) // 2
        expected = image.resize((width, height), kind).crop((left, top, left + images.width, top + images.height))
    session = onnxruntime.InferenceSession(ImageGraph(images.height, images.width, images, True).content())
    (found,) = session.run(None, {"image": np.asarray(image)[None]})
    assert np.abs(255 * found[0] - np.asarray(expected, np.float32)).mean() < 0.5
