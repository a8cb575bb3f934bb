"""Trains, exports and runs tiny Ultralytics models. It runs in the environment of `support.yolo.models`.

    python run_ultralytics.py FOLDER [--only-folds]

The models see only synthetic shapes. FOLDER receives their exports, photos of several sizes with YOLO labels, and
`expected.json`, which holds Ultralytics' own predictions for each export and photo. With `--only-folds`, the exports
are three folds of one detector, and those of its checkpoint.
"""

from __future__ import annotations

import argparse
import json
import os
from pathlib import Path
from typing import Any

import numpy as np
import torch
import yaml
from PIL import Image, ImageDraw
from ultralytics import YOLO, settings
from ultralytics.cfg import get_cfg

NAMES = {0: "red box", 1: "green disc", 2: "blue box"}
COLORS = [(220, 40, 40), (40, 200, 60), (50, 70, 230)]
PHOTO_SIZES = [(640, 480), (333, 500), (1920, 1080), (57, 41)]
TRAINING_SIZE = 64
BATCH_SIZE = 16

BACKBONE = [
    [-1, 1, "Conv", [8, 3, 2]],
    [-1, 1, "Conv", [16, 3, 2]],
    [-1, 1, "Conv", [32, 3, 2]],
    [-1, 1, "Conv", [32, 3, 1]],
    [-1, 1, "Conv", [32, 3, 2]],
    [-1, 1, "Conv", [32, 3, 2]],
]
LEVELS = [3, 4, 5]


def draw_shapes(
    size: tuple[int, int], random: np.random.Generator, count: int
) -> tuple[Image.Image, list[list[float]]]:
    """Return a noisy picture, and the class and the relative center and size of each shape. Some touch an edge."""
    width, height = size
    image = Image.fromarray(random.integers(70, 160, (height, width, 3), np.uint8))
    draw = ImageDraw.Draw(image)
    labels = []
    for _ in range(count):
        kind = int(random.integers(len(NAMES)))
        center = random.uniform(0.1, 0.9, 2) * size
        extent = random.uniform(0.1, 0.2, 2) * max(size)
        low = np.maximum(center - extent, 0)
        high = np.minimum(center + extent, size)
        (draw.ellipse if kind == 1 else draw.rectangle)([*low, *high], COLORS[kind])
        labels.append([kind, *((low + high) / 2 / size), *((high - low) / size)])
    return image, labels


def draw_batch(random: np.random.Generator, count: int) -> dict[str, torch.Tensor]:
    pictures = [draw_shapes((TRAINING_SIZE, TRAINING_SIZE), random, count) for _ in range(BATCH_SIZE)]
    pixels = np.stack([np.asarray(image) for image, _ in pictures])
    labels = torch.tensor([[index, *label] for index, (_, own) in enumerate(pictures) for label in own]).float()
    images = torch.from_numpy(pixels).permute(0, 3, 1, 2).float() / 255
    return {"img": images, "batch_idx": labels[:, 0], "cls": labels[:, 1:2], "bboxes": labels[:, 2:]}


def build(name: str, task: str, head: list[Any], **options: Any) -> YOLO:
    description = Path(f"{name}.yaml")
    description.write_text(yaml.safe_dump({"nc": len(NAMES), "backbone": BACKBONE, "head": [head], **options}))
    model = YOLO(description, task=task)
    model.model.names = NAMES
    return model


def train(model: YOLO, steps: int, seed: int) -> None:
    """Minimize Ultralytics' loss. Its trainer would look for fonts and data sets on the network."""
    network = model.model.train()
    saved_arguments = network.args
    network.args = get_cfg()
    random = np.random.default_rng(seed)
    optimizer = torch.optim.AdamW([weight for weight in network.parameters() if weight.requires_grad], 0.006)
    is_classifier = model.task == "classify"
    for _ in range(steps):
        batch = draw_batch(random, 1 if is_classifier else 2)
        if is_classifier:
            batch["cls"] = batch["cls"].long().flatten()
        optimizer.zero_grad()
        network.loss(batch)[0].sum().backward()
        optimizer.step()
    network.args = saved_arguments
    network.eval()


def export(model: YOLO, name: str, **options: Any) -> None:
    options = {"format": "onnx", "imgsz": TRAINING_SIZE, **options}
    if options["format"] == "onnx":
        options["simplify"] = False  # it needs another package
    file = Path(model.export(**options))
    file.rename(name + file.suffix)


