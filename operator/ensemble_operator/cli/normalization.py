"""What models of images are trained with. Light, since `--help` lists it."""

from __future__ import annotations

from enum import StrEnum


class Normalization(StrEnum):
    """What the pixels were while a model was trained."""

    IMAGENET = "imagenet"
    INCEPTION = "inception"
    CLIP = "clip"
    SHARES = "0-1"
    BYTES = "0-255"


MEAN_AND_STD = {
    Normalization.IMAGENET: ((0.485, 0.456, 0.406), (0.229, 0.224, 0.225)),
    Normalization.INCEPTION: ((0.5, 0.5, 0.5), (0.5, 0.5, 0.5)),
    Normalization.CLIP: ((0.48145466, 0.4578275, 0.40821073), (0.26862954, 0.26130258, 0.27577711)),
    Normalization.SHARES: ((0.0, 0.0, 0.0), (1.0, 1.0, 1.0)),
    Normalization.BYTES: ((0.0, 0.0, 0.0), (1 / 255, 1 / 255, 1 / 255)),
}
"""Of each colour, with pixels from 0 to 1."""
