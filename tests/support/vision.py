"""Chains of the vision transforms, and photos for them."""

from __future__ import annotations

import struct
import zlib
from collections.abc import Mapping, Sequence
from io import BytesIO
from typing import Any

import numpy as np
from PIL import Image

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_runtime.programs.transforms.chain import Chain
from ensemble_runtime.programs.transforms.registry import load_chain

Document = Mapping[str, Any]

BOXES = {"name": "boxes", "datatype": "FP32", "shape": [20, 6], "kind": "Detection"}
SCORES = {"name": "scores", "datatype": "FP32", "shape": [3], "kind": "MultiClass"}


def build_chain(
    transforms: Mapping[str, Document], inputs: Sequence[Document], outputs: Sequence[Document], **combination: Any
) -> Chain:
    """Validate a spec with these options for each type of transform, and load its chain."""
    spec = {
        "transforms": [{"type": name, "options": options} for name, options in transforms.items()],
        "inputs": inputs,
        "outputs": outputs,
        "members": [{"name": "net", "model": {"uri": "file:///net.onnx", "format": "ONNX"}}],
        "combination": combination,
    }
    return load_chain(EnsembleSpec.model_validate(spec))


def declare_image(*shape: int, name: str = "image", datatype: str = "UINT8") -> Document:
    return {"name": name, "datatype": datatype, "shape": shape}


def declare_mask(*shape: int, **fields: Any) -> list[Document]:
    """Return the outputs `probabilities`, with the classes first, and their label `mask`."""
    return [
        {"name": "probabilities", "datatype": "FP32", "shape": shape, "kind": "Segmentation", **fields},
        {"name": "mask", "datatype": "UINT8", "shape": shape[1:], "kind": "Label", "of": "probabilities"},
    ]


def make_photo(width: int, height: int, seed: int = 0) -> Image.Image:
    """Return smooth random colors."""
    colors = np.random.default_rng(seed).integers(0, 256, (9, 11, 3), np.uint8)
    return Image.fromarray(colors).resize((width, height), Image.Resampling.BICUBIC)


def encode_photo(image: Image.Image, file_format: str = "PNG", **options: Any) -> np.ndarray:
    """Return an image file as a transform receives it."""
    file = BytesIO()
    image.save(file, file_format, **options)
    return np.frombuffer(file.getvalue(), np.uint8)


def declare_png_size(width: int, height: int) -> np.ndarray:
    """Return a PNG file whose header states a size, with the pixels of a 1 x 1 image."""
    content = encode_photo(Image.new("RGB", (1, 1))).tobytes()
    header = b"IHDR" + struct.pack(">II", width, height) + content[24:29]
    return np.frombuffer(content[:12] + header + struct.pack(">I", zlib.crc32(header)) + content[33:], np.uint8)


def detect_colors(rows: Mapping[str, np.ndarray]) -> dict[str, np.ndarray]:
    """A detector whose three classes are the bright pixels of each channel. It returns `BOXES`."""
    images = rows["image"]
    boxes = np.zeros((len(images), 20, 6), np.float32)
    for row, image in enumerate(images):
        for channel in range(3):
            y, x = (image[..., channel] > 127).nonzero()
            if len(x):
                boxes[row, channel] = (x.min(), y.min(), x.max() + 1, y.max() + 1, 0.9 - channel / 10, channel)
    return {"boxes": boxes}
