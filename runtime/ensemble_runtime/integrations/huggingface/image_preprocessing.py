"""Reads the image preprocessing that timm and transformers publish with a model. Pure."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

from pydantic import ValidationError

from ensemble_runtime.config.model_description import ImagePreprocessing

_CUBIC = ("bicubic", "lanczos", 3, 1)
"""timm's names and Pillow's constants; cubic is the closest that ONNX has to Lanczos."""


def parse_image_preprocessing(config: Mapping[str, Any]) -> ImagePreprocessing | None:
    """Parse a timm or transformers image preprocessing config; None if it is missing or unsupported."""
    try:
        return _parse_timm(config["pretrained_cfg"]) if "pretrained_cfg" in config else _parse_transformers(config)
    except (LookupError, TypeError, ValueError, ArithmeticError, ValidationError):
        return None


def _parse_timm(config: Mapping[str, Any]) -> ImagePreprocessing | None:
    _, height, width = config["input_size"]
    mode = config.get("crop_mode") or "center"
    if mode not in ("center", "squash"):
        return None
    return ImagePreprocessing(
        height=height,
        width=width,
        shortest=int(min(height, width) / config["crop_pct"]) if mode == "center" else None,
        halves_to_even=True,
        cubic=config["interpolation"] in _CUBIC,
        mean=config["mean"],
        deviation=config["std"],
    )


def _parse_transformers(config: Mapping[str, Any]) -> ImagePreprocessing | None:
    if config.get("do_flip_channel_order") or not math.isclose(config.get("rescale_factor", 1 / 255), 1 / 255):
        return None  # BGR, or a range other than [0, 1]: the user must configure it
    size, crops = config["size"], config.get("do_center_crop", False)
    shortest: Any = size.get("shortest_edge") if isinstance(size, dict) else size
    height, width = _height_and_width(config.get("crop_size", size) if crops else size)
    if "crop_pct" in config:  # ConvNeXt crops only below 384 pixels
        crops, shortest = shortest < 384, int(shortest / config["crop_pct"])
    elif crops and shortest is None and (height, width) != _height_and_width(size):
        return None  # resizing to a fixed size before cropping is rare and unsupported
    normalizes = config.get("do_normalize", True)
    return ImagePreprocessing(
        height=height,
        width=width,
        shortest=shortest if crops else None,
        cubic=config.get("resample", 2) in _CUBIC,
        mean=config["image_mean"] if normalizes else (0, 0, 0),
        deviation=config["image_std"] if normalizes else (1, 1, 1),
    )


def _height_and_width(size: Any) -> tuple[int, int]:
    """Parse a processor's size as (height, width); `shortest_edge` gives a square."""
    if not isinstance(size, dict):
        return size, size
    return (size["height"], size["width"]) if "height" in size else (size["shortest_edge"], size["shortest_edge"])
