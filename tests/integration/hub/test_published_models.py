"""End-to-end tests with published Hugging Face models; the nightly workflow runs them."""

from __future__ import annotations

import json
import subprocess
import sys
import urllib.request
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import yaml

from support.detections import assert_same_boxes, fuse_with_reference
from support.main_job import serve

torch = pytest.importorskip("torch")
transformers = pytest.importorskip("transformers")

pytestmark = [pytest.mark.hub, pytest.mark.timeout(900)]
PATIENCE = 300.0
ENSEMBLECTL = str(Path(sys.executable).parent / "ensemblectl")
TEXTS = ["A wonderful film, I loved it!", "two hours wasted", "x", "naïve café — “quotes” 🙂", "longer than most " * 20]


def test_init_pins_a_hub_file_to_its_commit() -> None:
    from huggingface_hub import model_info

    repository = "Xenova/all-MiniLM-L6-v2"
    command = [ENSEMBLECTL, "init", f"hf://{repository}/onnx/model_quantized.onnx"]
    manifest = yaml.safe_load(subprocess.run(command, check=True, stdout=subprocess.PIPE).stdout)
    pinned = f"hf://{repository}@{model_info(repository).sha}/onnx/model_quantized.onnx"
    assert manifest["spec"]["members"][0]["model"]["uri"] == pinned


def manifest_of(folder: Path, repositories: Sequence[str], *how: str) -> Path:
    """Export models, and write the manifest of their ensemble."""
    subprocess.run([ENSEMBLECTL, "export", *repositories, "--to", "models"], cwd=folder, check=True)
    written = subprocess.run([ENSEMBLECTL, "init", "models", *how], cwd=folder, check=True, stdout=subprocess.PIPE)
    (folder / "ensemble.yaml").write_bytes(written.stdout)
    return folder / "ensemble.yaml"


@contextmanager
def served(manifest: Path) -> Iterator[str]:
    """Serve a manifest and yield its inference URL."""
    name = yaml.safe_load(manifest.read_text())["metadata"]["name"]
    with serve(Path(ENSEMBLECTL), manifest.name, cwd=manifest.parent) as url:
        yield f"{url}/v2/models/{name}/infer"


def predict_ensemble(url: str, name: str, datatype: str, shape: Sequence[int], data: list[Any]) -> Any:
    """Return the ensemble's output."""
    document = {"inputs": [{"name": name, "datatype": datatype, "shape": shape, "data": data}]}
    with urllib.request.urlopen(url, json.dumps(document).encode(), PATIENCE) as prediction:
        (output,) = json.load(prediction)["outputs"]
    return np.array(output["data"]).reshape(output["shape"])


def predict_texts(folder: Path, name: str) -> tuple[Any, Any]:
    """Return the output of a single-model ensemble for the texts, and their tokens."""
    with served(manifest_of(folder, [name], "--text")) as url:
        found = predict_ensemble(url, "text", "BYTES", [len(TEXTS), 1], TEXTS)
    return found, transformers.AutoTokenizer.from_pretrained(name)(TEXTS, padding=True, return_tensors="pt")


def test_embedding_is_mean_of_token_embeddings(tmp_path: Path) -> None:
    name = "sentence-transformers/all-MiniLM-L6-v2"
    found, tokens = predict_texts(tmp_path, name)
    model = transformers.AutoModel.from_pretrained(name).eval()
    seen = tokens["attention_mask"].unsqueeze(-1)
    with torch.no_grad():
        mean = (model(**tokens).last_hidden_state * seen).sum(1) / seen.sum(1)
    np.testing.assert_allclose(found, torch.nn.functional.normalize(mean), atol=1e-4)


def test_reranker_scores_text_pairs(tmp_path: Path) -> None:
    name, questions = "cross-encoder/ms-marco-MiniLM-L6-v2", ["Is the film any good?"] * len(TEXTS)
    pairs = [text for pair in zip(questions, TEXTS, strict=True) for text in pair]
    with served(manifest_of(tmp_path, [name], "--text")) as url:
        found = predict_ensemble(url, "text", "BYTES", [len(TEXTS), 2], pairs)
    tokens = transformers.AutoTokenizer.from_pretrained(name)(questions, TEXTS, padding=True, return_tensors="pt")
    model = transformers.AutoModelForSequenceClassification.from_pretrained(name).eval()
    with torch.no_grad():
        np.testing.assert_allclose(found, model(**tokens).logits, atol=1e-3)


