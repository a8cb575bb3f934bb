"""Keeps instance normalization of large volumes accurate in OpenVINO.

OpenVINO's kernel adds up all values of a channel in one FP32 sum. For a patch of 128 x 128 x 128 voxels, the rounding
errors of that sum exceed the tolerance of FP32, so that autotuning would reject the engine for a 3-D U-Net.
"""

from __future__ import annotations

import math
from typing import Any

import numpy as np

_MAX_SUMMED_VALUES = 2**17
"""The rounding errors of shorter sums are harmless."""
_VOLUME_RANK = 5
_DEPTH_AXIS = 2
_SLICE_AXES = [3, 4]
_VOLUME_AXES = [_DEPTH_AXIS, *_SLICE_AXES]


def split_long_sums(graph: Any, ops: Any) -> None:
    """Replace each normalization of a large volume with one that sums slice by slice. `ops` is an opset."""
    for node in graph.get_ordered_ops():
        if node.get_type_name() != "MVN" or not _normalizes_large_volume(node):
            continue
        values = node.input_value(0)
        slice_size = _count_values(values, _SLICE_AXES)
        centered = ops.subtract(values, _average_volume(values, slice_size, ops))
        variance = _average_volume(ops.multiply(centered, centered), slice_size, ops)
        epsilon = ops.constant(np.float32(node.get_attributes()["eps"]))
        factor = ops.power(ops.add(variance, epsilon), ops.constant(np.float32(-0.5)))
        node.output(0).replace(ops.multiply(centered, factor).output(0))


def _normalizes_large_volume(node: Any) -> bool:
    values, axes = node.input_values()
    shape = values.get_partial_shape()
    is_fp32 = values.get_element_type().get_type_name() == "f32"
    is_volume = shape.rank.is_static and len(shape) == _VOLUME_RANK
    if not (is_fp32 and is_volume) or any(shape[axis].is_dynamic for axis in _VOLUME_AXES):
        return False
    attributes = node.get_attributes()
    is_instance_norm = (
        attributes["normalize_variance"]
        and attributes["eps_mode"].lower() == "inside_sqrt"
        and axes.get_node().get_type_name() == "Constant"
        and axes.get_node().get_data().tolist() == _VOLUME_AXES
    )
    return bool(is_instance_norm) and _count_values(values, _VOLUME_AXES) > _MAX_SUMMED_VALUES


def _count_values(values: Any, axes: list[int]) -> int:
    shape = values.get_partial_shape()
    return math.prod(int(shape[axis].get_length()) for axis in axes)


def _average_volume(values: Any, slice_size: int, ops: Any) -> Any:
    """Return the mean of each channel. The first step is a sum, because OpenVINO would merge two means into one."""
    slice_sums = ops.reduce_sum(values, ops.constant(np.array(_SLICE_AXES)), keep_dims=True)
    mean_sum = ops.reduce_mean(slice_sums, ops.constant(np.array([_DEPTH_AXIS])), keep_dims=True)
    return ops.multiply(mean_sum, ops.constant(np.float32(1 / slice_size)))
