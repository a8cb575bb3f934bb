"""Saves a U-Net of segmentation_models_pytorch, and serves photos of other sizes."""

from pathlib import Path

import numpy as np
import segmentation_models_pytorch as smp
import torch
from PIL import Image

import ensemblectl
from support.saving import assert_serves, write_photos


def prepare(record):
    pixels = np.asarray(Image.open(record["photo"]).resize((64, 64)), np.float32).transpose(2, 0, 1) / 255
    return np.stack([pixels, pixels[..., ::-1]])


def combine(outputs, _):
    straight, flipped = outputs["unet"][:, 0]
    return 1 / (1 + np.exp(-(straight + flipped[:, ::-1]) / 2))


@torch.no_grad()
def predict(record):
    return combine({"unet": unet(torch.tensor(prepare(record))).numpy()}, record)


def make_records(sizes, seed):
    return [{"photo": path} for path in write_photos(Path(f"photos-{seed}"), sizes, seed)]


torch.manual_seed(0)
unet = smp.Unet("resnet18", encoder_weights=None, decoder_channels=(32, 16, 16, 8, 8)).eval()
report = ensemblectl.save("saved", {"unet": (unet, prepare)}, combine, data=make_records([(96, 64)] * 3, seed=0))
assert report.formats == {"unet": "ONNX"}
assert_serves(report.manifest, make_records([(50, 120), (333, 211)], seed=1), predict)