def test_resnet_and_vit_form_one_ensemble(tmp_path: Path) -> None:
    """Each member gets its own preprocessing; the image needs no resize for one and only a crop for the other."""
    names = "google/vit-base-patch16-224", "microsoft/resnet-50"
    image = np.random.default_rng(0).integers(0, 256, (1, 224, 224, 3))
    with served(manifest_of(tmp_path, names, "--image", "224")) as url:
        found = predict_ensemble(url, "image", "UINT8", image.shape, image.ravel().tolist())
        document = {
            "inputs": [{"name": "image", "datatype": "UINT8", "shape": image.shape, "data": image.ravel().tolist()}],
            "outputs": [{"name": f"logits@{name.partition('/')[2]}"} for name in names],
        }
        with urllib.request.urlopen(url, json.dumps(document).encode(), PATIENCE) as prediction:
            own = [np.array(output["data"]) for output in json.load(prediction)["outputs"]]
    model = transformers.AutoModelForImageClassification.from_pretrained(names[0]).eval()
    pixels = (torch.tensor(image).permute(0, 3, 1, 2) / 255 - 0.5) / 0.5
    with torch.no_grad():
        logits = model(pixel_values=pixels).logits.numpy()[0]
    np.testing.assert_allclose(own[0], logits, atol=1e-2)
    each = [np.exp(scores - scores.max()) / np.exp(scores - scores.max()).sum() for scores in own]
    np.testing.assert_allclose(found[0], np.mean(each, axis=0), atol=1e-4)


def test_timm_classifier_matches_timm(tmp_path: Path) -> None:
    import timm
    from PIL import Image

    name = "timm/resnet18.a1_in1k"
    coarse = np.random.default_rng(0).integers(0, 256, (12, 16, 3), np.uint8)
    image = Image.fromarray(coarse).resize((320, 240))
    with served(manifest_of(tmp_path, [name], "--image", "any")) as url:
        found = predict_ensemble(url, "image", "UINT8", (1, 240, 320, 3), np.ravel(image).tolist())
    model = timm.create_model(f"hf-hub:{name}", pretrained=True).eval()
    pixels = timm.data.create_transform(**timm.data.resolve_model_data_config(model))(image)
    with torch.no_grad():
        expected = torch.softmax(model(pixels[None]), -1).numpy()
    assert found.argmax() == expected.argmax()
    np.testing.assert_allclose(found, expected, atol=1e-2)  # Pillow rounds resized pixels


class DetrOutputs(torch.nn.Module):
    def __init__(self, model: Any) -> None:
        super().__init__()
        self.model = model

    def forward(self, pixels: Any) -> Any:
        result = self.model(pixels)
        return result.logits, result.pred_boxes


def test_two_detr_detectors_equal_weighted_boxes_fusion(tmp_path: Path) -> None:
    """The second detector has perturbed heads and reversed queries, so boxes cannot be paired by position."""
    from sklearn.datasets import load_sample_image

    name, (height, width), threshold = "facebook/detr-resnet-50", (256, 384), 0.1
    processor = transformers.AutoImageProcessor.from_pretrained(name, size={"height": height, "width": width})
    pixels = processor(load_sample_image("china.jpg").copy(), return_tensors="pt")["pixel_values"]
    model, seen = transformers.AutoModelForObjectDetection.from_pretrained(name).eval().requires_grad_(False), []
    torch.manual_seed(0)
    for fold in range(2):
        if fold:
            queries = model.model.query_position_embeddings.weight
            queries.copy_(queries.flip(0))
            for weight in (*model.bbox_predictor.parameters(), *model.class_labels_classifier.parameters()):
                weight *= 1 + 0.01 * torch.randn_like(weight)
        (own,) = processor.post_process_object_detection(model(pixels), threshold, [(height, width)])
        seen.append(torch.column_stack((own["boxes"], own["scores"], own["labels"])).numpy())
        names = {"input_names": ["pixels"], "output_names": ["logits", "pred_boxes"]}
        torch.onnx.export(DetrOutputs(model).eval(), pixels, tmp_path / f"fold{fold}.onnx", **names, dynamo=False)
    init = [ENSEMBLECTL, "init", "fold0.onnx", "fold1.onnx"]
    manifest = yaml.safe_load(subprocess.run(init, cwd=tmp_path, check=True, stdout=subprocess.PIPE).stdout)
    (output,) = manifest["spec"]["outputs"]
    assert (output["kind"], output["detection"]["layout"]) == ("Detection", "DETR")
    output["detection"] |= {"scoreThreshold": threshold, "imageSize": [height, width]}
    for member in manifest["spec"]["members"]:
        member["batchSizes"] = [1]
    (tmp_path / "ensemble.yaml").write_text(yaml.safe_dump(manifest))
    with served(tmp_path / "ensemble.yaml") as url:
        (found,) = predict_ensemble(url, "pixels", "FP32", list(pixels.shape), pixels.ravel().tolist())
    # ensemble-boxes clips to the image, which DETR's boxes may exceed, so it gets a larger canvas.
    margin = np.array([width] * 4 + [0, 0])
    expected = fuse_with_reference([boxes + margin for boxes in seen], size=3 * width) - margin
    assert 0 < len(expected) < sum(map(len, seen))
    assert_same_boxes(found, expected, tolerance=0.1)
