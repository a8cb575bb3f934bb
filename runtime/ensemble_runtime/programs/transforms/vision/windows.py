"""Sliding windows over images and volumes that are larger than a member's input.

Maps are blended where windows overlap. Boxes need more: a window's border cuts objects, so two boxes of one object can
have a low IoU, and NMS would keep both. Two windows see the same pixels only in the area that they share. Their boxes
are therefore compared within that area, and those that match become one box that encloses them. This also joins the
pieces of an object that is larger than a window.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence

import numpy as np

from ensemble_runtime.config import OutputKind, TensorSpec
from ensemble_runtime.config.outputs import BOX_COLUMNS
from ensemble_runtime.config.transforms.spatial import Axes, find_input_axes, find_map_axes, get_box_frame
from ensemble_runtime.config.transforms.windows import WindowOptions
from ensemble_runtime.data.vision.geometry import pad_boxes, resize_map
from ensemble_runtime.programs.transforms.base import (
    Array,
    InvalidItemError,
    ItemTooLargeError,
    Part,
    Split,
    Tensors,
    Transform,
    TransformContext,
    TransformError,
)
from ensemble_runtime.programs.transforms.vision.averaging import Averaging, add_derived_outputs, select_sources
from ensemble_runtime.programs.transforms.vision.window_grid import Blender, WindowGrid, compute_weights, place_windows
from ensemble_runtime.util.boxes import CLASS, SCORE, compute_iou, sort_boxes

_EXAMPLE_WINDOWS_PER_SIDE = 2

_Box = tuple[int, int]
"""The index of a window, and of a box among those of that window."""


class SlidingWindows(Transform[WindowOptions]):
    """Splits an item into overlapping windows, and merges their maps and boxes.

    With `slices`, the grid has windows that are one element thick. Parts and their outputs lack that axis.
    """

    def __init__(self, options: WindowOptions, context: TransformContext) -> None:
        super().__init__(options, context)
        self.window = options.find_window(context.parts)
        self.input_axes = find_input_axes(context.parts.inputs[0], options.channels)
        size = options.find_input_size(context.parts)
        outputs = context.parts.outputs
        self.map_axes = {spec.name: find_map_axes(spec, outputs, size) for spec in outputs}
        self._grid_window = (1, *self.window) if options.slices else self.window
        self.weights = compute_weights(self._grid_window, options.blending, options.convention)

    def select_part_outputs(self, wanted: frozenset[str]) -> frozenset[str]:
        """See `Transform.select_part_outputs`."""
        return select_sources(self.context.parts.outputs, wanted)

    def split(self, item: Tensors, wanted: frozenset[str]) -> Split:
        """See `Transform.split`."""
        values = item[self.context.items.inputs[0].name]
        image = _move_axes_last(values, self.get_item_axes(self.input_axes))
        size = image.shape[-len(self._grid_window) :]
        if 0 in size:
            raise InvalidItemError(f"got an item of shape {list(values.shape)}, expected no empty axis")
        grid = place_windows(size, self._grid_window, self.options.overlap, self.options.convention)
        names = self.select_part_outputs(wanted)
        sources = [spec for spec in self.context.parts.outputs if spec.name in names]
        self._check_limits(grid, sources)
        return _WindowSplit(self, image, grid, sources, wanted)

    def make_example(self) -> Tensors:
        """Return random values of the stated size, or else so many that they need a few windows along each axis."""
        spec = self.context.items.inputs[0]
        shape = [max(size, 1) for size in spec.shape]
        stated_sides = iter(self.context.example_shape or ())
        for axis, size in zip(self.get_item_axes(self.input_axes), self._grid_window, strict=True):
            default_side = size + (_EXAMPLE_WINDOWS_PER_SIDE - 1) * int(size * (1 - self.options.overlap))
            shape[axis] = next(stated_sides, default_side)
        values = np.random.default_rng(0).random(shape, np.float32)
        return {spec.name: (values if spec.datatype.fractions else values * 256).astype(spec.numpy)}

    def get_item_axes(self, part_axes: Axes) -> Axes:
        """Return the spatial axes of an item's tensor, given those of a part's."""
        if not self.options.slices:
            return part_axes
        return (part_axes[0], *(axis + 1 for axis in part_axes))

    def _check_limits(self, grid: WindowGrid, sources: Sequence[TensorSpec]) -> None:
        size = " x ".join(map(str, grid.image))
        if len(grid) > self.options.max_windows:
            raise ItemTooLargeError(
                f"got an item of {size}, which needs {len(grid)} windows, expected at most {self.options.max_windows}; "
                "send a smaller one, or raise `maxWindows`"
            )
        channels = 0
        for spec in sources:
            axes = self.map_axes[spec.name]
            if axes is not None:
                channels += math.prod(length for axis, length in enumerate(spec.shape) if axis not in axes)
        elements = channels * math.prod(grid.image)
        if elements > self.options.max_output_elements:
            raise ItemTooLargeError(
                f"got an item of {size}, whose outputs have {elements} values, expected at most "
                f"{self.options.max_output_elements}; send a smaller one, or raise `maxOutputElements`"
            )


class _WindowSplit(Split):
    borrows_outputs = True

    def __init__(
        self,
        transform: SlidingWindows,
        image: Array,
        grid: WindowGrid,
        sources: Sequence[TensorSpec],
        wanted: frozenset[str],
    ) -> None:
        self.count = len(grid)
        self._transform = transform
        self._grid = grid
        self._wanted = wanted
        # Only the generator refers to the image, which is therefore freed after its last window.
        self._parts = self._cut_windows(transform, image, grid)
        self._mergers: dict[str, _BlendedMap | _MergedBoxes] = {}
        for spec in sources:
            merger = _MergedBoxes if spec.kind is OutputKind.DETECTION else _BlendedMap
            self._mergers[spec.name] = merger(transform, spec, grid)

    @staticmethod
    def _cut_windows(transform: SlidingWindows, image: Array, grid: WindowGrid) -> Iterator[Part]:
        name = transform.context.parts.inputs[0].name
        for index in range(len(grid)):
            window = grid.cut_window(image, index)
            if transform.options.slices:
                window = window[..., 0, :, :]
            yield {name: _move_axes_back(window, transform.input_axes)}

    def parts(self) -> Iterator[Part]:
        return self._parts

    def add(self, index: int, outputs: Tensors) -> None:
        for name, merger in self._mergers.items():
            merger.add(index, outputs[name])

    def finish(self) -> Tensors:
        sources = {name: merger.finish() for name, merger in self._mergers.items()}
        return add_derived_outputs(self._transform.context.items.outputs, self._wanted, sources)


class _BlendedMap:
    def __init__(self, transform: SlidingWindows, spec: TensorSpec, grid: WindowGrid) -> None:
        axes = transform.map_axes[spec.name]
        assert axes is not None
        self._axes = axes
        self._transform = transform
        self._item_spec = next(other for other in transform.context.items.outputs if other.name == spec.name)
        self._averaging = Averaging(spec, transform.context.combination)
        self._blender = Blender(grid, transform.weights)

    def add(self, index: int, values: Array) -> None:
        window = self._transform.window
        if len(window) == 2:  # models such as SegFormer predict at a lower resolution
            values = resize_map(values, self._axes, window)
        terms = _move_axes_last(self._averaging.to_terms(values), self._axes)
        if terms.shape[-len(window) :] != window:
            name = self._item_spec.name
            raise TransformError(f"output '{name}': got {list(values.shape)}, expected the size {list(window)}")
        self._blender.add(index, terms[..., np.newaxis, :, :] if self._transform.options.slices else terms)

    def finish(self) -> Array:
        blended = _move_axes_back(self._blender.finish(), self._transform.get_item_axes(self._axes))
        self._averaging.restore(blended, self._item_spec.class_axis)
        return blended


class _MergedBoxes:
    def __init__(self, transform: SlidingWindows, spec: TensorSpec, grid: WindowGrid) -> None:
        self._options = transform.options
        self._grid = grid
        scale_y, scale_x = np.divide(grid.window, get_box_frame(spec) or grid.window)
        self._scale = (scale_x, scale_y, scale_x, scale_y)
        self._boxes: dict[int, Array] = {}
        self._has_nan = False

    def add(self, index: int, boxes: Array) -> None:
        self._has_nan |= bool(np.isnan(boxes).any())
        detected = sort_boxes(boxes).astype(np.float32)
        detected[:, :SCORE] *= self._scale
        self._boxes[index] = detected

    def finish(self) -> Array:
        if self._has_nan:
            return np.full((self._options.max_boxes, BOX_COLUMNS), np.nan, np.float32)
        merged = merge_window_boxes(self._grid, self._boxes, self._options.iou_threshold)
        return pad_boxes(merged, self._options.max_boxes)


def _move_axes_last(values: Array, axes: Axes) -> Array:
    return np.moveaxis(values, axes, range(-len(axes), 0))


def _move_axes_back(values: Array, axes: Axes) -> Array:
    return np.moveaxis(values, range(-len(axes), 0), axes)


def merge_window_boxes(grid: WindowGrid, detections: Mapping[int, Array], threshold: float) -> Array:
    """Return the boxes of a whole image in its pixels, (n, 6), by descending score.

    Args:
        grid: The windows, in 2-D.
        detections: For the index of each window, its boxes in its own pixels, (k, 6).
        threshold: The IoU within the shared area above which two boxes show one object.
    """
    areas = {}
    boxes = {}
    for window in sorted(detections):
        (rows, columns), _ = grid.get_regions(window)
        area = np.array([columns.start, rows.start, columns.stop, rows.stop])
        top, left = grid.get_origin(window)
        moved = detections[window].astype(np.float64)
        moved[:, :SCORE] = _clip_corners(moved[:, :SCORE] + (left, top, left, top), area)
        visible = sort_boxes(moved)
        if len(visible):
            areas[window] = area
            boxes[window] = visible

    parents: dict[_Box, _Box] = {}
    for first, second, shared in _find_neighbors(areas):
        for i, j in _match_boxes(boxes[first], boxes[second], shared, threshold):
            parents[_find_root(parents, (second, j))] = _find_root(parents, (first, i))

    merged: dict[_Box, Array] = {}
    for window, window_boxes in boxes.items():
        for i, box in enumerate(window_boxes):
            enclosing = merged.setdefault(_find_root(parents, (window, i)), box)
            enclosing[:2] = np.minimum(enclosing[:2], box[:2])
            enclosing[2:CLASS] = np.maximum(enclosing[2:CLASS], box[2:CLASS])  # the far corner, and the score
    return sort_boxes(np.array(list(merged.values())).reshape(-1, BOX_COLUMNS))


def _clip_corners(corners: Array, area: Array) -> Array:
    clipped: Array = corners.clip(np.tile(area[:2], 2), np.tile(area[2:], 2))
    return clipped


def _find_neighbors(areas: Mapping[int, Array]) -> Iterator[tuple[int, int, Array]]:
    """Yield each pair of windows that overlap, with the corners of the area that they share."""
    windows = list(areas)
    corners = np.array(list(areas.values()))
    for position, window in enumerate(windows):
        later = position + 1
        near = np.maximum(corners[later:, :2], corners[position, :2])
        far = np.minimum(corners[later:, 2:], corners[position, 2:])
        for offset in (far > near).all(axis=1).nonzero()[0]:
            yield window, windows[later + offset], np.concatenate((near[offset], far[offset]))


def _match_boxes(first: Array, second: Array, shared: Array, threshold: float) -> Iterator[tuple[int, int]]:
    """Yield the indices of the boxes of two windows that show one object. Each box has at most one match."""
    overlaps = compute_iou(_clip_corners(first[:, :SCORE], shared), _clip_corners(second[:, :SCORE], shared))
    is_same_class = first[:, None, CLASS] == second[None, :, CLASS]
    pairs = np.argwhere(is_same_class & (overlaps > threshold)).tolist()
    pairs.sort(key=lambda pair: -overlaps[pair[0], pair[1]])
    matched_first = set()
    matched_second = set()
    for i, j in pairs:
        if i not in matched_first and j not in matched_second:
            matched_first.add(i)
            matched_second.add(j)
            yield i, j


def _find_root(parents: dict[_Box, _Box], box: _Box) -> _Box:
    """Return the box that stands for all boxes of an object, as in a union-find structure."""
    root = box
    while parents.get(root, root) != root:
        root = parents[root]
    parents[box] = root
    return root
