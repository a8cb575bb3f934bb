"""Writes the pipeline tests' models that inject no fault. They are ONNX, so their processes do not import torch."""

from __future__ import annotations

from pathlib import Path

import onnx.parser

HEADER = '<ir_version: 8, opset_import: ["": 17]>'
SHIFTED = """
shifted (float[rows, 4] x) => (float[rows, 3] y)
<int64[3] columns = {0, 1, 2}, float shift = {NUMBER}>
{
    first = Gather<axis = 1>(x, columns)
    y = Add(first, shift)
}
"""
SCALED = """
scaled (float[rows, length] x) => (float[rows, length] y)
<float factor = {NUMBER}>
{
    y = Mul(x, factor)
}
"""
STACKED = """
stacked (float[rows, 6] x) => (float[rows, 3] y)
<int64[3] left = {0, 1, 2}, int64[3] right = {3, 4, 5}>
{
    first = Gather<axis = 1>(x, left)
    second = Gather<axis = 1>(x, right)
    y = Sub(first, second)
}
"""
GRAPHS = {
    "steady": SHIFTED.replace("NUMBER", "0.0"),
    "plus-three": SHIFTED.replace("NUMBER", "3.0"),
    "double": SCALED.replace("NUMBER", "2.0"),
    "triple": SCALED.replace("NUMBER", "3.0"),
    "stacked": STACKED,
}


def write_onnx_models(folder: Path) -> None:
    for name, graph in GRAPHS.items():
        onnx.save(onnx.parser.parse_model(HEADER + graph), folder / f"{name}.onnx")
