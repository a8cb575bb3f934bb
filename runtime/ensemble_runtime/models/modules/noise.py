"""Measures how far rounding moves a module's outputs, which bounds how far another kernel may move them."""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from ensemble_runtime.checks import tolerances
from ensemble_runtime.models.devices.torch_placement import HALF_DTYPES, list_tensors
from ensemble_runtime.models.modules.trees import Tree


@contextmanager
def widen_weights(module: Any) -> Iterator[None]:
    """Give a module FP32 weights for the block. Its own stay where they are, because CUDA graphs point to them."""
    halves = [(tensor, tensor.data) for tensor in list_tensors(module) if tensor.dtype in HALF_DTYPES]
    try:
        for tensor, values in halves:
            tensor.data = values.float()
        yield
    finally:
        for tensor, values in halves:
            tensor.data = values


def widen(tensor: Any) -> Any:
    """Return a tensor of 16-bit floats in FP32, and any other as it is."""
    return tensor.float() if tensor.dtype in HALF_DTYPES else tensor


class OutputScales:
    """The largest magnitude so far of each output of a module. One output near 0 would make rounding look large."""

    def __init__(self) -> None:
        self._scales: dict[tuple[int, int], float] = {}

    def measure_difference(self, expected: Tree, actual: Tree) -> float:
        """Return the largest error of any output, relative to its scale. It is infinite if their shapes differ."""
        if expected.describe_shapes() != actual.describe_shapes():
            return math.inf
        largest = 0.0
        for index, (wanted, tensor) in enumerate(zip(expected.tensors, actual.tensors, strict=True)):
            if wanted.numel():
                key = (index, len(expected.tensors))
                largest = max(largest, self._measure_tensor(key, wanted.cpu(), tensor.cpu()))
        return largest

    def _measure_tensor(self, key: tuple[int, int], expected: Any, actual: Any) -> float:
        if not expected.is_floating_point():  # rounding flips only the labels near a tie, as in a large mask
            share = float((expected != actual).float().mean())
            return 0.0 if share <= tolerances.MASK_FILES.relative else math.inf
        expected = widen(expected)
        actual = widen(actual)
        # A masked logit is often the lowest float, and must not set the scale.
        is_ordinary = expected.abs() < tolerances.MODULE_MASK_VALUE
        magnitude = float(expected.abs().where(is_ordinary, 0).max())
        scale = self._scales[key] = max(self._scales.get(key, 0.0), magnitude)
        is_equal = (expected == actual) | (expected.isnan() & actual.isnan())
        errors = (expected - actual).abs() / expected.abs().clamp(min=scale)
        return float(errors.where(~is_equal, 0).nan_to_num(nan=math.inf, posinf=math.inf).max())
