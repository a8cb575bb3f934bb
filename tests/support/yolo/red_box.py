"""Networks that find the red pixels of an image exactly, saved with the metadata that Ultralytics writes."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import numpy as np
import onnx
from onnx import parser

SCORE = 0.9
CANDIDATES = 20

_RED_PIXELS = """
    red_index = Constant<value = int64 {0}>()
    level = Constant<value = float {0.5}>()
    channel = Gather<axis = 1>(images, red_index)
    is_red = Greater(channel, level)
    red = Cast<to = 1>(is_red)
"""
_SIDE = """
    across_{side} = Constant<value = int64[1] {{{axis}}}>()
    covered_{side} = ReduceMax<keepdims = 0>(red, across_{side})
    size_{side} = ReduceSum(covered_{side}, second)
    first_{side} = ArgMax<axis = 1>(covered_{side})
    start_{side} = Cast<to = 1>(first_{side})
    half_{side} = Mul(size_{side}, level)
    center_{side} = Add(start_{side}, half_{side})
"""
_RAW_HEAD = f"""
    top_score = Constant<value = float {{{SCORE}}}>()
    score = Min(size_x, top_score)
    box = Concat<axis = 1>(center_x, center_y, size_x, size_y, score)
    column = Unsqueeze(box, across_y)
    only_first = Constant<value = float[{CANDIDATES}] {{1{", 0" * (CANDIDATES - 1)}}}>()
    output0 = Mul(column, only_first)
"""


def save_detector(path: Path, size: Sequence[int], *, dynamic: bool = False, **metadata: object) -> Path:
    """Save a raw YOLO head with the one class `red`."""
    body = _RED_PIXELS + "second = Constant<value = int64[1] {1}>()"
    body += _SIDE.format(side="x", axis=1) + _SIDE.format(side="y", axis=2) + _RAW_HEAD
    model = _parse_model(body, ("height", "width") if dynamic else size, f"5, {CANDIDATES}")
    entries = {
        "author": "Ultralytics",
        "task": "detect",
        "stride": 32,
        "imgsz": list(size),
        "names": {0: "red"},
        "args": {"dynamic": dynamic, "nms": False},
        **metadata,
    }
    onnx.helper.set_model_props(model, {key: str(value) for key, value in entries.items()})
    onnx.save(model, path)
    return path


def save_segmenter(path: Path, size: Sequence[int]) -> Path:
    """Save a network that returns the probabilities of the background and of red."""
    body = """
        one = Constant<value = float {1}>()
        second = Constant<value = int64[1] {1}>()
        foreground = Unsqueeze(red, second)
        background = Sub(one, foreground)
        output0 = Concat<axis = 1>(background, foreground)
    """
    onnx.save(_parse_model(_RED_PIXELS + body, size, f"2, {size[0]}, {size[1]}"), path)
    return path


def _parse_model(body: str, size: Sequence[object], output_shape: str) -> onnx.ModelProto:
    header = '<ir_version: 8, opset_import: ["": 18]>'
    signature = f"(float[batch, 3, {size[0]}, {size[1]}] images) => (float[batch, {output_shape}] output0)"
    return parser.parse_model(f"{header} red_box {signature} {{ {body} }}")


def draw_red_box(width: int, height: int, box: Sequence[int]) -> np.ndarray:
    """Return a black photo with a red rectangle."""
    left, top, right, bottom = box
    photo = np.zeros((height, width, 3), np.uint8)
    photo[top:bottom, left:right, 0] = 255
    return photo
