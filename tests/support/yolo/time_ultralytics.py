"""Ultralytics' side of `benchmarks/workloads/yolo.py`. It runs in the environment of `support.yolo.models`.

python time_ultralytics.py export    writes the members, a photo and Ultralytics' boxes to the working directory
python time_ultralytics.py time      reads lines of `SUFFIX THREADS SECONDS`, and prints photos per second for each
"""

from __future__ import annotations

import shutil
import sys
import time
from collections.abc import Sequence
from functools import cache

import cv2
import numpy as np
import torch
from ensemble_boxes import weighted_boxes_fusion
from ultralytics import YOLO, settings
from ultralytics.utils import ASSETS

FOLDS = ("fold0", "fold1", "fold2")
PHOTO = "photo.jpg"
CANDIDATES = 30
SCORE_THRESHOLD = 0.25
IOU_THRESHOLD = 0.55


@torch.no_grad()
def build_member(seed: int) -> YOLO:
    """Return a random YOLO11n that finds some boxes in the photo, so that NMS and fusion have work to do."""
    torch.manual_seed(seed)
    model = YOLO("yolo11n.yaml")
    pixels = cv2.resize(cv2.imread(PHOTO), (640, 360))
    padded = np.pad(pixels[..., ::-1], ((12, 12), (0, 0), (0, 0)), constant_values=114)
    images = torch.tensor(padded).permute(2, 0, 1)[None] / 255

    # Without the statistics of a photo, the activations of a random network vanish.
    network = model.model.train()
    for module in network.modules():
        if isinstance(module, torch.nn.BatchNorm2d):
            module.momentum = 1.0
    network(images)

    classifiers = [level[-1] for level in network.model[-1].cv3]
    for classifier in classifiers:
        classifier.bias.zero_()
    scores = network.eval()(images)[0][0, 4:].amax(dim=0)
    shift = torch.tensor(SCORE_THRESHOLD).logit() - scores.topk(CANDIDATES).values[-1].logit()
    for classifier in classifiers:
        classifier.bias += shift
    return model


def export_members() -> None:
    shutil.copy(ASSETS / "zidane.jpg", PHOTO)
    for seed, fold in enumerate(FOLDS):
        build_member(seed).save(f"{fold}.pt")
        YOLO(f"{fold}.pt").export(format="onnx", dynamic=True, simplify=False)
    np.save("expected.npy", predict(load_members("pt")))


@cache
def load_members(suffix: str) -> list[YOLO]:
    members = [YOLO(f"{fold}.{suffix}", task="detect") for fold in FOLDS]
    predict(members)  # the first prediction loads and prepares a model
    return members


def predict(members: Sequence[YOLO]) -> np.ndarray:
    """Decode the photo once, and return the fusion of the members' boxes."""
    photo = cv2.imread(PHOTO)
    results = [member.predict(photo, verbose=False)[0].boxes.numpy() for member in members]
    corners = [boxes.xyxyn for boxes in results]
    scores = [boxes.conf for boxes in results]
    classes = [boxes.cls for boxes in results]
    fused, fused_scores, fused_classes = weighted_boxes_fusion(corners, scores, classes, iou_thr=IOU_THRESHOLD)
    height, width, _ = photo.shape
    return np.column_stack((fused * [width, height, width, height], fused_scores, fused_classes))


def measure_rate(suffix: str, threads: int, seconds: float) -> float:
    members = load_members(suffix)
    torch.set_num_threads(threads)  # Ultralytics would leave one core idle
    count = 0
    started = time.perf_counter()
    while time.perf_counter() < started + seconds:
        predict(members)
        count += 1
    return count / (time.perf_counter() - started)


def main() -> None:
    settings.update(sync=False)
    if sys.argv[1] == "export":
        export_members()
        return
    for line in sys.stdin:
        suffix, threads, seconds = line.split()
        rate = measure_rate(suffix, int(threads), float(seconds))
        print(rate, flush=True)


if __name__ == "__main__":
    main()