def export_folds() -> YOLO:
    """Return the model of the last fold."""
    model = build("tiny", "detect", [LEVELS, 1, "Detect", ["nc"]])
    train(model, 160, seed=0)
    for fold in range(3):
        train(model, 20, seed=1 + fold)
        export(model, f"fold{fold}")
    return model


def export_checkpoint(model: YOLO) -> None:
    """Save a checkpoint, which rounds the weights to FP16, and export that file as a user would."""
    model.save("saved.pt")
    export(YOLO("saved.pt"), "saved-static", imgsz=96)
    export(YOLO("saved.pt"), "saved-dynamic", imgsz=96, dynamic=True)


def export_detector_variants(model: YOLO) -> None:
    export(model, "large", imgsz=96)
    export(model, "wide", imgsz=(64, 96))
    export(model, "dynamic", imgsz=96, dynamic=True)
    export(model, "nms", nms=True)
    export(model, "nms-dynamic", imgsz=96, nms=True, dynamic=True)
    export(model, "half", quantize=16)
    export(model, "script", format="torchscript")

    model = build("tiny-end-to-end", "detect", [LEVELS, 1, "Detect", ["nc"]], end2end=True, reg_max=1)
    train(model, 200, seed=0)
    export(model, "end-to-end", nms=False)


@torch.no_grad()
def soften_probabilities(model: YOLO) -> None:
    """Scale a classifier's logits down. Probabilities of 0 and 1 would match with any preprocessing."""
    _, logits = model.model(draw_batch(np.random.default_rng(0), 1)["img"])
    for weight in model.model.model[-1].linear.parameters():
        weight /= logits.std()


def export_classifiers() -> None:
    model = build("tiny-cls", "classify", [-1, 1, "Classify", ["nc"]])
    for fold in range(2):
        train(model, 25, seed=fold)
        soften_probabilities(model)
        export(model, f"classify{fold}")
    export(model, "classify-dynamic", imgsz=96, dynamic=True)
    export(model, "classify-wide", imgsz=(64, 96))


def export_unsupported() -> None:
    export(build("tiny-obb", "obb", [LEVELS, 1, "OBB", ["nc", 1]]), "obb")
    export(build("tiny-pose", "pose", [LEVELS, 1, "Pose", ["nc", [2, 3]]], kpt_shape=[2, 3]), "pose")
    export(build("tiny-seg", "segment", [LEVELS, 1, "Segment", ["nc", 8, 16]]), "segment")
    export(build("tiny-queries", "detect", [LEVELS, 1, "RTDETRDecoder", ["nc", 32, 20, 4, 2, 1, 32]]), "queries")


def write_photos() -> list[Path]:
    random = np.random.default_rng(7)
    Path("photos").mkdir()
    Path("labels").mkdir()
    for width, height in PHOTO_SIZES:
        image, labels = draw_shapes((width, height), random, 3)
        image.save(f"photos/{width}x{height}.jpg", quality=90)
        lines = [" ".join(map(str, label)) + "\n" for label in labels]
        Path(f"labels/{width}x{height}.txt").write_text("".join(lines))
    return sorted(Path("photos").iterdir())


def predict(file: Path, photo: Path) -> list[Any]:
    task = "classify" if file.name.startswith("classify") else "detect"
    model = YOLO(file, task=task)
    # Ultralytics runs a dynamic export at 640 pixels, unless it is given the size.
    options = {"imgsz": 96} if "dynamic" in file.name else {}
    (result,) = model.predict(photo, **options)
    values: list[Any] = (result.probs if task == "classify" else result.boxes).data.tolist()
    return values


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder")
    parser.add_argument("--only-folds", action="store_true")
    options = parser.parse_args()

    os.chdir(options.folder)
    settings.update(sync=False)
    torch.manual_seed(0)
    torch.set_num_threads(1)
    detector = export_folds()
    export_checkpoint(detector)
    if not options.only_folds:
        export_detector_variants(detector)
        export_classifiers()
    exports = sorted([*Path().glob("*.onnx"), *Path().glob("*.torchscript")])
    if not options.only_folds:
        export_unsupported()
    photos = write_photos()
    expected = {file.name: {photo.name: predict(file, photo) for photo in photos} for file in exports}
    Path("expected.json").write_text(json.dumps(expected))


if __name__ == "__main__":
    main()
