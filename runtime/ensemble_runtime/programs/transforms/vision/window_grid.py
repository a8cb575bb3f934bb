"""The positions and weights of sliding windows, and the blending of their outputs.

Arrays have their spatial axes last. Any axes before them, such as channels, are kept.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from functools import reduce
from types import EllipsisType

import numpy as np

from ensemble_runtime.config.transforms.windows import Blending, WindowConvention
from ensemble_runtime.programs.transforms.base import Array

Shape = tuple[int, ...]
Region = tuple[slice, ...]
Index = tuple[slice | EllipsisType, ...]

_SIGMA_SCALE = 1 / 8
"""The standard deviation of the Gaussian as a fraction of the window, in both MONAI and nnU-Net."""
_MONAI_MIN_WEIGHT = 1e-3
_NNUNET_PEAK_WEIGHT = 10
_SLAB_ELEMENTS = 2**22


@dataclass(frozen=True, slots=True)
class WindowGrid:
    """The windows that cover an image, in row-major order.

    Attributes:
        image: The spatial shape of the image.
        window: The spatial shape of each window.
        starts: For each axis, the positions at which windows start. Where the image is smaller than the window, it is
            centered in it, and the only position is negative or zero.
    """

    image: Shape
    window: Shape
    starts: tuple[Sequence[int], ...]

    def __len__(self) -> int:
        return math.prod(len(positions) for positions in self.starts)

    def get_origin(self, index: int) -> Shape:
        """Return the position of a window's first element in the image."""
        cell = np.unravel_index(index, [len(positions) for positions in self.starts])
        return tuple(positions[int(i)] for positions, i in zip(self.starts, cell, strict=True))

    def get_regions(self, index: int) -> tuple[Region, Region]:
        """Return the area that a window shares with the image, as slices of the image and as slices of the window."""
        in_image = []
        in_window = []
        for origin, window, image in zip(self.get_origin(index), self.window, self.image, strict=True):
            start = max(origin, 0)
            stop = min(origin + window, image)
            in_image.append(slice(start, stop))
            in_window.append(slice(start - origin, stop - origin))
        return tuple(in_image), tuple(in_window)

    def cut_window(self, values: Array, index: int) -> Array:
        """Return a window of an image: a view, or a copy that is padded with zeros."""
        in_image, in_window = self.get_regions(index)
        visible = values[_index_last_axes(in_image)]
        shape = (*values.shape[: -len(self.window)], *self.window)
        if visible.shape == shape:
            return visible
        padded = np.zeros(shape, values.dtype)
        padded[_index_last_axes(in_window)] = visible
        return padded


def _index_last_axes(region: Region) -> Index:
    return (..., *region)


def place_windows(image: Shape, window: Shape, overlap: float, convention: WindowConvention) -> WindowGrid:
    """Return the windows that cover an image. Neighbors share at least the fraction `overlap` of a side."""
    starts = (_place_on_axis(length, size, overlap, convention) for length, size in zip(image, window, strict=True))
    return WindowGrid(image, window, tuple(starts))


def _place_on_axis(length: int, size: int, overlap: float, convention: WindowConvention) -> Sequence[int]:
    if length <= size:
        return [-((size - length) // 2)]
    last = length - size
    step = size * (1 - overlap)
    if step <= 1:
        return range(last + 1)
    if convention is WindowConvention.MONAI:
        return [*range(0, last, int(step)), last]
    gaps = math.ceil(last / step)
    return [round(last / gaps * i) for i in range(gaps + 1)]


def compute_weights(window: Shape, blending: Blending, convention: WindowConvention) -> Array:
    """Return the FP32 weight of each element of a window. All weights are positive."""
    if blending is Blending.CONSTANT:
        return np.ones(window, np.float32)
    if convention is WindowConvention.MONAI:
        gaussian = _compute_gaussian(window, [(size - 1) / 2 for size in window])
        return np.maximum(gaussian, _MONAI_MIN_WEIGHT).astype(np.float32)
    gaussian = _compute_gaussian(window, [size // 2 for size in window])
    # nnU-Net holds its weights in FP16, where those of the corners underflow.
    weights = (gaussian * _NNUNET_PEAK_WEIGHT).astype(np.float16).astype(np.float32)
    weights[weights == 0] = weights[weights > 0].min()
    return weights


def _compute_gaussian(window: Shape, center: Sequence[float]) -> Array:
    curves = []
    for size, middle in zip(window, center, strict=True):
        distances = (np.arange(size) - middle) / (size * _SIGMA_SCALE)
        curves.append(np.exp(-(distances**2) / 2))
    weights: Array = reduce(np.multiply.outer, curves)
    return weights


class Blender:
    """Computes the weighted mean of the windows' outputs. It holds one FP32 array of the result's size."""

    def __init__(self, grid: WindowGrid, weights: Array) -> None:
        self._grid = grid
        self._weights = weights
        self._sums: Array | None = None

    def add(self, index: int, values: Array) -> None:
        """Add the output of one window, (..., *window). Windows may arrive in any order."""
        if self._sums is None:
            channels = values.shape[: -len(self._grid.window)]
            self._sums = np.zeros((*channels, *self._grid.image), np.float32)
        in_image, in_window = self._grid.get_regions(index)
        visible = values[_index_last_axes(in_window)]
        sums = self._sums[_index_last_axes(in_image)]
        weights = self._weights[in_window]
        # One channel at a time, because a temporary array of the window's size would cost more than the arithmetic.
        for channel in np.ndindex(visible.shape[: -weights.ndim]):
            sums[channel] += visible[channel] * weights

    def finish(self) -> Array:
        """Return the result, (..., *image), once every window has been added."""
        assert self._sums is not None
        blended = self._sums
        self._sums = None
        regions = [self._grid.get_regions(index) for index in range(len(self._grid))]
        length, *others = self._grid.image
        # The total weights are summed for one slab at a time, since they would be as large as a channel of the result.
        thickness = max(1, _SLAB_ELEMENTS // math.prod(others))
        for start in range(0, length, thickness):
            stop = min(start + thickness, length)
            slab = (slice(start, stop), *(slice(None) for _ in others))
            blended[_index_last_axes(slab)] /= self._sum_weights(regions, start, stop)
        return blended

    def _sum_weights(self, regions: Sequence[tuple[Region, Region]], start: int, stop: int) -> Array:
        """Return the total weight of each element from `start` to `stop` on the first spatial axis."""
        totals = np.zeros((stop - start, *self._grid.image[1:]), np.float32)
        for (rows, *in_image), in_window in regions:
            first = max(rows.start, start)
            last = min(rows.stop, stop)
            if first < last:
                weights = self._weights[in_window][first - rows.start : last - rows.start]
                totals[first - start : last - start, *in_image] += weights
        return totals
