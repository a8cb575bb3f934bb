"""Writes `yolo11n.onnx` and a photo to the working directory. It runs in the environment of `support.yolo.models`."""

from __future__ import annotations

import shutil

import cv2
import numpy as np
import torch
from ultralytics import YOLO, settings
from ultralytics.utils import ASSETS

PHOTO = "photo.jpg"
CANDIDATES = 30
SCORE_THRESHOLD = 0.25


@torch.no_grad()
def build_member(seed: int) -> YOLO:
    """Return a random YOLO11n that finds some boxes in the photo, so that NMS has work to do."""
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


if __name__ == "__main__":
    settings.update(sync=False)
    shutil.copy(ASSETS / "zidane.jpg", PHOTO)
    build_member(seed=0).save("yolo11n.pt")
    YOLO("yolo11n.pt").export(format="onnx", dynamic=True, simplify=False)
