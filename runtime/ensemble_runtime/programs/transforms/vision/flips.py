"""Test-time augmentation by flips."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import combinations

import numpy as np

from ensemble_runtime.config import Combination, OutputKind, Predictions, Rule, TensorSpec
from ensemble_runtime.config.transforms.base import is_member_output
from ensemble_runtime.config.transforms.flips import FlipOptions
from ensemble_runtime.config.transforms.spatial import Axes, find_map_axes, get_box_frame
from ensemble_runtime.data.vision.box_fusion import DEFAULT_IOU_THRESHOLD, fuse_boxes
from ensemble_runtime.data.vision.geometry import pad_boxes
from ensemble_runtime.models.members.postprocess import log_probabilities, softmax, to_unit_length
from ensemble_runtime.programs.transforms.base import Array, Part, Split, Tensors, Transform, TransformContext
from ensemble_runtime.programs.transforms.vision.averaging import Averaging, add_derived_outputs, select_sources
from ensemble_runtime.util.boxes import sort_boxes, suppress_overlaps

Flip = tuple[int, ...]
"""The spatial axes that one part has reversed, counted from 0."""


class Flips(Transform[FlipOptions]):
    """Predicts an item in each combination of flips. The first part is the item itself."""

    def __init__(self, options: FlipOptions, context: TransformContext) -> None:
        super().__init__(options, context)
        self.image_axes = options.find_image_axes(context.parts)
        size = options.find_input_size(context.parts)
        outputs = context.parts.outputs
        self.map_axes = {spec.name: find_map_axes(spec, outputs, size) for spec in outputs}
        axes = [axis % len(size) for axis in options.axes]
        self.flips: list[Flip] = [flip for count in range(len(axes) + 1) for flip in combinations(axes, count)]

    def select_part_outputs(self, wanted: frozenset[str]) -> frozenset[str]:
        """See `Transform.select_part_outputs`."""
        outputs = self.context.parts.outputs
        selected: set[str] = set()
        for suffix, names in _group_by_member(wanted).items():
            selected.update(name + suffix for name in select_sources(outputs, names))
        return frozenset(selected)

    def split(self, item: Tensors, wanted: frozenset[str]) -> Split:
        """See `Transform.split`."""
        return _FlipSplit(self, item, wanted)


class _FlipSplit(Split):
    borrows_outputs = True

    def __init__(self, transform: Flips, item: Tensors, wanted: frozenset[str]) -> None:
        self.count = len(transform.flips)
        self._transform = transform
        self._item = item
        self._wanted = _group_by_member(wanted)
        name, axes = next(iter(transform.image_axes.items()))
        size = [item[name].shape[axis] for axis in axes]
        combination = transform.context.combination
        specs = {spec.name: spec for spec in transform.context.parts.outputs}
        self._mergers: dict[str, _Mean | _FusedBoxes] = {}
        self._logits: set[str] = set()
        """The outputs of single members that are logits. They are averaged as probabilities, like the combined ones."""
        for name in transform.select_part_outputs(wanted):
            spec = specs[name.partition("@")[0]]
            if spec.kind is OutputKind.DETECTION:
                self._mergers[name] = _FusedBoxes(get_box_frame(spec) or size, combination.of(spec))
            else:
                self._mergers[name] = _Mean(spec, transform.map_axes[spec.name], combination)
            if is_member_output(name) and combination.of(spec).predictions is Predictions.LOGITS:
                self._logits.add(name)

    def parts(self) -> Iterator[Part]:
        image_axes = self._transform.image_axes
        for flip in self._transform.flips:
            yield {name: _flip_array(values, image_axes.get(name), flip) for name, values in self._item.items()}

    def add(self, index: int, outputs: Tensors) -> None:
        for name in self._mergers.keys() - outputs.keys():  # the member has missed a quorum's deadline
            self._wanted.pop(_get_member_suffix(name), None)
            del self._mergers[name]
        for name, merger in self._mergers.items():
            values = softmax(outputs[name]) if name in self._logits else outputs[name]
            merger.add(self._transform.flips[index], values)

    def finish(self) -> Tensors:
        specs = self._transform.context.items.outputs
        results = {}
        for suffix, wanted in self._wanted.items():
            sources = {name: self._mergers[name + suffix].finish() for name in select_sources(specs, wanted)}
            for name, values in add_derived_outputs(specs, wanted, sources).items():
                results[name + suffix] = log_probabilities(values) if name + suffix in self._logits else values
        return results


def _get_member_suffix(name: str) -> str:
    """Return ``@MEMBER`` for a member's own output, and the empty string for a combined one."""
    _, separator, member = name.partition("@")
    return separator + member


def _group_by_member(names: frozenset[str]) -> dict[str, frozenset[str]]:
    """Return the names of outputs without their member, by `_get_member_suffix`."""
    groups: dict[str, frozenset[str]] = {}
    for name in names:
        suffix = _get_member_suffix(name)
        groups[suffix] = groups.get(suffix, frozenset()) | {name.removesuffix(suffix)}
    return groups


def _flip_array(values: Array, spatial_axes: Axes | None, flip: Flip) -> Array:
    if spatial_axes is None:
        return values
    return np.flip(values, tuple(spatial_axes[axis] for axis in flip))


class _Mean:
    """The running mean of class scores, a vector or a map."""

    def __init__(self, spec: TensorSpec, spatial_axes: Axes | None, combination: Combination) -> None:
        self._spec = spec
        self._spatial_axes = spatial_axes
        self._averaging = Averaging(spec, combination)
        self._total: Array | None = None
        self._count = 0

    def add(self, flip: Flip, values: Array) -> None:
        terms = self._averaging.to_terms(_flip_array(values, self._spatial_axes, flip))
        if self._total is None:
            self._total = np.array(terms, np.result_type(terms.dtype, np.float32), order="C")
        else:
            self._total += terms
        self._count += 1

    def finish(self) -> Array:
        assert self._total is not None
        mean = self._total
        mean /= self._count
        self._averaging.restore(mean, self._spec.class_axis)
        if self._spec.kind is OutputKind.EMBEDDING:
            return to_unit_length(mean)
        return mean if self._spec.datatype.fractions else np.asarray(np.rint(mean), self._spec.numpy)


class _FusedBoxes:
    """Combines the boxes of the flips by the output's rule, as if each flip were a member."""

    def __init__(self, frame: Sequence[int], combination: Combination) -> None:
        self._frame = frame
        self._combination = combination
        self._boxes: dict[Flip, Array] = {}

    def add(self, flip: Flip, boxes: Array) -> None:
        restored = boxes.astype(np.float64)
        for axis in flip:
            near = 1 - axis  # a box begins with x, and a shape with the height
            far = near + 2
            restored[:, [near, far]] = self._frame[axis] - restored[:, [far, near]]
        self._boxes[flip] = restored

    def finish(self) -> Array:
        # Ties between scores must not depend on the order in which the outputs arrived.
        by_flip = [self._boxes[flip] for flip in sorted(self._boxes)]
        pooled = np.concatenate(by_flip)
        if np.isnan(pooled).any():
            return np.full_like(by_flip[0], np.nan)
        boxes = sort_boxes(pooled)
        threshold = self._combination.iou_threshold or DEFAULT_IOU_THRESHOLD
        if self._combination.rule == Rule.NMS:
            boxes = suppress_overlaps(boxes, threshold)
        elif len(boxes):
            boxes = fuse_boxes(boxes, np.ones(len(by_flip)), threshold)
        return pad_boxes(boxes, len(by_flip[0]))
